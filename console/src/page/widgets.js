// The small parts that the views share.

import { h, svg } from "./dom.js";
import * as format from "./format.js";
import { groupUrl, setParameters, topicUrl } from "./router.js";
import { can, whyNot } from "./session.js";

export const PAGE_SIZE = 25;

// Each state has a shape as well as a color.
const ICONS = {
  stalled: "M8 2 14.5 13.5h-13ZM8 6.5v3M8 11.5v.01",
  retrying: "M13.5 8A5.5 5.5 0 1 1 11.9 4.1L13.5 5.7M13.5 2.2v3.5H10",
  paused: "M5.5 3.5v9M10.5 3.5v9",
  stopped: "M4 4h8v8H4Z",
  dead_letters: "M2 3.5h12v9H2ZM2.5 4 8 8.5 13.5 4",
  postponed: "M13.5 8a5.5 5.5 0 1 1-11 0 5.5 5.5 0 0 1 11 0ZM8 5v3l2 1.5",
  working: "M5 3.2v9.6L12.5 8Z",
  idle: "M3 8.5 6.5 12 13 4.5",
  topic: "M2.5 4h11M2.5 8h11M2.5 12h11",
};

export function icon(name) {
  const props = { class: `icon ${name}`, viewBox: "0 0 16 16", "aria-hidden": "true" };

  return svg("svg", props, svg("path", { d: ICONS[name] }));
}

export function healthBadge(health) {
  return h("span", { class: `badge ${health}` }, icon(health), health.replace("_", " "));
}

export function warningTag(text) {
  return h("span", { class: "tag" }, text);
}

export function backpressureTag(group) {
  return group.starts_backpressure && warningTag("Backpressure starts here");
}

/** Shows a name so that right-to-left text in it does not reorder what is around it. */
export function name(text) {
  return h("bdi", {}, text.replaceAll("\n", "\\n"));
}

export function topicLink(topic) {
  return h("a", { href: topicUrl(topic) }, name(topic));
}

export function groupLink(group) {
  return h(
    "a",
    { href: groupUrl(group.topic, group.name) },
    h("span", { class: "muted" }, name(group.topic), " / "),
    h("strong", {}, name(group.name)),
  );
}

/** Links a text to the record at a position, if the session may read it. */
export function recordLink(topic, position, text = format.position(position)) {
  const href = topicUrl(topic, { partition: position.partition, from: position.offset });

  return can("read_data") ? h("a", { href }, text) : text;
}

/** Shows a sentence of the broker, in which names are between backticks. */
export function prose(text) {
  const parts = text.split("`");

  // A name has a backtick of its own.
  if (parts.length % 2 === 0) {
    return text;
  }
  return parts.map((part, index) => (index % 2 === 1 ? h("code", {}, name(part)) : part));
}

export function time(timestamp, now) {
  const datetime = format.isoTime(timestamp);

  return h("time", { datetime, title: datetime }, format.relativeTime(timestamp, now));
}

/**
 * A button. `disabled` is the reason why it cannot be used, if there is one. It can then still have
 * the focus, so a live update does not take that away, and a screen reader finds the reason.
 */
export function button(label, onclick, { disabled, style, description } = {}) {
  const props = {
    type: "button",
    class: style,
    title: disabled,
    "aria-label": description,
    "aria-disabled": disabled ? "true" : null,
    onclick: disabled ? null : onclick,
  };

  return h("button", props, label);
}

/** A button that needs the permission to make changes. */
export function changeButton(label, onclick, options = {}) {
  return button(label, onclick, { ...options, disabled: whyNot("change") ?? options.disabled });
}

export function field(label, control) {
  return h("label", { class: "field" }, h("span", {}, label), control);
}

/** A box whose `style` is a state of health. */
export function callout(style, title, ...details) {
  return h(
    "div",
    { class: `callout ${style}` },
    icon(style),
    h("div", {}, h("strong", {}, title), h("div", {}, details)),
  );
}

export function emptyState(title, ...details) {
  return h("div", { class: "empty" }, h("strong", {}, title), h("p", {}, details));
}

export function loading() {
  return h("div", { class: "empty" }, "Loading…");
}

export function card(title, controls, ...content) {
  return h(
    "section",
    { class: "card", "aria-label": title, tabindex: -1 },
    h("div", { class: "card-head" }, h("h2", {}, title), controls),
    content,
  );
}

/** A row of figures, given as pairs of a label and a value. */
export function figures(pairs) {
  const figure = ([label, value]) => h("div", {}, h("dt", {}, label), h("dd", {}, value));

  return h("dl", { class: "figures" }, pairs.map(figure));
}

/** Links that choose what a card shows. Each tab has an `id`, a `label` and maybe a `count`. */
export function tabs(label, items, currentId, urlOf) {
  const link = (tab) =>
    h(
      "a",
      { href: urlOf(tab.id), "aria-current": tab.id === currentId && "page" },
      tab.label,
      tab.count > 0 && h("span", { class: "count" }, format.number(tab.count)),
    );

  return h("nav", { class: "tabs", "aria-label": label }, items.map(link));
}

/**
 * A table. Each column has a `label`, a function `cell(row)`, and optionally a CSS class as `style`
 * and a `head` to show instead of the label. On a narrow screen each cell repeats its label.
 */
export function table(label, columns, rows, keyOf) {
  const head = (column) =>
    h("th", { scope: "col", class: column.style }, column.head ?? column.label);
  const cell = (column, row) =>
    h("td", { class: column.style, "data-label": column.label }, column.cell(row));
  const line = (row) =>
    h(
      "tr",
      { key: keyOf(row) },
      columns.map((column) => cell(column, row)),
    );

  return h(
    "table",
    { key: label, "aria-label": label },
    h("thead", {}, h("tr", {}, columns.map(head))),
    h("tbody", {}, rows.map(line)),
  );
}

export function numberColumn(label, valueOf) {
  const cell = (row) => {
    const value = valueOf(row);
    return h("span", { class: value === 0 && "muted" }, format.number(value));
  };

  return { label, style: "number", cell };
}

/** The buttons below a table. A handler is absent if there is no such page. */
export function pager(summary, onPrevious, onNext) {
  return h(
    "div",
    { class: "pager" },
    h("span", { class: "muted" }, summary),
    button("Previous", onPrevious, { disabled: !onPrevious && "This is the first page." }),
    button("Next", onNext, { disabled: !onNext && "This is the last page." }),
  );
}

/** A pager for a list of known length, whose position is the route's parameter `skip`. */
export function skipPager(skip, total) {
  if (skip === 0 && total <= PAGE_SIZE) {
    return null;
  }

  const end = Math.min(skip + PAGE_SIZE, total);
  const summary =
    skip < total
      ? `${format.number(skip + 1)}–${format.number(end)} of ${format.number(total)}`
      : `The list has only ${format.count(total, "row")}.`;
  const previous = Math.max(Math.min(skip, total) - PAGE_SIZE, 0);

  return pager(
    summary,
    skip > 0 && (() => setParameters({ skip: previous || undefined })),
    end < total && (() => setParameters({ skip: end })),
  );
}

export function actionColumn(buttonsOf) {
  return {
    label: "Actions",
    head: h("span", { class: "unseen" }, "Actions"),
    style: "actions",
    cell: (row) => h("div", { class: "buttons" }, buttonsOf(row)),
  };
}

/** Shows a record's key, which may be `null`. */
export function key(text) {
  return text === null ? h("span", { class: "muted" }, "–") : h("code", {}, name(text));
}

/** Shows the error of a retry or a dead letter. */
export function failure({ error, error_kind: kind, is_postponed: isPostponed }) {
  if (error === null) {
    return h("span", { class: "muted" }, isPostponed ? "postponed" : "–");
  }

  // An error that has no type of its own has the kind `Error`.
  const label = kind !== "Error" && h("small", {}, ` (${kind})`);
  return h("div", { class: "failure" }, h("bdi", {}, error), label);
}

/** Mentions the dead letters of a group whose reason is about something more urgent. */
export function mentionDeadLetters({ health, dead_letters: count }) {
  const isOmitted = count > 0 && health !== "dead_letters";

  return isOmitted && ` It has ${format.count(count, "dead letter")}.`;
}

/** Marks data that is not updated with the `Date` at which it was read. */
export function readTime(date, onRefresh) {
  const text = `Read at ${date.toLocaleTimeString()}. This list is not updated live.`;

  return h(
    "div",
    { class: "toolbar read-time" },
    h("span", { class: "muted" }, text),
    button("Refresh", onRefresh),
  );
}
