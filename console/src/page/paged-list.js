// A list of application data that is read one page at a time, each starting after the previous one.

import { isRefusal } from "./api.js";
import * as format from "./format.js";
import { can, whyNot } from "./session.js";
import { PAGE_SIZE, emptyState, loading, pager, prose } from "./widgets.js";

export class PagedList {
  /** The items of the current page, or `null` before the first answer. */
  items = null;

  #app;
  #getItems;
  #failure = null;
  #hasNext = false;

  /** The last item of each earlier page. */
  #pageEnds = [];

  /** `getItems(previous, limit, signal)` requests the items after one, or else the first ones. */
  constructor(app, getItems) {
    this.#app = app;
    this.#getItems = getItems;
  }

  async load(signal) {
    if (!can("read_data")) {
      return;
    }

    try {
      await this.#loadPage(signal);
      this.#failure = null;
    } catch (error) {
      if (!isRefusal(error)) {
        throw error;
      }
      this.#failure = error;
    }
  }

  async #loadPage(signal) {
    // The extra item shows whether there is another page.
    const items = await this.#getItems(this.#pageEnds.at(-1), PAGE_SIZE + 1, signal);

    if (items.length === 0 && this.#pageEnds.length > 0) {
      // Everything from this page on has been removed.
      this.#pageEnds.pop();
      return this.#loadPage(signal);
    }

    this.items = items.slice(0, PAGE_SIZE);
    this.#hasNext = items.length > PAGE_SIZE;
  }

  /** Shows `content(items)` with a pager, or else `empty` or the reason why there are no items. */
  render(empty, content) {
    if (!can("read_data")) {
      return emptyState("Keys and errors are hidden", whyNot("read_data"));
    }
    if (!this.items && !this.#failure) {
      return loading();
    }

    // The pager stays, so that an unreadable page is not a dead end.
    if (this.#failure) {
      const reason = prose(format.sentence(this.#failure.message));
      return [emptyState("The list cannot be read", reason), this.#pager()];
    }
    return [this.items.length > 0 ? content(this.items) : empty, this.#pager()];
  }

  #pager() {
    const hasPrevious = this.#pageEnds.length > 0;
    if (!hasPrevious && !this.#hasNext) {
      return null;
    }

    return pager(
      `Page ${format.number(this.#pageEnds.length + 1)}`,
      hasPrevious && (() => this.#turnTo(this.#pageEnds.slice(0, -1))),
      this.#hasNext && (() => this.#turnTo([...this.#pageEnds, this.items.at(-1)])),
    );
  }

  #turnTo(pageEnds) {
    this.#pageEnds = pageEnds;

    // Where the page after the new one starts is not known until the new one has arrived.
    this.#hasNext = false;
    this.#app.refresh();
  }
}
