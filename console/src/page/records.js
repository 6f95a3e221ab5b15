// The reader of a partition's records.
//
// A page is read once and is not polled, because new records would push away the one being read.

import { get, isRefusal } from "./api.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import { payloadView } from "./payload.js";
import { numberParameter, setParameters } from "./router.js";
import { can, whyNot } from "./session.js";
import * as ui from "./widgets.js";

export class RecordReader {
  #app;
  #topic;

  /** The `partition` and the offset `from` of the last request, with its `page` or `failure`. */
  #loaded = null;
  #isCurrent = false;

  constructor(app, topic) {
    this.#app = app;
    this.#topic = topic;
  }

  get partition() {
    return numberParameter("partition") ?? 0;
  }

  async load(signal) {
    const { partition } = this;
    const from = numberParameter("from");

    const isLoaded =
      this.#isCurrent && this.#loaded.partition === partition && this.#loaded.from === from;
    if (isLoaded || !can("read_data")) {
      return;
    }

    try {
      const request = { topic: this.#topic, partition, from, limit: ui.PAGE_SIZE };
      const page = await get("records", request, signal);
      this.#loaded = { partition, from, page };
      this.#isCurrent = page.records.length > 0;
    } catch (failure) {
      if (!isRefusal(failure)) {
        throw failure;
      }
      this.#loaded = { partition, from, failure };
      this.#isCurrent = false;
    }
  }

  /** `replayRefusal` is the library's explanation if the topic drops its finished records. */
  render(now, replayRefusal) {
    if (!can("read_data")) {
      return ui.card("Records", null, ui.emptyState("Records are hidden", whyNot("read_data")));
    }
    if (!this.#loaded) {
      return ui.card("Records", null, ui.loading());
    }

    const { partition, page, failure } = this.#loaded;
    const content = failure
      ? ui.emptyState("The records cannot be read", ui.prose(format.sentence(failure.message)))
      : [
          replayRefusal && h("p", { class: "card-note" }, ui.prose(format.sentence(replayRefusal))),
          this.#removedNote(),
          recordTable(page.records, now),
          this.#pager(),
        ];

    return ui.card(`Records of partition ${partition}`, this.#controls(), content);
  }

  #show(from) {
    this.#isCurrent = false;
    setParameters({ from });
    this.#app.refresh();
  }

  #controls() {
    const onsubmit = (event) => {
      event.preventDefault();
      this.#show(event.target.elements.offset.valueAsNumber);
    };
    const offset = { name: "offset", type: "number", min: 0, required: true };

    return h(
      "form",
      { class: "buttons", onsubmit },
      h("input", { ...offset, placeholder: "Offset", "aria-label": "Offset" }),
      h("button", { type: "submit" }, "Go"),
      ui.button("Earliest", () => this.#show(this.#loaded.page?.retained.start ?? 0)),
      ui.button("Latest", () => this.#show(undefined)),
    );
  }

  /** Keeps a reader from mistaking the first record for the one that a link has asked for. */
  #removedNote() {
    const { from, page } = this.#loaded;
    const note = `Offset ${from} is no longer retained. The log starts at ${page.retained.start}.`;

    return from < page.retained.start && h("p", { class: "card-note" }, note);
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

function recordTable(records, now) {
  if (records.length === 0) {
    return ui.emptyState("No records here", "They appear when they are published and retained.");
  }

  const published = ({ timestamp }) => (timestamp === null ? "–" : ui.time(timestamp, now));
  const hasTimes = records.some(({ timestamp }) => timestamp !== null);
  const columns = [
    { label: "Offset", cell: (record) => record.position.offset },
    hasTimes && { label: "Published", cell: published },
    { label: "Payload", style: "wide", cell: (record) => payloadView(record.payload) },
  ];

  const keyOf = (record) => format.position(record.position);
  return ui.table("Records", columns.filter(Boolean), records, keyOf);
}
