// The drawing of topics, groups, stages and outputs.

import { h, svg } from "./dom.js";
import * as format from "./format.js";
import { layOut } from "./layout.js";
import { groupUrl, topicUrl } from "./router.js";
import { ackRate, identify, publishRate, recentHealth } from "./samples.js";
import { backpressureTag, card, icon, name, warningTag } from "./widgets.js";

const MAX_GROUPS = 12;
const MAX_TOPICS = 12;

// In pixels. The margin has room for a node's tag, its focus ring and an edge that leads back.
const NODE_WIDTH = 194;
const NODE_HEIGHT = 54;
const COLUMN_GAP = 44;
const ROW_GAP = 22;
const MARGIN = 20;

/** Draws the first of `groups`, which are in the order of their importance. */
export function graphCard({ groups, topics, totalGroups, totalTopics }) {
  const drawnGroups = groups.slice(0, MAX_GROUPS);
  const drawnTopics = chooseTopics(drawnGroups, topics);

  const isPartial = drawnGroups.length < totalGroups || drawnTopics.length < totalTopics;
  const note =
    `This shows ${drawnGroups.length} of ${format.count(totalGroups, "group")} and ` +
    `${format.count(drawnTopics.length, "topic")}. Search to see others.`;

  return card(
    "Flow",
    legend(),
    draw(drawnTopics, drawnGroups),
    isPartial && h("p", { class: "card-note" }, note),
  );
}

/**
 * Returns the groups' topics, then their outputs, and then topics without groups. An output has
 * only a name if the search or the page leaves it out.
 */
function chooseTopics(groups, topics) {
  const names = new Set([
    ...groups.map((group) => group.topic),
    ...groups.flatMap((group) => group.outputs),
    ...topics.filter((topic) => topic.groups === 0).map((topic) => topic.name),
  ]);

  const summaryOf = (name) => topics.find((topic) => topic.name === name) ?? { name };
  return [...names].slice(0, MAX_TOPICS).map(summaryOf);
}

function edgesOf(group, nodes) {
  const id = identify(group.topic, group.name);
  const isDrawn = (other) => nodes.has(other);

  const upstream = group.after.map((other) => identify(group.topic, other)).filter(isDrawn);
  const inputs =
    upstream.length > 0
      ? upstream.map((from) => ({ from, to: id, style: "stage" }))
      : [{ from: identify(group.topic), to: id, style: "reads" }];

  const outputs = group.outputs.map((topic) => identify(topic)).filter(isDrawn);
  return [...inputs, ...outputs.map((to) => ({ from: id, to, style: "output" }))];
}

function draw(topics, groups) {
  const topicNodes = new Map(topics.map((topic) => [identify(topic.name), topicNode(topic)]));
  const groupNodes = new Map(
    groups.map((group) => [identify(group.topic, group.name), groupNode(group)]),
  );
  const nodes = new Map([...topicNodes, ...groupNodes]);
  const edges = groups.flatMap((group) => edgesOf(group, nodes));

  // The order of names keeps each node in its place when the health of a group changes.
  const byId = (a, b) => a.localeCompare(b, "en", { numeric: true });
  edges.sort((a, b) => byId(a.to, b.to) || byId(a.from, b.from));

  // Topics come first, so that a cycle is drawn starting at a topic.
  const ids = [topicNodes, groupNodes].flatMap((some) => [...some.keys()].sort(byId));
  const cells = layOut(ids, edges);

  const corners = [...cells.values()].map(cornerOf);
  const width = Math.max(...corners.map(({ x }) => x)) + NODE_WIDTH + MARGIN;
  const height = Math.max(...corners.map(({ y }) => y)) + NODE_HEIGHT + MARGIN;

  // The order of the grid is also the order for the keyboard.
  const placed = [...cells].sort(([, a], [, b]) => a.row - b.row || a.column - b.column);

  return h(
    "div",
    { class: "graph" },
    svg(
      "svg",
      { width, height },
      edges.map(({ from, to, style }) => drawEdge(cells.get(from), cells.get(to), style)),
      placed.map(([id, cell]) => drawNode(id, cell, nodes.get(id))),
    ),
  );
}

function cornerOf({ column, row }) {
  return {
    x: MARGIN + column * (NODE_WIDTH + COLUMN_GAP),
    y: MARGIN + row * (NODE_HEIGHT + ROW_GAP),
  };
}

function drawNode(id, cell, content) {
  const { x, y } = cornerOf(cell);

  // HTML can shorten a long name to fit. The frame includes the padding that style.css gives it.
  const padding = 10;
  const frame = {
    key: id,
    x: x - padding,
    y: y - padding,
    width: NODE_WIDTH + 2 * padding,
    height: NODE_HEIGHT + 2 * padding,
  };
  return svg("foreignObject", frame, h("div", { class: "node-frame" }, content));
}

function drawEdge(from, to, style) {
  const start = { x: cornerOf(from).x + NODE_WIDTH, y: cornerOf(from).y + NODE_HEIGHT / 2 };
  const end = { x: cornerOf(to).x - 2, y: cornerOf(to).y + NODE_HEIGHT / 2 };

  let path;
  if (to.column === from.column + 1) {
    const middle = (start.x + end.x) / 2 - 4;
    path = roundedPath([start, { x: middle, y: start.y }, { x: middle, y: end.y }, end]);
  } else {
    // Any other edge runs between two rows, so that it does not pass behind a node.
    const betweenRows = start.y + NODE_HEIGHT / 2 + ROW_GAP / 2 - 2;
    const exit = start.x + 10;
    const entry = end.x - 14;
    path = roundedPath([
      start,
      { x: exit, y: start.y },
      { x: exit, y: betweenRows },
      { x: entry, y: betweenRows },
      { x: entry, y: end.y },
      end,
    ]);
  }
  return arrow(path, end, style);
}

/** Joins points by horizontal and vertical lines with round corners. */
function roundedPath(points) {
  const radius = 6;
  const towards = (from, to) => {
    const x = from.x + radius * Math.sign(to.x - from.x);
    const y = from.y + radius * Math.sign(to.y - from.y);
    return `${x},${y}`;
  };

  let path = `M${points[0].x},${points[0].y}`;
  for (let index = 1; index < points.length - 1; index += 1) {
    const [before, corner, after] = points.slice(index - 1, index + 2);
    path += `L${towards(corner, before)}Q${corner.x},${corner.y} ${towards(corner, after)}`;
  }
  return `${path}L${points.at(-1).x},${points.at(-1).y}`;
}

function arrow(path, tip, style) {
  return svg(
    "g",
    { class: `edge ${style}` },
    svg("path", { d: path }),
    svg("path", { class: "tip", d: `M${tip.x},${tip.y}l-6,-3.5v7Z` }),
  );
}

function legend() {
  const entry = (style, text) => {
    const props = { width: 28, height: 10, "aria-hidden": "true" };
    return h("span", {}, svg("svg", props, arrow("M1,5H26", { x: 26, y: 5 }, style)), text);
  };

  return h(
    "div",
    { class: "legend" },
    entry("reads", "is read by"),
    entry("stage", "runs before"),
    entry("output", "publishes to"),
  );
}

function topicNode(topic) {
  const props = {
    class: topic.is_full ? "node topic full" : "node topic",
    href: topicUrl(topic.name),
    title: topic.name,
  };

  return h(
    "a",
    props,
    h("strong", {}, icon("topic"), name(topic.name)),
    h("small", {}, `topic · ${format.rate(publishRate(topic.name))}`),
    topic.is_full && warningTag("Full"),
  );
}

function groupNode(group) {
  const props = {
    class: `node ${group.health}`,
    href: groupUrl(group.topic, group.name),
    title: `${group.name}: ${group.reason}`,
  };
  const activity = ["stalled", "paused", "stopped"].includes(group.health)
    ? group.health
    : format.rate(ackRate(group));

  return h(
    "a",
    props,
    h("strong", {}, icon(recentHealth(group)), name(group.name)),
    h("small", {}, `${format.compact(group.unacked)} unsettled · ${activity}`),
    backpressureTag(group),
  );
}
