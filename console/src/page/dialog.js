// Asking before a change, sending it, and reporting its result.

import { ApiError, post, randomKey } from "./api.js";
import { h, render } from "./dom.js";
import { sentence } from "./format.js";
import { button, callout, prose } from "./widgets.js";

const NOTICE_MS = 15_000;
const WARNING_MS = 60_000;

/** The status of a change that would no longer do what the dialog has said. */
const OUTDATED = 412;

const dialog = document.getElementById("dialog");
const notice = document.getElementById("notice");
let noticeTimer;
let hasPassingWarning = false;

/**
 * Shows a result in the live region, for a limited time. One that `isPinned` instead stays until it
 * is dismissed or replaced, because nothing else on the page says that it still matters.
 */
export function notify({ text, isWarning = false, isPinned = false }) {
  const props = { class: isWarning ? "notice warning" : "notice" };

  render(
    notice,
    h("div", props, h("p", {}, text), button("Dismiss", dismissNotice, { style: "quiet" })),
  );

  clearTimeout(noticeTimer);
  hasPassingWarning = isWarning && !isPinned;
  if (!isPinned) {
    noticeTimer = setTimeout(dismissNotice, isWarning ? WARNING_MS : NOTICE_MS);
  }
}

export function dismissNotice() {
  hasPassingWarning = false;
  render(notice, null);
}

/** Removes a warning that is not pinned, because what it was about has changed. */
export function dismissWarning() {
  if (hasPassingWarning) {
    dismissNotice();
  }
}

export function closeDialog() {
  dialog.close();
}

/**
 * Opens the dialog for a change, which has these fields:
 *
 * - `title`, and the label of the confirming button as `action`
 * - `isDestructive`: whether that button warns
 * - `content()`: what the dialog says. It is called again after each input.
 * - `route` and `body()`: the request. A change that takes several has `bodies()` instead.
 * - `report(...outputs)`: returns the argument of `notify`
 * - `isReady()`, optionally: whether the dialog shows what the change would do
 * - `onOutdated()`, optionally: called if the broker says that this is no longer true
 *
 * Returns a function that draws the dialog again.
 */
export function confirmChange(app, change) {
  const confirmation = new Confirmation(app, change);

  confirmation.open();
  return () => confirmation.redraw();
}

class Confirmation {
  /** The confirmation that the dialog has shown last. */
  static #latest = null;

  #app;
  #change;
  #id = randomKey();
  #idempotencyKey = randomKey();
  #isSending = false;
  #failure = null;

  constructor(app, change) {
    this.#app = app;
    this.#change = change;
  }

  open() {
    Confirmation.#latest = this;
    dismissWarning();
    this.#draw();
    dialog.showModal();
  }

  get #isOpen() {
    return dialog.open && Confirmation.#latest === this;
  }

  get #canSubmit() {
    return !this.#isSending && (this.#change.isReady?.() ?? true);
  }

  redraw() {
    if (this.#isOpen) {
      this.#draw();
    }
  }

  #draw() {
    const { title, action, isDestructive, content } = this.#change;
    const submit = {
      type: "submit",
      class: isDestructive ? "danger" : "primary",
      "aria-disabled": !this.#canSubmit && "true",
    };

    // The first control gets the focus. That is never the confirming button.
    const form = h(
      "form",
      { key: this.#id, onsubmit: (event) => this.#submit(event), oninput: () => this.#edit() },
      h("h2", { id: "dialog-title" }, title),
      content(),
      h("div", { role: "alert" }, this.#failure),
      h(
        "div",
        { class: "buttons" },
        button(this.#isSending ? "Close" : "Cancel", closeDialog),
        h("button", submit, this.#isSending ? "Working…" : action),
      ),
    );
    render(dialog, form);
  }

  #edit() {
    // The request is now a different one.
    this.#idempotencyKey = randomKey();
    this.#draw();
  }

  async #submit(event) {
    event.preventDefault();
    if (!this.#canSubmit) {
      return;
    }

    const { route, body, bodies = () => [body()], report } = this.#change;
    const outputs = [];
    this.#isSending = true;
    this.#failure = null;
    this.#draw();

    try {
      for (const [index, part] of bodies().entries()) {
        outputs.push(await post(route, part, `${this.#idempotencyKey}-${index}`));
      }
      if (this.#isOpen) {
        closeDialog();
      }
      notify(report(...outputs));
    } catch (error) {
      this.#isSending = false;
      this.#fail(error, outputs.length > 0);
    }
    this.#app.refresh();
  }

  #fail(error, isPartial) {
    let title = "There was no answer";
    let text = "The change may have been made.";

    if (error instanceof ApiError) {
      title = isPartial ? "Only a part of the change has been made" : "The request has failed";
      text = prose(sentence(error.message));

      // With the same key, another attempt would only get this answer again.
      this.#idempotencyKey = randomKey();

      if (error.status === OUTDATED) {
        title = "Nothing has changed, so check and confirm again";
        this.#change.onOutdated?.();
      }
    } else if (this.#isOpen) {
      text += " It is safe to try again here.";
    }

    if (this.#isOpen) {
      this.#failure = callout("stalled", title, text);
      this.#draw();
    } else {
      notify({ text: [`${title}. `, text], isWarning: true, isPinned: true });
    }
  }
}
