// The counters that the page has polled, from which it computes the current rates.
//
// The console's own history is too coarse for those. All views share this, so a group's view starts
// with the rate that the overview has shown.

import { toSeconds } from "./format.js";

/** This is several times the longest pause between polls. */
const KEEP_SECONDS = 60;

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
  for (const { topic, name, counters } of groups) {
    const failed = counters.retried + counters.dead_lettered;
    add(identify(topic, name), { time, acked: counters.acked, failed });
  }

  for (const [id, samples] of histories) {
    const recent = samples.filter((sample) => sample.time >= time - KEEP_SECONDS);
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

/** Returns a counter's increase per second, or `undefined` if there are not two samples yet. */
function rate(id, counter) {
  const samples = histories.get(id) ?? [];
  if (samples.length < 2) {
    return undefined;
  }

  const end = samples.at(-1);
  const start = samples.findLast(({ time }) => end.time - time >= RATE_SECONDS) ?? samples[0];
  return (end[counter] - start[counter]) / (end.time - start.time);
}

export function publishRate(topicName) {
  return rate(identify(topicName), "published");
}

export function ackRate(group) {
  return rate(identify(group.topic, group.name), "acked");
}

export function failureRate(group) {
  return rate(identify(group.topic, group.name), "failed");
}

/** A group that keeps up is idle at most moments. It counts as working while it acks records. */
export function recentHealth(group) {
  return group.health === "idle" && ackRate(group) > 0 ? "working" : group.health;
}
