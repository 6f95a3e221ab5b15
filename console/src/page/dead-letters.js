// A group's tab for dead letters: a filter, the errors of the matches, and one page of the matches.

import { get, isRefusal } from "./api.js";
import { confirmDelete, confirmRedrive } from "./dead-letter-changes.js";
import { notify } from "./dialog.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import { payloadView } from "./payload.js";
import { numberParameter, parameter, setParameters, urlWith } from "./router.js";
import { searchInput } from "./search-input.js";
import { can, whyNot } from "./session.js";
import * as ui from "./widgets.js";

// A search of more dead letters than this is not repeated at each poll, but after a multiple of its
// duration. That keeps it below 3% of a core.
const MAX_EXAMINED_AT_EACH_POLL = 100;
const PAUSE_FACTOR = 35;

const MAX_ERRORS_IN_DIALOG = 3;

const NO_MESSAGE = "(no message)";

const GROUPING_RULE =
  "Errors are grouped if they differ only in the key and in words with a digit, shown as *. " +
  "Status codes stay apart.";

export class DeadLettersTab {
  #app;
  #names;

  /** The parameters of the last search, and its answer as either `matches` or `failure`. */
  #loaded;
  #reloadAt = 0;

  /** The ids of the selected dead letters, which are all on the current page. */
  #selected = new Set();

  constructor(app, names) {
    this.#app = app;
    this.#names = names;
  }

  async load(signal) {
    const query = { filter: routeFilter(), after: parameter("after") };
    const skip = numberParameter("skip") ?? 0;
    const id = JSON.stringify([query, skip]);

    const start = performance.now();
    if (!can("read_data") || (id === this.#loaded?.id && start < this.#reloadAt)) {
      return;
    }

    try {
      this.#loaded = { id, ...query, ...(await this.#loadPage(query, skip, signal)) };
    } catch (failure) {
      if (!isRefusal(failure)) {
        throw failure;
      }
      this.#loaded = { id, ...query, failure };
    }

    const end = performance.now();
    const isLarge = this.#loaded.matches?.examined > MAX_EXAMINED_AT_EACH_POLL;
    this.#reloadAt = isLarge ? end + (end - start) * PAUSE_FACTOR : end;

    // A selection must never include a dead letter that cannot be seen.
    const ids = (this.#loaded.matches?.page ?? []).map(({ id }) => id);
    this.#selected = new Set(ids.filter((id) => this.#selected.has(id)));
  }

  async #loadPage(query, skip, signal) {
    const matches = await this.#search(query, { skip, limit: ui.PAGE_SIZE }, signal);
    if (skip === 0 || matches.page.length > 0) {
      return { skip, matches };
    }

    // Everything from this page on has been removed.
    const lastPage = Math.floor(Math.max(matches.ids.length - 1, 0) / ui.PAGE_SIZE);
    return this.#loadPage(query, lastPage * ui.PAGE_SIZE, signal);
  }

  #search({ filter, after }, page, signal) {
    return get("search-dead-letters", { ...this.#names, ...filter, after, ...page }, signal);
  }

  render({ time, summary }) {
    if (!can("read_data")) {
      return ui.emptyState("Keys and errors are hidden", whyNot("read_data"));
    }
    if (!this.#loaded) {
      return ui.loading();
    }

    const { filter, after, skip, matches, failure } = this.#loaded;
    if (failure) {
      return ui.emptyState("The list cannot be read", ui.prose(format.sentence(failure.message)));
    }
    if (matches.examined === 0 && !isSet(filter) && after === undefined) {
      return ui.emptyState(
        "No dead letters",
        "A record appears here when a handler rejects it or its last attempt fails.",
      );
    }

    const refusal = summary.redrive_refusal;
    const canRedrive = !refusal;

    return [
      refusal &&
        h("p", { class: "card-note" }, ui.prose(`They cannot be redriven, because ${refusal}.`)),
      this.#filterBar(canRedrive),
      this.#rangePager(summary.dead_letters),
      matches.ids.length === 0
        ? ui.emptyState("Nothing matches", "A part of an error is enough, but a key must be exact.")
        : [
            this.#errors(time, canRedrive),
            this.#table(time, canRedrive),
            ui.skipPager(skip, matches.ids.length),
          ],
    ];
  }

  #filterBar(canRedrive) {
    const { filter, after, matches } = this.#loaded;
    const count = format.number(matches.ids.length);

    let subject = `all ${count}`;
    if (isSet(filter)) {
      subject = `${count} matching`;
    } else if (after !== undefined || matches.next !== null) {
      subject = `these ${count}`;
    }

    const disabled = matches.ids.length === 0 && "Nothing matches.";
    const propose = (confirm) => () => this.#proposeForMatches(confirm, filter);
    const clear = () =>
      setParameters({ error: undefined, key: undefined, pattern: undefined, skip: undefined });

    return h(
      "div",
      { class: "toolbar filters" },
      searchInput("error", "Error contains"),
      searchInput("key", "Key is"),
      isSet(filter) && ui.button("Clear", clear, { description: "Clear the filter" }),
      h(
        "div",
        { class: "buttons" },
        canRedrive &&
          ui.changeButton(`Redrive ${subject}…`, propose(confirmRedrive), {
            disabled,
            style: "primary",
          }),
        ui.changeButton(`Delete ${subject}…`, propose(confirmDelete), { disabled }),
      ),
      filter.pattern !== undefined &&
        h("p", {}, "Only the errors like ", ui.key(filter.pattern || NO_MESSAGE)),
    );
  }

  /** Says so if the group has more dead letters than one search examines, and leads to the rest. */
  #rangePager(total) {
    const { after, matches } = this.#loaded;
    if (after === undefined && matches.next === null) {
      return null;
    }

    const count = format.number(matches.examined);
    const range = after === undefined ? `the oldest ${count}` : `a later ${count}`;
    const startAfter = (id) => () => setParameters({ after: id, skip: undefined });

    return h(
      "div",
      { class: "pager range" },
      h("p", {}, `This covers only ${range} of ${format.count(total, "dead letter")}.`),
      ui.button("Oldest", startAfter(undefined), {
        disabled: after === undefined && "These are the oldest.",
      }),
      ui.button("Newer", startAfter(matches.next), {
        disabled: matches.next === null && "These are the newest.",
      }),
    );
  }

  #errors(now, canRedrive) {
    const { filter, matches } = this.#loaded;

    const item = ({ pattern, count, first_failed_at: first, last_failed_at: last }) => {
      const href = urlWith({ pattern, skip: undefined });
      const button = (action, confirm) =>
        ui.changeButton(
          `${action}…`,
          () => this.#proposeForMatches(confirm, { ...filter, pattern }),
          { description: `${action} ${format.count(count, "dead letter")} with this error` },
        );

      return h(
        "li",
        { key: JSON.stringify([pattern, String(first)]) },
        h("strong", {}, format.number(count)),
        h("a", { class: "failure", href }, h("bdi", {}, pattern || NO_MESSAGE)),
        h("small", {}, "First ", ui.time(first, now), ", last ", ui.time(last, now)),
        h(
          "div",
          { class: "buttons" },
          canRedrive && button("Redrive", confirmRedrive),
          button("Delete", confirmDelete),
        ),
      );
    };

    const others = countOthers(matches.ids, matches.errors);
    const rest = others > 0 && `Other errors have ${format.count(others, "dead letter")}. `;

    return [
      h("ul", { class: "errors", "aria-label": "Errors" }, matches.errors.map(item)),
      h("p", { class: "card-note" }, rest, GROUPING_RULE),
    ];
  }

  #table(now, canRedrive) {
    const { page } = this.#loaded.matches;

    const checkbox = ({ id }) => this.#checkbox(`Select dead letter ${id}`, [id]);
    const keyLink = ({ key }) =>
      key ? h("a", { href: urlWith({ key, skip: undefined }) }, ui.key(key)) : ui.key(key);
    const columns = [
      { label: "Id", style: "select", cell: (row) => h("label", {}, checkbox(row), row.id) },
      { label: "Record", cell: (row) => ui.recordLink(this.#names.topic, row.position) },
      { label: "Key", cell: keyLink },
      {
        label: "Error and payload",
        style: "wide",
        cell: (row) => [ui.failure(row), payloadView(row.payload)],
      },
      ui.numberColumn("Attempts", (row) => row.attempts),
      { label: "Failed", cell: (row) => ui.time(row.failed_at, now) },
    ];

    return [
      this.#selectionBar(page.map(({ id }) => id), canRedrive),
      ui.table("Dead letters", columns, page, ({ id }) => id),
    ];
  }

  #selectionBar(ids, canRedrive) {
    const { size } = this.#selected;
    const disabled = size === 0 && "Select dead letters first.";
    const propose = (confirm) => () => this.#propose(confirm, [...this.#selected]);

    return h(
      "div",
      { class: "toolbar selection" },
      h("label", {}, this.#checkbox(null, ids), "Select page"),
      h("span", { class: "muted" }, `${size} selected`),
      h(
        "div",
        { class: "buttons" },
        canRedrive && ui.changeButton("Redrive selected…", propose(confirmRedrive), { disabled }),
        ui.changeButton("Delete selected…", propose(confirmDelete), { disabled }),
      ),
    );
  }

  #checkbox(label, ids) {
    const selected = ids.filter((id) => this.#selected.has(id)).length;

    return h("input", {
      type: "checkbox",
      "aria-label": label,
      checked: selected === ids.length,
      indeterminate: selected > 0 && selected < ids.length,
      onchange: (event) => this.#select(ids, event.target.checked),
    });
  }

  #select(ids, isSelected) {
    for (const id of ids) {
      if (isSelected) {
        this.#selected.add(id);
      } else {
        this.#selected.delete(id);
      }
    }
    this.#app.redraw();
  }

  /** Searches again, so that the question has the current number of matches. */
  async #proposeForMatches(confirm, filter) {
    const route = location.hash;

    let matches;
    try {
      matches = await this.#search({ filter, after: this.#loaded.after }, { limit: 0 });
    } catch (error) {
      notify({ text: `The search has failed. ${format.sentence(error.message)}`, isWarning: true });
      return;
    }

    if (matches.ids.length === 0) {
      notify({ text: "These dead letters no longer exist." });
    } else if (location.hash === route) {
      this.#propose(confirm, matches.ids, describeMatches(filter, matches));
    }
  }

  #propose(confirm, ids, description) {
    const onDone = (refused) => {
      this.#selected = new Set(refused.filter((id) => this.#selected.has(id)));
      this.#reloadAt = 0;
    };

    confirm(this.#app, this.#names, { ids, description, onDone });
  }
}

function routeFilter() {
  // Pasted text often has spaces around it. Those of a key can be a part of it.
  const error = parameter("error")?.trim() || undefined;

  return { error, key: parameter("key"), pattern: parameter("pattern") };
}

function isSet(filter) {
  return Object.values(filter).some((value) => value !== undefined);
}

/** Returns the number of dead letters that are in none of these groups of errors. */
function countOthers(ids, errors) {
  return errors.reduce((rest, { count }) => rest - count, ids.length);
}

function describeMatches({ key }, { ids, errors }) {
  const shown = errors.slice(0, MAX_ERRORS_IN_DIALOG);
  const others = countOthers(ids, shown);
  const line = (count, text) => [h("dt", {}, format.number(count)), h("dd", {}, text)];

  return [
    key !== undefined && h("p", {}, "They have the key ", ui.key(key), "."),
    h(
      "dl",
      { class: "effect counts" },
      shown.map(({ count, pattern }) => line(count, ui.name(pattern || NO_MESSAGE))),
      others > 0 && line(others, "with other errors"),
    ),
  ];
}
