// The view of one group.

import { get, isRefusal } from "./api.js";
import { DeadLettersTab } from "./dead-letters.js";
import { confirmChange } from "./dialog.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import { GroupCharts } from "./group-charts.js";
import { DelayedKeysTab, RetriesTab, describeRecord } from "./retries.js";
import { groupUrl, numberParameter, parameter } from "./router.js";
import { addSamples, recentHealth } from "./samples.js";
import { confirmSeek } from "./seek.js";
import { can } from "./session.js";
import { pollUnopened, unopenedCard } from "./unopened.js";
import * as ui from "./widgets.js";

const LAG_EXPLANATION =
  "Only the unsettled records are left to process. The lag also counts the settled records after " +
  "the oldest unsettled one, so one waiting record raises it.";

const HUNG_HANDLER_ADVICE =
  "Nothing can interrupt a handler. If it stays hung, restart the program. " +
  "A restart loses the records of all topics in memory.";

export class GroupView {
  #app;
  #names;
  #page;
  #skip;
  #diagnosis;
  #defaultTab;
  #charts;

  /** While this process has no such group, the stored `groups` with its name, once they are known. */
  #unopened = null;

  /** The tabs that need requests of their own, by id. */
  #lists;

  constructor(app, topic, group) {
    this.title = `${topic} / ${group}`;
    this.#app = app;
    this.#names = { topic, group };
    this.#charts = new GroupCharts(this.#names);
    this.#lists = new Map([
      ["delayed-keys", new DelayedKeysTab(app, this.#names)],
      ["retries", new RetriesTab(app, this.#names)],
      ["dead-letters", new DeadLettersTab(app, this.#names)],
    ]);
  }

  get #tab() {
    const ids = ["partitions", "members", ...this.#lists.keys()];

    return ids.find((id) => id === parameter("tab")) ?? this.#defaultTab;
  }

  async load(signal) {
    try {
      await this.#loadOpen(signal);
      this.#unopened = null;
    } catch (error) {
      if (error.status !== 404) {
        throw error;
      }

      const { topic, group } = this.#names;
      const groups = pollUnopened()?.groups.filter((it) => it.topic === topic && it.name === group);
      if (groups?.length === 0) {
        throw error;
      }
      this.#unopened = { groups };
    }
  }

  async #loadOpen(signal) {
    const skip = numberParameter("skip") ?? 0;
    const page = await get("group", { ...this.#names, skip, limit: ui.PAGE_SIZE }, signal);
    const { time, summary } = page.group;
    addSamples({ time, groups: [summary] });
    await this.#charts.load(time, signal);

    // It is chosen once, so that the tab does not change while someone reads it.
    this.#defaultTab ??= mostRelevantTab(summary);
    await this.#lists.get(this.#tab)?.load(signal);

    this.#diagnosis = await diagnose(page.group, signal);
    this.#page = page;
    this.#skip = skip;
  }

  render() {
    if (this.#unopened) {
      const title = h("div", { class: "heading" }, h("h1", {}, ui.name(this.title)));
      return this.#unopened.groups ? [title, unopenedCard(this.#unopened)] : ui.loading();
    }

    const { summary } = this.#page.group;
    const health = recentHealth(summary);
    const title = health === "dead_letters" ? "Needs attention" : format.capitalize(health);

    return [
      this.#heading(),
      ui.callout(
        health,
        [title, ui.backpressureTag(summary)],
        h("p", {}, ui.prose(summary.reason), ui.mentionDeadLetters(summary)),
        this.#diagnosis && describeCause(this.#diagnosis),
        summary.stall_cause?.slow_handler && h("p", {}, HUNG_HANDLER_ADVICE),
      ),
      ui.figures([
        ["Unsettled", format.number(summary.unacked)],
        ["In flight", format.number(summary.in_flight)],
        ["Retries", format.number(summary.waiting)],
        ["Dead letters", format.number(summary.dead_letters)],
        ["Acked", format.number(summary.counters.acked)],
        ["Lag", format.number(summary.lag)],
      ]),
      summary.waiting > 0 && summary.lag > 0 && h("p", { class: "muted" }, LAG_EXPLANATION),
      this.#charts.render(this.#page.group),
      this.#details(),
    ];
  }

  #heading() {
    const { summary, order, has_filter: hasFilter } = this.#page.group;
    const { topic, group } = this.#names;

    const sibling = (other) => h("a", { href: groupUrl(topic, other) }, ui.name(other));
    const relation = (label, links) =>
      links.length > 0 && [` · ${label} `, links.map((link, index) => [index > 0 && ", ", link])];

    return h(
      "div",
      { class: "heading" },
      h(
        "div",
        {},
        h("h1", {}, ui.name(group)),
        h(
          "p",
          {},
          ["Group of ", ui.topicLink(topic), ` in ${order.toLowerCase()} order`],
          relation("runs after", summary.after.map(sibling)),
          relation("publishes to", summary.outputs.map(ui.topicLink)),
        ),
      ),
      h(
        "div",
        { class: "buttons" },
        ui.changeButton(summary.paused ? "Resume…" : "Pause…", () =>
          this.#setPaused(!summary.paused),
        ),
        ui.changeButton("Seek…", () => confirmSeek(this.#app, this.#names, hasFilter)),
      ),
    );
  }

  #setPaused(paused) {
    const action = paused ? "Pause" : "Resume";
    const group = ui.name(this.#names.group);
    const effect = paused
      ? "Its members in this process finish what they have, and receive nothing more. Unsettled " +
        "records accumulate, and publishers may have to wait once the topic is full."
      : "Its members receive records again, starting where the group has stopped.";
    const reach = describePause(this.#page.group);

    confirmChange(this.#app, {
      title: [`${action} `, group, "?"],
      action,
      content: () => [h("p", {}, effect), paused && h("p", {}, reach)],
      route: "set-paused",
      body: () => ({ ...this.#names, paused }),
      report: () => ({ text: [paused ? "Paused " : "Resumed ", group, "."] }),
    });
  }

  #details() {
    const { topic, group } = this.#names;
    const { summary } = this.#page.group;
    const tabs = [
      { id: "partitions", label: "Partitions", count: this.#page.total_partitions },
      { id: "members", label: "Members", count: summary.members },
      { id: "delayed-keys", label: "Delayed keys", count: summary.delayed_keys },
      { id: "retries", label: "Retries", count: summary.waiting },
      { id: "dead-letters", label: "Dead letters", count: summary.dead_letters },
    ];

    return h(
      "section",
      { class: "card", tabindex: -1 },
      ui.tabs("Details", tabs, this.#tab, (tab) => groupUrl(topic, group, { tab })),
      h("div", { key: this.#tab }, this.#tabContent()),
    );
  }

  #tabContent() {
    const { group, total_partitions: totalPartitions } = this.#page;

    switch (this.#tab) {
      case "partitions":
        return [partitionTable(group), ui.skipPager(this.#skip, totalPartitions)];
      case "members":
        return [memberTable(group), ui.skipPager(this.#skip, group.summary.members)];
      default:
        return this.#lists.get(this.#tab).render(group);
    }
  }
}

/** Says how long a pause of a group lasts, and which processes it affects. */
function describePause({ stores_pause: isStored, partitions }) {
  if (isStored) {
    return "The pause survives a restart, and lasts until an operator resumes the group.";
  }

  // Only the partitions of a remote topic have owners.
  const isRemote = partitions.some(({ owner }) => owner !== null);
  return [
    "The pause lasts until you or the program resume the group, or until the program restarts.",
    isRemote && " The members of other processes continue, so pause each of those too.",
  ];
}

/** Gets the errors that a group's reason leaves out, because they can quote application data. */
async function diagnose({ summary, partitions }, signal) {
  const failing = partitions.find(({ health }) => health === "stalled" || health === "retrying");
  if (!failing || !can("read_data")) {
    return null;
  }

  const request = { topic: summary.topic, group: summary.name, partition: failing.partition };
  try {
    return await get("diagnosis", request, signal);
  } catch (error) {
    if (isRefusal(error)) {
      return null;
    }
    throw error;
  }
}

function describeCause({ storage_error: storageError, next_retries: retries }) {
  if (storageError) {
    return h("p", { class: "cause" }, "Details: ", ui.name(storageError.details));
  }

  const retry = retries.find(({ error }) => error !== null);
  return (
    retry &&
    h(
      "p",
      { class: "cause" },
      "The last error of ",
      describeRecord(retry),
      ": ",
      ui.name(retry.error),
    )
  );
}

function mostRelevantTab(summary) {
  if (!can("read_data")) {
    return "partitions";
  }
  if (summary.delayed_keys > 0) {
    return "delayed-keys";
  }
  if (summary.waiting > 0 || summary.health === "retrying" || summary.stall_cause?.halted) {
    return "retries";
  }
  return summary.dead_letters > 0 && summary.health !== "stalled" ? "dead-letters" : "partitions";
}

function partitionTable({ summary, partitions }) {
  const committed = ({ partition, committed: offset, end }) =>
    offset < end ? ui.recordLink(summary.topic, { partition, offset }, offset) : offset;

  // Only the partitions of a remote topic have owners.
  const owner = {
    label: "Owner",
    cell: (row) => (row.owner ? ui.name(row.owner) : h("span", { class: "muted" }, "none")),
  };

  const columns = [
    { label: "Partition", cell: (row) => row.partition },
    ...(partitions.some((row) => row.owner !== null) ? [owner] : []),
    { label: "Health", cell: (row) => ui.healthBadge(row.health) },
    { label: "Reason", style: "wide", cell: (row) => ui.prose(row.reason) },
    ui.numberColumn("Unsettled", (row) => row.unacked),
    ui.numberColumn("In flight", (row) => row.in_flight),
    ui.numberColumn("Retries", (row) => row.waiting),
    { label: "Committed", style: "number", cell: committed },
    { label: "End", style: "number", cell: (row) => row.end },
  ];
  return ui.table("Partitions", columns, partitions, (row) => row.partition);
}

function memberTable({ summary, members }) {
  if (summary.members === 0) {
    return ui.emptyState("No members", "Nothing in this process receives the group's records.");
  }

  // The server cuts each member's list at the size of a page.
  const partitions = ({ partitions: list }) =>
    (list.join(", ") || "none") + (list.length === ui.PAGE_SIZE ? ", …" : "");
  const state = (member) => {
    if (member.stalled) {
      return [ui.healthBadge("stalled"), " It has exceeded its lease."];
    }
    return member.partitions.length > 0 ? "Assigned" : "On standby";
  };

  const columns = [
    { label: "Member", style: "title", cell: (member) => ui.name(member.name) },
    { label: "State", cell: state },
    { label: "Partitions", cell: partitions },
  ];
  return ui.table("Members", columns, members, (member) => member.name);
}
