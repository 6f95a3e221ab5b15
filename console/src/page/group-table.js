// The table of groups, which the overview and a topic's view share.

import { h } from "./dom.js";
import * as format from "./format.js";
import { groupUrl } from "./router.js";
import { ackRate, identify, recentHealth } from "./samples.js";
import { groupLink, healthBadge, numberColumn, table } from "./widgets.js";

const COLUMNS = [
  { label: "Group", style: "title", cell: groupLink },
  { label: "Health", cell: (group) => healthBadge(recentHealth(group)) },
  numberColumn("Unsettled", (group) => group.unacked),
  numberColumn("In flight", (group) => group.in_flight),
  numberColumn("Retries", (group) => group.waiting),
  { label: "Dead letters", style: "number", cell: deadLetterCount },
  { label: "Acked", style: "number", cell: (group) => format.rate(ackRate(group)) },
  numberColumn("Lag", (group) => group.lag),
  numberColumn("Members", (group) => group.members),
];

function deadLetterCount(group) {
  if (group.dead_letters === 0) {
    return h("span", { class: "muted" }, "0");
  }

  const props = {
    href: groupUrl(group.topic, group.name, { tab: "dead-letters" }),
    "aria-label": format.count(group.dead_letters, "dead letter"),
  };
  return h("a", props, format.number(group.dead_letters));
}

/**
 * Sorts the groups that need attention first, and otherwise by name. A healthy group alternates
 * between working and idle, which must not move its row.
 */
export function sortGroups(groups) {
  const ranks = { stalled: 0, retrying: 1, paused: 2, stopped: 3, dead_letters: 4 };
  const rank = (group) => ranks[group.health] ?? 5;
  const byName = (a, b) => a.localeCompare(b, "en", { numeric: true });

  return [...groups].sort(
    (a, b) => rank(a) - rank(b) || byName(a.topic, b.topic) || byName(a.name, b.name),
  );
}

export function groupTable(groups) {
  return table("Groups", COLUMNS, sortGroups(groups), (group) => identify(group.topic, group.name));
}
