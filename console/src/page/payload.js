// Showing a record's value.

import { h } from "./dom.js";
import * as format from "./format.js";
import { prose } from "./widgets.js";

const PREVIEW_LENGTH = 160;

/** Shows the start of a payload in one line, which opens to show all of it. */
export function payloadView({ format: kind, value }) {
  switch (kind) {
    case "json":
      return expandable(toJson(value, null), toJson(value, ""));
    case "truncated":
      return expandable(value, value, "The value is too long. This is only its start.");
    case "bytes":
      return bytesView(value);
    default:
      return h("span", { class: "muted" }, "Not available: ", prose(String(value)));
  }
}

function expandable(preview, text, note) {
  return h(
    "details",
    { class: "payload" },
    h("summary", {}, preview.slice(0, PREVIEW_LENGTH)),
    h("pre", { tabindex: 0 }, text),
    note && h("p", { class: "muted" }, note),
  );
}

function bytesView({ hex, len }) {
  const pairs = hex.match(/../g) ?? [];
  const lines = [];
  for (let start = 0; start < pairs.length; start += 16) {
    lines.push(pairs.slice(start, start + 16).join(" "));
  }

  const note = pairs.length < len && `These are the first ${format.count(pairs.length, "byte")}.`;
  return expandable(`${format.count(len, "byte")}: ${lines[0] ?? ""}`, lines.join("\n"), note);
}

/**
 * Does what `JSON.stringify` does, but also for a `BigInt`. `indent` is the indentation of the
 * value's first line, or `null` to put everything in one line.
 */
function toJson(value, indent) {
  if (typeof value === "bigint") {
    return String(value);
  }
  if (value === null || typeof value !== "object") {
    return JSON.stringify(value);
  }

  const inner = indent === null ? null : `${indent}  `;
  const isArray = Array.isArray(value);
  const [open, close] = isArray ? "[]" : "{}";
  const items = Object.entries(value).map(([key, item]) => {
    const label = isArray ? "" : `${JSON.stringify(key)}: `;
    return label + toJson(item, inner);
  });

  if (indent === null || items.length === 0) {
    return open + items.join(", ") + close;
  }
  return `${open}\n${inner}${items.join(`,\n${inner}`)}\n${indent}${close}`;
}
