// Redriving and deleting dead letters.
//
// A change has the ids that were known when it was proposed. It therefore affects no later
// dead letter, such as that of a redriven record which has failed again.

import { confirmChange } from "./dialog.js";
import { h } from "./dom.js";
import * as format from "./format.js";

/** The API accepts no more in one request. */
const IDS_PER_REQUEST = 1000;

const MAX_LISTED_IDS = 3;

const REFUSALS = new Map([
  ["not_found", "it no longer exists"],
  ["no_payload", "it has no usable payload"],
  ["filtered", "the filter or the key function does not accept the payload"],
  ["not_settled", "the group is going to deliver the record anyway"],
  ["too_many", "the partition has too many redriven records, so try again later"],
]);

/**
 * Proposes to redrive `ids`, which `description` describes. Afterwards, `onDone` receives the ids
 * that have been refused.
 */
export function confirmRedrive(app, names, { ids, description, onDone }) {
  const effect =
    "The group's members receive these records again, and no other group does. Each dead letter " +
    "stays in the list until its record is acked, or fails again with a new id.";
  const advice =
    "Fix the cause first. A record that fails again waits for all of its retries, and in key order " +
    "delays the other records of its key. Redriving it once more does not end that wait.";

  confirmChange(app, {
    title: `Redrive ${format.count(ids.length, "dead letter")}?`,
    action: "Redrive",
    content: () => [description, h("p", {}, effect), h("p", {}, advice)],
    route: "redrive",
    bodies: () => splitRequest(names, ids),
    report: (...reports) => {
      const refused = reports.flatMap((report) => report.refused);

      onDone(refused.map(([id]) => id));
      return describeRedrive(ids.length - refused.length, refused, reports.at(-1).evicted);
    },
  });
}

/** Proposes to delete dead letters; see `confirmRedrive`. */
export function confirmDelete(app, names, { ids, description, onDone }) {
  const effect =
    "A deleted dead letter cannot be redriven. This cannot be undone, and does not stop a redrive " +
    "that has begun.";

  confirmChange(app, {
    title: `Delete ${format.count(ids.length, "dead letter")}?`,
    action: "Delete",
    isDestructive: true,
    content: () => [description, h("p", {}, effect)],
    route: "delete-dead-letters",
    bodies: () => splitRequest(names, ids),
    report: (...counts) => {
      const deleted = counts.reduce((sum, count) => sum + count);
      const missing = ids.length - deleted;
      const rest = missing > 0 ? ` ${format.number(missing)} no longer existed.` : "";

      onDone([]);
      return { text: `Deleted ${format.count(deleted, "dead letter")}.${rest}` };
    },
  });
}

function splitRequest(names, ids) {
  const bodies = [];
  for (let start = 0; start < ids.length; start += IDS_PER_REQUEST) {
    bodies.push({ ...names, ids: ids.slice(start, start + IDS_PER_REQUEST) });
  }
  return bodies;
}

function describeRedrive(accepted, refused, evicted) {
  const sentences = [`Accepted ${format.count(accepted, "dead letter")} for redrive.`];

  for (const reason of new Set(refused.map(([, reason]) => reason))) {
    const ids = refused.filter(([, other]) => other === reason).map(([id]) => id);
    sentences.push(`Refused ${describeIds(ids)}: ${REFUSALS.get(reason) ?? reason}.`);
  }
  if (evicted > 0) {
    const count = format.count(evicted, "older dead letter");
    sentences.push(`The group has evicted ${count}, which no redrive can restore.`);
  }
  return { text: sentences.join(" "), isWarning: refused.length > 0 || evicted > 0 };
}

function describeIds(ids) {
  if (ids.length > MAX_LISTED_IDS) {
    return `each of ${format.count(ids.length, "dead letter")}`;
  }
  return `${ids.length === 1 ? "id" : "each of the ids"} ${ids.join(", ")}`;
}
