// Repeats a poll, one at a time, while the tab is visible.

const INTERVAL_MS = 1000;
const MAX_INTERVAL_MS = 10_000;

/** The pause is this many times as long as a poll takes, which limits the load on the broker. */
const PAUSE_FACTOR = 4;

/** After this time a poll counts as overdue, but it can still succeed. */
const OVERDUE_MS = 5000;
const TIMEOUT_MS = 30_000;

export class Poller {
  #handlers;
  #running = null;
  #timer;
  #lastDuration = 0;

  /**
   * `poll(signal)` makes the requests. Then `onSuccess()` or `onFailure(error)` is called, unless
   * the poll has been replaced. `onOverdue()` is called if it takes long.
   */
  constructor(handlers) {
    this.#handlers = handlers;

    document.addEventListener("visibilitychange", () => {
      if (!document.hidden && !this.#running) {
        this.pollNow();
      }
    });
  }

  /** Starts a poll. One that is running is cancelled, because its answer is no longer wanted. */
  async pollNow() {
    clearTimeout(this.#timer);
    this.#running?.abort();

    const controller = new AbortController();
    this.#running = controller;

    const start = performance.now();
    const error = await this.#attempt(controller);
    if (this.#running !== controller) {
      return;
    }

    this.#running = null;
    this.#schedule(performance.now() - start);

    if (error) {
      this.#handlers.onFailure(error);
    } else {
      this.#handlers.onSuccess();
    }
  }

  /** Returns the poll's error, or `null`. */
  async #attempt(controller) {
    const overdue = setTimeout(this.#handlers.onOverdue, OVERDUE_MS);
    const timeout = setTimeout(() => controller.abort(), TIMEOUT_MS);

    try {
      await this.#handlers.poll(controller.signal);
      return null;
    } catch (error) {
      return error;
    } finally {
      clearTimeout(overdue);
      clearTimeout(timeout);
    }
  }

  #schedule(duration) {
    // One slow poll, such as the one that ends an outage, does not show that the broker is busy.
    const pause = Math.min(duration, this.#lastDuration) * PAUSE_FACTOR;
    this.#lastDuration = duration;

    const delay = Math.min(Math.max(pause, INTERVAL_MS), MAX_INTERVAL_MS);

    this.#timer = setTimeout(() => {
      if (!document.hidden) {
        this.pollNow();
      }
    }, delay);
  }
}
