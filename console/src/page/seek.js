// The dialog that moves a group, and says which records that skips or repeats.

import { get } from "./api.js";
import { confirmChange, notify } from "./dialog.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import * as ui from "./widgets.js";

/** The largest page of the API. */
const MAX_PARTITIONS = 1000;
const TIMEOUT_MS = 15_000;

const TARGETS = [
  ["earliest", "The earliest retained record"],
  ["latest", "The end of the log"],
  ["offset", "An offset"],
  ["time", "A time"],
];

export async function confirmSeek(app, names) {
  const route = location.hash;

  let form;
  try {
    form = await loadForm(names);
  } catch (error) {
    notify({ text: `The group's offsets cannot be read: ${error.message}`, isWarning: true });
    return;
  }
  if (location.hash !== route) {
    return;
  }

  confirmChange(app, {
    title: ["Seek ", ui.name(names.group), "?"],
    action: "Seek",
    isDestructive: true,
    content: () => form.render(),
    route: "seek",
    body: () => ({ ...names, ...form.request() }),
    report: (positions) => ({ text: describePositions(positions) }),
  });
}

async function loadForm(names) {
  const signal = AbortSignal.timeout(TIMEOUT_MS);
  const topic = await get("topic", { topic: names.topic, limit: MAX_PARTITIONS }, signal);
  const page = await get("group", { ...names, limit: MAX_PARTITIONS }, signal);

  const partitions = page.group.partitions
    .filter(({ partition }) => partition < topic.partitions.length)
    .map((progress) => ({ ...progress, start: topic.partitions[progress.partition].start }))
    .sort((a, b) => a.partition - b.partition);

  return new SeekForm(partitions, page.total_partitions, topic.replay_refusal);
}

class SeekForm {
  #partitions;
  #total;

  /** The library's explanation if the topic refuses to move a group backward. */
  #replayRefusal;

  /** The text of each control. An empty partition stands for all of them. */
  #values = { target: "earliest", partition: "", offset: "", time: "" };

  constructor(partitions, total, replayRefusal) {
    this.#partitions = partitions;
    this.#total = total;
    this.#replayRefusal = replayRefusal;

    if (replayRefusal) {
      this.#values.target = "latest";
    }
    if (total === 1) {
      this.#values.partition = "0";
    }
  }

  request() {
    const { target, partition, offset, time } = this.#values;

    let to = target;
    if (target === "offset") {
      to = { offset: Number(offset) };
    } else if (target === "time") {
      to = { time: Math.max(new Date(time).getTime(), 0) * 1e6 };
    }
    return { partition: partition === "" ? null : Number(partition), to };
  }

  render() {
    const { target } = this.#values;
    const isOffset = target === "offset";
    const [first] = this.#chosen();

    const option = ([value, label]) => h("option", { value }, label);
    const partitions = [
      ["", isOffset ? "Choose a partition" : "All partitions"],
      ...this.#partitions.map(({ partition }) => [String(partition), `Partition ${partition}`]),
    ];
    const offset = { type: "number", required: true, min: first.start, max: first.end };
    const time = { type: "datetime-local", required: true, step: 1 };

    return [
      ui.field("Continue at", this.#control("select", "target", {}, this.#targets().map(option))),
      ui.field(
        "In",
        this.#control("select", "partition", { required: isOffset }, partitions.map(option)),
      ),
      isOffset && ui.field("Offset", this.#control("input", "offset", offset)),
      target === "time" &&
        ui.field("Time, in your time zone", this.#control("input", "time", time)),
      h("p", { class: "effect", "aria-live": "polite" }, this.#effect()),
      this.#replayRefusal && h("p", { class: "no-replay" }, ui.prose(this.#forwardOnly())),
      h("p", { class: "muted" }, "Running handlers finish, but their results no longer count."),
    ];
  }

  #targets() {
    return TARGETS.filter(([target]) => !this.#replayRefusal || target !== "earliest");
  }

  #forwardOnly() {
    return format.sentence(`the group can only move forward, because ${this.#replayRefusal}`);
  }

  #control(tag, name, props, children) {
    const oninput = (event) => (this.#values[name] = event.target.value);

    return h(tag, { ...props, name, value: this.#values[name], oninput }, children);
  }

  #chosen() {
    const { partition } = this.#values;

    return this.#partitions.filter(
      (row) => partition === "" || String(row.partition) === partition,
    );
  }

  #effect() {
    const chosen = this.#chosen();
    const isPartial = this.#values.partition === "" && chosen.length < this.#total;
    const records = (valueOf) => {
      const sum = chosen.reduce((sum, row) => sum + Math.max(valueOf(row), 0), 0);
      return `${isPartial ? "at least" : "about"} ${format.count(sum, "record")}`;
    };

    const unacked = (row) => row.unacked;
    const settled = (row) => row.end - row.start - row.unacked;

    switch (this.#values.target) {
      case "earliest":
        return `This repeats ${records(settled)} that the group has already settled.`;
      case "latest":
        return `This skips ${records(unacked)} that the group has not processed.`;
      case "offset":
        return this.#offsetEffect(chosen[0]);
      default:
        return (
          "This skips the unprocessed records from before that time, and repeats the settled " +
          "records from that time on. The topic must have timestamps."
        );
    }
  }

  #offsetEffect({ start, committed, end, unacked }) {
    if (this.#values.partition === "") {
      return "An offset belongs to one partition.";
    }

    const offset = Number(this.#values.offset);
    const current = `The group is at offset ${committed}.`;

    if (this.#values.offset === "" || offset < start || offset > end) {
      return `${current} Choose an offset from ${start} to ${end}.`;
    }
    if (offset > committed) {
      const skipped = format.count(Math.min(offset - committed, unacked), "record");
      const skips = `${current} This skips up to ${skipped} that it has not processed.`;

      // A group can settle records out of order, so some may lie above the new offset.
      const settled = Math.min(end - committed - unacked, end - offset);
      if (settled <= 0) {
        return skips;
      }
      return `${skips} It repeats up to ${format.count(settled, "settled record")}.`;
    }
    const repeated = format.count(committed - offset, "record");
    return `${current} This repeats ${repeated} before that, and any settled ones after it.`;
  }
}

function describePositions(positions) {
  if (positions.length > 8) {
    return `The group has moved in ${format.count(positions.length, "partition")}.`;
  }
  return `The group continues at ${positions.map(format.position).join(", ")}.`;
}
