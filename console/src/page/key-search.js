// The search for the records of one key, which goes through one partition after another.
//
// Keys have no index, so each request examines a limited number of records. A poll takes a few such
// steps, and the next poll continues until a page is full.

import { get, isRefusal } from "./api.js";
import * as format from "./format.js";
import { recordTable } from "./record-table.js";
import * as ui from "./widgets.js";

/** A poll starts no further step after this time. */
const STEPS_MS = 250;

export class KeySearch {
  key;

  #app;
  #topic;
  #partitions;
  #failure = null;

  /** The pages so far. Each has its `records`, and the position at which the search continues. */
  #pages = [firstPage()];
  #startedAt = new Date();

  /** `summary` is that of the topic. */
  constructor(app, summary, key) {
    this.key = key;
    this.#app = app;
    this.#topic = summary.name;
    this.#partitions = summary.partitions;
  }

  async load(signal) {
    const page = this.#pages.at(-1);
    const deadline = performance.now() + STEPS_MS;

    try {
      while (this.#isSearching(page) && performance.now() < deadline) {
        await this.#step(page, signal);
      }
      this.#failure = null;
    } catch (error) {
      if (!isRefusal(error)) {
        throw error;
      }
      this.#failure = error;
    }
  }

  async #step(page, signal) {
    const { partition, offset } = page.next;
    const limit = ui.PAGE_SIZE - page.records.length;
    const request = { topic: this.#topic, partition, key: this.key, from: offset, limit };

    const { records, next, retained } = await get("search-records", request, signal);

    // A poll that has been replaced must not add the same records as its successor.
    signal.throwIfAborted();

    page.records.push(...records);
    page.next =
      next < retained.end ? { partition, offset: next } : { partition: partition + 1, offset: 0 };
  }

  #hasMore(page) {
    return page.next.partition < this.#partitions;
  }

  #isSearching(page) {
    return this.#hasMore(page) && page.records.length < ui.PAGE_SIZE;
  }

  render(now) {
    const page = this.#pages.at(-1);
    const readTime = ui.readTime(this.#startedAt, () => this.#restart());

    return [readTime, this.#matches(page, now), this.#pager(page)];
  }

  #restart() {
    this.#pages = [firstPage()];
    this.#startedAt = new Date();
    this.#app.refresh();
  }

  #matches(page, now) {
    if (this.#failure) {
      const reason = ui.prose(format.sentence(this.#failure.message));
      return ui.emptyState("The records cannot be read", reason);
    }
    if (page.records.length > 0) {
      const cell = (record) => ui.recordLink(this.#topic, record.position);
      return recordTable(page.records, now, { label: "Record", cell });
    }
    if (this.#isSearching(page)) {
      return ui.loading();
    }

    const title = this.#pages.length > 1 ? "Nothing more matches" : "Nothing matches";
    return ui.emptyState(title, "A key must be exact. Only retained and waiting records count.");
  }

  #pager(page) {
    const position = format.position(page.next);

    let summary = "The search is complete.";
    if (this.#hasMore(page)) {
      summary = this.#isSearching(page) ? `Searching at ${position}…` : `Searched to ${position}`;
    }

    const turnTo = (pages) => () => {
      this.#pages = pages;
      this.#app.refresh();
    };
    const hasNext = this.#hasMore(page) && !this.#isSearching(page);

    return ui.pager(
      summary,
      this.#pages.length > 1 && turnTo(this.#pages.slice(0, -1)),
      hasNext && turnTo([...this.#pages, { records: [], next: page.next }]),
    );
  }
}

function firstPage() {
  return { records: [], next: { partition: 0, offset: 0 } };
}
