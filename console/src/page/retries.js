// A group's tabs for delayed keys and for retries.

import { get } from "./api.js";
import { confirmChange } from "./dialog.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import { PagedList } from "./paged-list.js";
import * as ui from "./widgets.js";

export class DelayedKeysTab {
  #app;
  #names;
  #list;

  constructor(app, names) {
    this.#app = app;
    this.#names = names;

    // The keys are ranked and cannot be paged, so this asks for no more than one page.
    this.#list = new PagedList(app, (_previous, _limit, signal) =>
      get("delayed-keys", { ...names, limit: ui.PAGE_SIZE }, signal),
    );
  }

  load(signal) {
    return this.#list.load(signal);
  }

  render({ time, order, summary }) {
    const columns = [
      { label: "Key", style: "title", cell: ({ oldest }) => ui.key(oldest.key) },
      { label: "Last error", style: "wide", cell: ({ oldest }) => ui.failure(oldest) },
      ui.numberColumn("Waiting", (key) => key.waiting),
      ui.numberColumn("Attempts", ({ oldest }) => oldest.failed_attempts),
      { label: "Next retry", cell: ({ oldest }) => nextRetry(oldest, time) },
      ui.actionColumn(({ oldest }) => retryButton(this.#app, this.#names, oldest)),
    ];

    const empty = ui.emptyState(
      "No delayed keys",
      order === "Key"
        ? "When a record fails, the later records of its key wait for its retry."
        : "Only a group in key order delays keys.",
    );
    const note =
      `These are the ${ui.PAGE_SIZE} of ${format.count(summary.delayed_keys, "key")} that have ` +
      "the most records. The list of retries has all of them.";

    return this.#list.render(empty, (keys) => [
      ui.table("Delayed keys", columns, keys, ({ oldest }) => format.position(oldest.position)),
      summary.delayed_keys > ui.PAGE_SIZE && h("p", { class: "card-note" }, note),
    ]);
  }
}

export class RetriesTab {
  #app;
  #names;
  #list;

  constructor(app, names) {
    this.#app = app;
    this.#names = names;

    this.#list = new PagedList(app, (previous, limit, signal) => {
      const from = previous && { ...previous.position, offset: previous.position.offset + 1 };
      return get("retries", { ...names, ...from, limit }, signal);
    });
  }

  load(signal) {
    return this.#list.load(signal);
  }

  render({ time, summary }) {
    const columns = [
      { label: "Record", cell: (retry) => ui.recordLink(this.#names.topic, retry.position) },
      { label: "Key", cell: (retry) => ui.key(retry.key) },
      { label: "Last error", style: "wide", cell: ui.failure },
      ui.numberColumn("Attempts", (retry) => retry.failed_attempts),
      { label: "Next retry", cell: (retry) => nextRetry(retry, time) },
      ui.actionColumn((retry) => [
        retryButton(this.#app, this.#names, retry),
        deadLetterButton(this.#app, this.#names, retry, summary.redrive_refusal),
      ]),
    ];
    const empty = ui.emptyState("No retries", "No record of this group waits for another attempt.");

    return this.#list.render(empty, (retries) =>
      ui.table("Retries", columns, retries, (retry) => format.position(retry.position)),
    );
  }
}

function nextRetry(retry, now) {
  if (retry.is_halted) {
    return "halted";
  }
  if (retry.retry_at !== null) {
    return retry.retry_at > now ? ui.time(retry.retry_at, now) : "due";
  }
  const state = retry.failed_attempts > 0 || retry.is_postponed ? "in flight" : "waits for its key";
  return h("span", { class: "muted" }, state);
}

export function describeRecord({ position, key }) {
  return [`record ${format.position(position)}`, key !== null && [" of key ", ui.key(key)]];
}

function reportOutcome(wasWaiting, text) {
  if (wasWaiting) {
    return { text };
  }
  return {
    text: "Nothing has changed, because the record was no longer waiting.",
    isWarning: true,
  };
}

function retryButton(app, names, retry) {
  const confirm = () =>
    confirmChange(app, {
      title: "Retry now?",
      action: "Retry now",
      content: () =>
        h(
          "p",
          {},
          retry.is_halted ? "This continues the partition with " : "This ends the backoff of ",
          describeRecord(retry),
          retry.is_halted ? ". A failure halts it again." : ". A failure uses up an attempt.",
        ),
      route: "retry-now",
      body: () => ({ ...names, position: retry.position }),
      report: (done) =>
        reportOutcome(done, ["The retry of ", describeRecord(retry), " is due now."]),
    });

  return ui.changeButton("Retry now…", confirm, {
    description: `Retry now: record ${format.position(retry.position)}`,
    disabled:
      retry.retry_at === null && !retry.is_halted && "The record is in flight or waits for its key.",
  });
}

function deadLetterButton(app, names, retry, redriveRefusal) {
  const outlook = redriveRefusal
    ? ui.prose(`The dead letter cannot be redriven, because ${redriveRefusal}.`)
    : "You can redrive it later.";

  const confirm = () =>
    confirmChange(app, {
      title: "Dead-letter now?",
      action: "Dead-letter",
      isDestructive: true,
      content: () =>
        h(
          "p",
          {},
          ["The group makes no more attempts at ", describeRecord(retry), ". "],
          "The records that wait for it continue. ",
          outlook,
        ),
      route: "dead-letter-now",
      body: () => ({ ...names, position: retry.position }),
      report: (done) => reportOutcome(done, ["Made a dead letter of ", describeRecord(retry), "."]),
    });

  return ui.changeButton("Dead-letter…", confirm, {
    description: `Dead-letter record ${format.position(retry.position)}`,
  });
}
