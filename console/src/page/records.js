// The reader of a partition's records, or of those of one key.
//
// A page is read once and is not polled, because new records would push away the one being read.

import { get, isRefusal } from "./api.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import { KeySearch } from "./key-search.js";
import { recordTable } from "./record-table.js";
import { numberParameter, parameter, setParameters } from "./router.js";
import { searchInput } from "./search-input.js";
import { can, whyNot } from "./session.js";
import * as ui from "./widgets.js";

/** The value of `from` that asks for the oldest records, and not for a particular offset. */
const EARLIEST = "earliest";

/** The largest number that a route can have. */
const MAX_OFFSET = 10 ** 15 - 1;

export class RecordReader {
  #app;
  #topic;

  /**
   * The `partition` and the offset `from` of the last request, with either its `failure` or its
   * `page` and the time `readAt`.
   */
  #loaded = null;
  #isCurrent = false;

  /** Present while the route has a key. */
  #search = null;

  constructor(app, topic) {
    this.#app = app;
    this.#topic = topic;
  }

  /** The partition that is shown. A search has none. */
  get partition() {
    return parameter("key") === undefined ? (numberParameter("partition") ?? 0) : undefined;
  }

  /** `summary` is that of the topic. */
  async load(summary, signal) {
    const key = parameter("key");
    if (!can("read_data")) {
      return;
    }

    if (key === undefined) {
      await this.#loadPage(signal);
      this.#search = null;
      return;
    }

    if (key !== this.#search?.key) {
      this.#search = new KeySearch(this.#app, summary, key);
    }
    await this.#search.load(signal);
  }

  async #loadPage(signal) {
    const { partition } = this;
    const from = parameter("from") === EARLIEST ? 0 : numberParameter("from");

    const isLoaded =
      this.#isCurrent && this.#loaded.partition === partition && this.#loaded.from === from;
    if (isLoaded) {
      return;
    }

    try {
      const request = { topic: this.#topic, partition, from, limit: ui.PAGE_SIZE };
      const page = await get("records", request, signal);
      this.#loaded = { partition, from, page, readAt: new Date() };
      this.#isCurrent = page.records.length > 0;
    } catch (failure) {
      if (!isRefusal(failure)) {
        throw failure;
      }
      this.#loaded = { partition, from, failure };
      this.#isCurrent = false;
    }
  }

  /** `retentionNote` is the explanation if the topic drops its finished records. */
  render(now, { hasKeys, retentionNote }) {
    if (!can("read_data")) {
      return ui.card("Records", null, ui.emptyState("Records are hidden", whyNot("read_data")));
    }
    if (!this.#loaded && !this.#search) {
      return ui.card("Records", null, ui.loading());
    }

    // The input has the same place in both cards, so it keeps the focus while a key is typed.
    const keyInput = hasKeys && h("div", { class: "toolbar" }, searchInput("key", "Key is"));
    const note = retentionNote && h("p", { class: "card-note" }, ui.prose(retentionNote));

    if (this.#search) {
      return ui.card("Records of one key", null, keyInput, note, this.#search.render(now));
    }

    const title = `Records of partition ${this.#loaded.partition}`;
    return ui.card(title, this.#controls(), keyInput, note, this.#page(now));
  }

  #page(now) {
    const { page, failure, readAt } = this.#loaded;
    if (failure) {
      const reason = ui.prose(format.sentence(failure.message));
      return ui.emptyState("The records cannot be read", reason);
    }

    const offsets = { label: "Offset", cell: (record) => record.position.offset };
    const records =
      page.records.length > 0
        ? recordTable(page.records, now, offsets)
        : ui.emptyState("No records here", "They appear when they are published and retained.");

    // An empty page is read again at each poll.
    const readTime = page.records.length > 0 && ui.readTime(readAt, () => this.#reload());

    return [this.#removedNote(), this.#waitingNote(), readTime, records, this.#pager()];
  }

  #show(from) {
    setParameters({ from });
    this.#reload();
  }

  #reload() {
    this.#isCurrent = false;
    this.#app.refresh();
  }

  #controls() {
    const onsubmit = (event) => {
      event.preventDefault();
      this.#show(event.target.elements.offset.valueAsNumber);
    };
    const offset = { name: "offset", type: "number", min: 0, max: MAX_OFFSET, required: true };

    return h(
      "form",
      { class: "buttons", onsubmit },
      h("input", { ...offset, placeholder: "Offset", "aria-label": "Offset" }),
      h("button", { type: "submit" }, "Go"),
      ui.button("Earliest", () => this.#show(EARLIEST)),
      ui.button("Latest", () => this.#show(undefined)),
    );
  }

  /** Keeps a reader from mistaking the first record for the one that a link has asked for. */
  #removedNote() {
    const { from, page } = this.#loaded;
    const note = `Offset ${from} is no longer retained. The log starts at ${page.retained.start}.`;

    const isShown = page.records[0]?.position.offset === from;
    const isRemoved = parameter("from") !== EARLIEST && from < page.retained.start && !isShown;

    return isRemoved && h("p", { class: "card-note" }, note);
  }

  #waitingNote() {
    const { records, retained } = this.#loaded.page;
    const note =
      `The records before offset ${retained.start} have left the log. ` +
      "Those shown here wait for a retry or are redriven.";

    return records[0]?.position.offset < retained.start && h("p", { class: "card-note" }, note);
  }

  #pager() {
    const { retained, records, next } = this.#loaded.page;
    const first = records[0]?.position.offset ?? next;
    const summary = records.length > 0 && `Offsets ${first}–${records.at(-1).position.offset}`;

    // The log may have grown since this page was read, so any page with records has a next one.
    return ui.pager(
      summary,
      first > retained.start && (() => this.#show(Math.max(first - ui.PAGE_SIZE, retained.start))),
      (records.length > 0 || next < retained.end) && (() => this.#show(next)),
    );
  }
}
