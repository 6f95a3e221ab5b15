// A line chart of up to the last hour.
//
// Horizontal positions are percentages, so the chart fits any width without scaling its text.

import { h, svg } from "./dom.js";
import * as format from "./format.js";

const HEIGHT = 120;

/** A chart covers the shortest of these times that has room for all of its points. */
const SPANS_IN_MINUTES = [2, 10, 30, 60];

/** A line is interrupted where samples are missing for this long. */
const MAX_STEP_SECONDS = 60;

/**
 * Each of the `lines` has a `label`, a CSS class as `style`, its `current` value as text, and
 * `points` with a `time` and a `value`. Times are seconds on the broker's clock.
 */
export function chart({ title, unit, now, lines }) {
  const points = lines.flatMap((line) => line.points);
  const age = now - Math.min(now, ...points.map((point) => point.time));
  const scale = {
    now,
    span: 60 * (SPANS_IN_MINUTES.find((span) => age <= 60 * span) ?? SPANS_IN_MINUTES.at(-1)),
    top: axisTop(Math.max(0, ...points.map((point) => point.value))),
  };

  const summary = lines.map((line) => `${line.label}: ${line.current}`).join(", ");
  const plot = { viewBox: `0 0 100 ${HEIGHT}`, preserveAspectRatio: "none", height: HEIGHT };

  return h(
    "figure",
    { class: "card chart" },
    h(
      "figcaption",
      {},
      h("h2", {}, title, " ", h("span", { class: "muted" }, unit)),
      lines.map((line) =>
        h("span", { class: `series ${line.style}` }, line.label, " ", h("b", {}, line.current)),
      ),
    ),
    svg(
      "svg",
      { role: "img", "aria-label": `${title} in ${unit}. ${summary}`, height: HEIGHT + 22 },
      valueAxis(scale),
      timeAxis(scale),
      svg(
        "svg",
        plot,
        lines.map((line) => drawLine(line, scale)),
      ),
    ),
  );
}

/** Returns a round number that is at least `max`, and whose half is a whole number. */
function axisTop(max) {
  const magnitude = 10 ** Math.floor(Math.log10(Math.max(max, 1)));

  return [2, 4, 6, 8, 10].map((step) => step * magnitude).find((top) => top >= max);
}

function valueAxis({ top }) {
  return [0, 0.5, 1].map((fraction) => {
    const y = HEIGHT * (1 - fraction);

    return [
      svg("line", { x1: 0, x2: "100%", y1: y, y2: y }),
      svg("text", { x: -8, y: y + 4, "text-anchor": "end" }, format.compact(top * fraction)),
    ];
  });
}

function timeAxis({ span }) {
  const label = (x, anchor, text) =>
    svg("text", { x, y: HEIGHT + 18, "text-anchor": anchor }, text);

  return [
    label("0%", "start", `${span / 60} min ago`),
    label("50%", "middle", `${span / 120} min ago`),
    label("100%", "end", "now"),
  ];
}

function drawLine({ points, style }, { now, span, top }) {
  const x = (point) => (100 * (1 - (now - point.time) / span)).toFixed(2);
  const y = (point) => (HEIGHT * (1 - point.value / top)).toFixed(1);

  let line = "";
  let area = "";
  for (const run of splitAtGaps(points.filter((point) => now - point.time <= span))) {
    const coordinates = run.map((point) => `${x(point)},${y(point)}`).join(" ");

    // The step of length zero makes a single point visible.
    line += `M${coordinates}h0`;
    area += `M${x(run[0])},${HEIGHT} ${coordinates}V${HEIGHT}Z`;
  }

  return svg(
    "g",
    { class: style },
    svg("path", { class: "area", d: area }),
    svg("path", { class: "line", d: line }),
  );
}

function splitAtGaps(points) {
  const runs = [];

  for (const [index, point] of points.entries()) {
    if (index === 0 || point.time - points[index - 1].time > MAX_STEP_SECONDS) {
      runs.push([]);
    }
    runs.at(-1).push(point);
  }
  return runs;
}
