// The recent counters of topics and groups, from which rates and charts are computed.
//
// The broker keeps no history, so this has only what the page has polled. All views share it, so a
// group's charts start with what the overview has seen.

import { toSeconds } from "./format.js";

export const HISTORY_SECONDS = 300;

/** A rate is the average over at least this time, so that it can be read while it changes. */
const RATE_SECONDS = 3;

/** Samples that are closer together than this would give erratic rates. */
const MIN_STEP_SECONDS = 0.5;

const COUNTERS = ["published", "acked", "failed"];

/** The samples of each topic and group, oldest first. */
const histories = new Map();

/** Returns a string that identifies a topic, or one of its groups. */
export function identify(topic, group) {
  return JSON.stringify([topic, group]);
}

/** Adds the summaries of one answer. */
export function addSamples({ time: timestamp, topics = [], groups = [] }) {
  const time = toSeconds(timestamp);

  for (const { name, published } of topics) {
    add(identify(name), { time, published });
  }
  for (const { topic, name, lag, counters } of groups) {
    const failed = counters.retried + counters.dead_lettered;
    add(identify(topic, name), { time, lag, acked: counters.acked, failed });
  }

  for (const [id, samples] of histories) {
    const recent = samples.filter((sample) => sample.time >= time - HISTORY_SECONDS);
    if (recent.length > 0) {
      histories.set(id, recent);
    } else {
      histories.delete(id);
    }
  }
}

function add(id, sample) {
  const samples = histories.get(id);
  const last = samples?.at(-1);

  // A cached overview can also be a little older than the last answer about one of its groups.
  const step = last && sample.time - last.time;
  if (last && step < MIN_STEP_SECONDS && step > -RATE_SECONDS) {
    return;
  }

  // Counters start again when the program restarts or a group is created again.
  if (!last || step < 0 || COUNTERS.some((name) => sample[name] < last[name])) {
    histories.set(id, [sample]);
  } else {
    samples.push(sample);
  }
}

export function groupSamples(group) {
  return histories.get(identify(group.topic, group.name)) ?? [];
}

/** Returns a counter's increase per second at a sample, or `undefined` for the first one. */
export function rateAt(samples, index, counter) {
  if (index < 1) {
    return undefined;
  }

  const end = samples[index];
  let first = index - 1;
  while (first > 0 && end.time - samples[first].time < RATE_SECONDS) {
    first -= 1;
  }

  const start = samples[first];
  return (end[counter] - start[counter]) / (end.time - start.time);
}

export function publishRate(topicName) {
  const samples = histories.get(identify(topicName)) ?? [];

  return rateAt(samples, samples.length - 1, "published");
}

export function ackRate(group) {
  const samples = groupSamples(group);

  return rateAt(samples, samples.length - 1, "acked");
}

/** A group that keeps up is idle at most moments. It counts as working while it acks records. */
export function recentHealth(group) {
  return group.health === "idle" && ackRate(group) > 0 ? "working" : group.health;
}
