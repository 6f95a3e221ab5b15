// The stored groups that this process has not opened.
//
// Listing them is expensive, and slow if a server is unavailable. All views therefore share one
// list, which is requested seldom, and for which no poll waits.

import { get } from "./api.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import { identify } from "./samples.js";
import * as ui from "./widgets.js";

const PAUSE_MS = 30_000;
const TIMEOUT_MS = 120_000;
const MAX_ROWS = 100;

const TITLE = "Not open in this process";
const EXPLANATION =
  "Only the console of a process that has opened a group can show its health, or change it. " +
  "These stored figures are read about twice a minute.";

const COLUMNS = [
  { label: "Group", style: "title", cell: ui.groupLink },
  ui.numberColumn("Unsettled", (group) => group.unacked),
  { label: "Owners", style: "wide", cell: (group) => ui.name(group.owners.join(", ") || "none") },
];

/** The `groups` of the last answer, and its `error` if it had one. It is `null` before the first. */
let listing = null;
let nextRequestAt = 0;

/** Starts a request if one is due, and returns the last listing. Only a poll calls this. */
export function pollUnopened() {
  if (performance.now() >= nextRequestAt) {
    request();
  }
  return listing;
}

async function request() {
  nextRequestAt = Infinity;

  try {
    listing = { groups: await get("unopened-groups", {}, AbortSignal.timeout(TIMEOUT_MS)) };
  } catch (error) {
    listing = { groups: [], error };
  }
  nextRequestAt = performance.now() + PAUSE_MS;
}

/** Returns a card with these groups, or with the reason why they are unknown, or else `null`. */
export function unopenedCard({ groups, error }) {
  const note = (...text) => h("p", { class: "card-note" }, text);
  if (error) {
    const cause = ui.prose(error.message);
    return ui.card(TITLE, null, note("The stored groups cannot be listed: ", cause));
  }
  if (groups.length === 0) {
    return null;
  }

  const rows = groups.slice(0, MAX_ROWS);
  const rest = groups.length - rows.length;

  return ui.card(
    TITLE,
    null,
    ui.table(TITLE, COLUMNS, rows, (group) => identify(group.topic, group.name)),
    note(EXPLANATION, rest > 0 && ` Search for the other ${format.number(rest)}.`),
  );
}
