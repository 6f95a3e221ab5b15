// The charts of a group: the history that the console keeps, followed by the current figures.

import { get } from "./api.js";
import { chart } from "./chart.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import { ackRate, failureRate } from "./samples.js";

/** The console takes no samples more often than this. */
const INTERVAL_SECONDS = 10;

const NO_HISTORY =
  "There is no history of this group yet. The console takes a sample every 10 seconds, " +
  "of at most 1,000 groups.";

export class GroupCharts {
  #names;
  #samples = [];

  /** When the samples were requested, in seconds on the broker's clock. */
  #loadedAt = -Infinity;

  constructor(names) {
    this.#names = names;
  }

  async load(time, signal) {
    const now = format.toSeconds(time);

    // The clock goes back if the program has restarted.
    if (now >= this.#loadedAt && now < this.#loadedAt + INTERVAL_SECONDS) {
      return;
    }

    const samples = await get("history", this.#names, signal);
    this.#samples = samples.map((sample) => ({ ...sample, time: format.toSeconds(sample.time) }));
    this.#loadedAt = now;
  }

  render({ summary, time }) {
    const now = format.toSeconds(time);
    const samples = this.#samples.filter((sample) => sample.time < now);

    return [
      h(
        "div",
        { class: "charts" },
        unsettledChart(samples, summary, now),
        throughputChart(samples, summary, now),
      ),
      this.#samples.length === 0 && h("p", { class: "muted" }, NO_HISTORY),
    ];
  }
}

function unsettledChart(samples, summary, now) {
  const all = [...samples, { time: now, unacked: summary.unacked }];
  const line = {
    label: "Unsettled",
    style: "first",
    points: all.map(({ time, unacked }) => ({ time, value: Number(unacked) })),
    current: format.number(summary.unacked),
  };

  return chart({ title: "Unsettled", unit: "records", now, lines: [line] });
}

function throughputChart(samples, summary, now) {
  const line = (label, style, counter, rate) => {
    const points = [...rates(samples, counter), { time: now, value: rate }];

    // The current rate is unknown at first. A rate is negative if the group was created again.
    const known = points.filter(({ value }) => value >= 0);
    return { label, style, points: known, current: format.rate(rate) };
  };

  return chart({
    title: "Throughput",
    unit: "records per second",
    now,
    lines: [
      line("Acked", "first", "acked", ackRate(summary)),
      line("Failed", "second", "failed", failureRate(summary)),
    ],
  });
}

/** Returns a counter's increase per second before each sample but the first. */
function rates(samples, counter) {
  return samples.slice(1).map((end, index) => {
    const start = samples[index];

    return { time: end.time, value: (end[counter] - start[counter]) / (end.time - start.time) };
  });
}
