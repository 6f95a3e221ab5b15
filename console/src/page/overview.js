// The first view: what needs attention, the graph, and the tables of groups and topics.

import { get } from "./api.js";
import { confirmBackup } from "./backup.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import { graphCard } from "./graph.js";
import { groupTable, sortGroups } from "./group-table.js";
import { numberParameter, overviewUrl, parameter } from "./router.js";
import { addSamples, identify, publishRate } from "./samples.js";
import { searchInput } from "./search-input.js";
import { offersBackups } from "./session.js";
import { pollUnopened, unopenedCard } from "./unopened.js";
import * as ui from "./widgets.js";

const MAX_ATTENTION = 5;

const TOPIC_COLUMNS = [
  {
    label: "Topic",
    style: "title",
    cell: (topic) => [ui.topicLink(topic.name), topic.is_full && ui.warningTag("Full")],
  },
  { label: "Storage", cell: (topic) => topic.backend },
  { label: "Published", style: "number", cell: (topic) => format.rate(publishRate(topic.name)) },
  ui.numberColumn("Retained", (topic) => topic.retained),
  ui.numberColumn("Delayed", (topic) => topic.delayed),
  ui.numberColumn("Partitions", (topic) => topic.partitions),
  ui.numberColumn("Groups", (topic) => topic.groups),
];

export class OverviewView {
  title = "Overview";

  #app;
  #loaded;

  constructor(app) {
    this.#app = app;
  }

  async load(signal) {
    const search = parameter("search")?.trim() ?? "";
    const skip = numberParameter("skip") ?? 0;
    const getPage = (skip) => get("overview", { search, skip, limit: ui.PAGE_SIZE }, signal);

    // Everything above the table describes the first page, which has the stalled groups.
    const first = await getPage(0);
    const current = skip === 0 ? first : await getPage(skip);

    addSamples(first.overview);
    addSamples(current.overview);
    this.#loaded = { search, skip, first, current, unopened: pollUnopened() };
  }

  render() {
    const { search, first } = this.#loaded;
    const isEmpty = first.total_topics === 0;
    const unopened = this.#unopened();

    return [
      this.#heading(),
      h("div", { class: "callouts" }, brokerProblems(first.overview)),
      attentionCard(first),
      isEmpty ? !unopened && nothingFound(search) : [graph(first), this.#tables()],
      unopened,
    ];
  }

  #unopened() {
    const { search, current, unopened } = this.#loaded;
    if (!unopened) {
      return null;
    }

    // The program may have opened a group since the listing.
    const open = new Set(current.overview.groups.map(({ topic, name }) => identify(topic, name)));
    const isShown = ({ topic, name }) =>
      !open.has(identify(topic, name)) &&
      `${topic}/${name}`.toLowerCase().includes(search.toLowerCase());

    return unopenedCard({ ...unopened, groups: unopened.groups.filter(isShown) });
  }

  #heading() {
    const { search, first } = this.#loaded;
    const { storage } = first.overview;
    const facts = [
      format.count(first.total_topics, search ? "matching topic" : "topic"),
      format.count(first.total_groups, search ? "matching group" : "group"),
      storage && `${format.bytes(storage.file_bytes)} on disk`,
    ];

    return h(
      "div",
      { class: "heading" },
      h("div", {}, h("h1", {}, this.title), h("p", {}, facts.filter(Boolean).join(" · "))),
      h(
        "div",
        { class: "buttons" },
        searchInput("search", "Search topics and groups"),
        offersBackups() && ui.changeButton("Back up…", () => confirmBackup(this.#app)),
      ),
    );
  }

  #tables() {
    const { search, skip, current } = this.#loaded;
    const { groups, topics } = current.overview;

    const tabs = [
      { id: "groups", label: "Groups", count: current.total_groups },
      { id: "topics", label: "Topics", count: current.total_topics },
    ];
    const tab = tabs.find(({ id }) => id === parameter("tab")) ?? tabs[0];

    let content;
    if (tab.id === "topics") {
      const sorted = [...topics].sort((a, b) => a.name.localeCompare(b.name));
      content = ui.table("Topics", TOPIC_COLUMNS, sorted, (topic) => topic.name);
    } else if (tab.count > 0) {
      content = groupTable(groups);
    } else {
      content = ui.emptyState("No groups", "Nothing in this process reads these topics.");
    }

    return h(
      "section",
      { class: "card", tabindex: -1 },
      ui.tabs("Lists", tabs, tab.id, (id) => overviewUrl({ search: search || undefined, tab: id })),
      content,
      ui.skipPager(skip, tab.count),
    );
  }
}

function brokerProblems({ state, problems, storage }) {
  return [
    problems
      .slice(0, MAX_ATTENTION)
      .map(({ message, remedy }) =>
        ui.callout(
          "stalled",
          "The storage has failed",
          h("p", {}, ui.prose(message)),
          remedy && h("p", {}, ui.prose(remedy)),
        ),
      ),
    problems.length > MAX_ATTENTION &&
      h("p", {}, `The storage has ${format.count(problems.length, "failure")} in all.`),
    state === "stopped" &&
      ui.callout("stalled", "The broker is closed", "It accepts no more records."),
    state === "draining" &&
      ui.callout(
        "paused",
        "The broker is closing",
        "It delivers the records that it has accepted.",
      ),
    storage?.rolled_back &&
      ui.callout(
        "retrying",
        "The last transaction before the restart was discarded",
        "That is normal after a crash. Otherwise the file was damaged, and records may be missing.",
      ),
  ];
}

/** Puts the groups at which backpressure starts first, because others may wait for them. */
function byUrgency(groups) {
  const rank = (group) =>
    (group.health === "stalled" ? 0 : 2) + (group.starts_backpressure ? 0 : 1);

  return sortGroups(groups).sort((a, b) => rank(a) - rank(b) || b.dead_letters - a.dead_letters);
}

function attentionCard({ overview, stalled_groups: stalled, groups_needing_attention: total }) {
  const needsAttention = (group) =>
    group.starts_backpressure ||
    group.dead_letters > 0 ||
    (group.paused && group.unacked > 0) ||
    ["stalled", "retrying"].includes(group.health);

  const groups = byUrgency(overview.groups).filter(needsAttention).slice(0, MAX_ATTENTION);
  if (total === 0) {
    return null;
  }

  const item = (group) =>
    h(
      "li",
      { key: identify(group.topic, group.name) },
      ui.healthBadge(group.health),
      h("div", {}, ui.groupLink(group), ui.backpressureTag(group)),
      h("p", {}, ui.prose(group.reason), ui.mentionDeadLetters(group)),
    );
  const note = [
    `${format.count(total, "group")} ${total === 1 ? "needs" : "need"} attention. `,
    stalled > MAX_ATTENTION && `${format.number(stalled)} groups are stalled. `,
    "The table below has all of them.",
  ];

  return ui.card(
    "Needs attention",
    null,
    h("ul", { class: "attention" }, groups.map(item)),
    total > groups.length && h("p", { class: "card-note" }, note),
  );
}

function graph(page) {
  return graphCard({
    groups: byUrgency(page.overview.groups),
    topics: page.overview.topics,
    totalGroups: page.total_groups,
    totalTopics: page.total_topics,
  });
}

function nothingFound(search) {
  const state = search
    ? ui.emptyState("Nothing matches", "No topic or group has “", ui.name(search), "” in its name.")
    : ui.emptyState(
        "No topics yet",
        "Topics and groups appear here when the program creates them.",
      );

  return h("div", { class: "card" }, state);
}
