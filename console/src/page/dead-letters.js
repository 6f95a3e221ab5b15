// A group's tab for dead letters.

import { get } from "./api.js";
import { confirmChange } from "./dialog.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import { PagedList } from "./paged-list.js";
import { payloadView } from "./payload.js";
import * as ui from "./widgets.js";

const REFUSALS = new Map([
  ["not_found", "it no longer exists"],
  ["no_payload", "it has no usable payload"],
  ["filtered", "the filter or the key function does not accept the payload"],
  ["not_settled", "the group is going to deliver the record anyway"],
  ["too_many", "the partition has too many redriven records, so try again later"],
]);

export class DeadLettersTab {
  #app;
  #names;
  #list;

  /** The ids of the selected dead letters, which are all on the current page. */
  #selected = new Set();

  constructor(app, names) {
    this.#app = app;
    this.#names = names;
    this.#list = new PagedList(app, (previous, limit, signal) =>
      get("dead-letters", { ...names, after: previous?.id, limit }, signal),
    );
  }

  async load(signal) {
    await this.#list.load(signal);

    // A change must never apply to a dead letter that cannot be seen.
    const ids = (this.#list.items ?? []).map(({ id }) => id);
    this.#selected = new Set(ids.filter((id) => this.#selected.has(id)));
  }

  render({ time }) {
    const checkbox = ({ id }) => this.#checkbox(`Select dead letter ${id}`, [id]);
    const columns = [
      { label: "Id", style: "select", cell: (row) => h("label", {}, checkbox(row), row.id) },
      { label: "Record", cell: (row) => ui.recordLink(this.#names.topic, row.position) },
      { label: "Key", cell: (row) => ui.key(row.key) },
      {
        label: "Error and payload",
        style: "wide",
        cell: (row) => [ui.failure(row), payloadView(row.payload)],
      },
      ui.numberColumn("Attempts", (row) => row.attempts),
      { label: "Failed", cell: (row) => ui.time(row.failed_at, time) },
    ];
    const empty = ui.emptyState(
      "No dead letters",
      "A record appears here when a handler rejects it or its last attempt fails.",
    );

    return this.#list.render(empty, (rows) => [
      this.#toolbar(rows.map(({ id }) => id)),
      ui.table("Dead letters", columns, rows, ({ id }) => id),
    ]);
  }

  #toolbar(ids) {
    const { size } = this.#selected;
    const disabled = size === 0 && "Select dead letters first.";

    return h(
      "div",
      { class: "toolbar" },
      h("label", {}, this.#checkbox(null, ids), "Select page"),
      h("span", { class: "muted" }, `${size} selected`),
      ui.changeButton("Redrive…", () => this.#redrive(), { disabled, style: "primary" }),
      ui.changeButton("Delete…", () => this.#delete(), { disabled }),
    );
  }

  #checkbox(label, ids) {
    const selected = ids.filter((id) => this.#selected.has(id)).length;

    return h("input", {
      type: "checkbox",
      "aria-label": label,
      checked: selected === ids.length,
      indeterminate: selected > 0 && selected < ids.length,
      onchange: (event) => this.#select(ids, event.target.checked),
    });
  }

  #select(ids, isSelected) {
    for (const id of ids) {
      if (isSelected) {
        this.#selected.add(id);
      } else {
        this.#selected.delete(id);
      }
    }
    this.#app.redraw();
  }

  #redrive() {
    const ids = [...this.#selected];
    const effect =
      "The group's members receive the selected records again, and no other group does. " +
      "A dead letter stays in this list until its record is settled.";

    confirmChange(this.#app, {
      title: `Redrive ${format.count(ids.length, "dead letter")}?`,
      action: "Redrive",
      content: () => h("p", {}, effect),
      route: "redrive",
      body: () => ({ ...this.#names, ids }),
      report: (report) => {
        this.#selected = new Set(report.refused.map(([id]) => id));
        return describeRedrive(report);
      },
    });
  }

  #delete() {
    const ids = [...this.#selected];

    confirmChange(this.#app, {
      title: `Delete ${format.count(ids.length, "dead letter")}?`,
      action: "Delete",
      isDestructive: true,
      content: () => h("p", {}, "A deleted dead letter cannot be redriven. This cannot be undone."),
      route: "delete-dead-letters",
      body: () => ({ ...this.#names, ids }),
      report: (deleted) => {
        const missing = ids.length - deleted;
        const rest = missing > 0 ? ` ${missing} no longer existed.` : "";
        return { text: `Deleted ${format.count(deleted, "dead letter")}.${rest}` };
      },
    });
  }
}

function describeRedrive({ accepted, refused }) {
  const sentences = [`Accepted ${format.count(accepted, "dead letter")} for redrive.`];

  for (const reason of new Set(refused.map(([, reason]) => reason))) {
    const ids = refused.filter(([, other]) => other === reason).map(([id]) => id);
    const subject = `${ids.length === 1 ? "id" : "each of the ids"} ${ids.join(", ")}`;
    sentences.push(`Refused ${subject}: ${REFUSALS.get(reason) ?? reason}.`);
  }
  return { text: sentences.join(" "), isWarning: refused.length > 0 };
}
