// The dialog that moves a group. It shows the broker's plan for the seek, and sends that plan back.

import { get, toJson } from "./api.js";
import { confirmChange, notify } from "./dialog.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import * as ui from "./widgets.js";

/** The largest page of the API. */
const MAX_PARTITIONS = 1000;
const MAX_LISTED_PARTITIONS = 8;
const TIMEOUT_MS = 15_000;

/** The API has offsets, and times in nanoseconds, up to this value. */
const MAX_NUMBER = 2n ** 64n - 1n;

const FILTER_NOTE =
  "These counts include the records that the filter excludes, which the group does not receive.";

const TARGETS = [
  ["earliest", "The earliest retained record"],
  ["latest", "The end of the log"],
  ["offset", "An offset"],
  ["time", "A time"],
];

export async function confirmSeek(app, names, hasFilter) {
  const route = location.hash;

  let topic;
  try {
    const request = { topic: names.topic, limit: MAX_PARTITIONS };
    topic = await get("topic", request, AbortSignal.timeout(TIMEOUT_MS));
  } catch (error) {
    notify({ text: `The topic's offsets cannot be read: ${error.message}`, isWarning: true });
    return;
  }
  if (location.hash !== route) {
    return;
  }

  const form = new SeekForm(names, topic, hasFilter, () => redraw());
  const redraw = confirmChange(app, {
    title: ["Seek ", ui.name(names.group), "?"],
    action: "Seek",
    isDestructive: true,
    content: () => form.render(),
    isReady: () => form.plan !== null,
    onOutdated: () => form.loadPlan(),
    route: "apply-seek",
    body: () => ({ ...names, plan: form.plan }),
    report: (done) => ({
      text: [
        `${describePositions(done)} The seek ${describeCounts(done, hasFilter)}.`,
        describeRedrives("It has cancelled", done),
      ],
    }),
  });
  form.loadPlan();
}

class SeekForm {
  /** The broker's plan for the current values, or `null` while there is none. */
  plan = null;

  #names;
  #topic;
  #hasFilter;
  #redraw;

  /** Why the broker has made no plan. */
  #failure = null;

  /** Cancels the request for a plan. */
  #loading = null;

  /** The text of each control. An empty partition stands for all of them. */
  #values = { target: "earliest", partition: "", offset: "", time: "" };

  constructor(names, topic, hasFilter, redraw) {
    this.#names = names;
    this.#topic = topic;
    this.#hasFilter = hasFilter;
    this.#redraw = redraw;

    if (topic.replay_refusal) {
      this.#values.target = "latest";
    }
    if (topic.summary.partitions === 1) {
      this.#values.partition = "0";
    }
  }

  async loadPlan() {
    this.#loading?.abort();
    this.plan = null;
    this.#failure = null;
    if (this.#missingInput()) {
      return;
    }

    const loading = new AbortController();
    this.#loading = loading;

    try {
      const signal = AbortSignal.any([loading.signal, AbortSignal.timeout(TIMEOUT_MS)]);
      const plan = await get("seek-plan", this.#request(), signal);
      if (!loading.signal.aborted) {
        this.plan = plan;
      }
    } catch (error) {
      if (!loading.signal.aborted) {
        this.#failure = error;
      }
    }
    this.#redraw();
  }

  /** Returns a request for the value that the target still needs, if there is one. */
  #missingInput() {
    const { target, partition, offset, time } = this.#values;

    if (target === "time" && time === "") {
      return "Choose a time.";
    }
    if (target === "offset" && partition === "") {
      return "An offset belongs to one partition.";
    }
    if (target === "offset" && (!/^\d+$/.test(offset) || BigInt(offset) > MAX_NUMBER)) {
      const { start, end } = this.#topic.partitions[Number(partition)];
      return `Choose an offset from ${start} to ${end}.`;
    }
    return undefined;
  }

  #request() {
    const { target, partition, offset, time } = this.#values;

    // A `Number` would round a large offset, and the nanoseconds of any time.
    let to = target;
    if (target === "offset") {
      to = { offset: BigInt(offset) };
    } else if (target === "time") {
      const nanoseconds = BigInt(Math.max(new Date(time).getTime(), 0)) * 1_000_000n;
      to = { time: nanoseconds < MAX_NUMBER ? nanoseconds : MAX_NUMBER };
    }
    return { ...this.#names, partition: partition || undefined, to: toJson(to) };
  }

  render() {
    const { target } = this.#values;
    const isOffset = target === "offset";
    const refusal = this.#topic.replay_refusal;

    const option = ([value, label]) => h("option", { value }, label);
    const partitions = [
      ["", isOffset ? "Choose a partition" : "All partitions"],
      ...this.#topic.partitions.map((_, index) => [String(index), `Partition ${index}`]),
    ];
    const offset = { type: "number", required: true, min: 0 };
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
      this.plan && this.#hasFilter && h("p", {}, FILTER_NOTE),
      this.plan && h("p", {}, this.#destination()),
      refusal && h("p", { class: "no-replay" }, ui.prose(forwardOnly(refusal))),
      h("p", { class: "muted" }, "Running handlers finish, but their results may no longer count."),
    ];
  }

  #targets() {
    return TARGETS.filter(([target]) => !this.#topic.replay_refusal || target !== "earliest");
  }

  #control(tag, name, props, children) {
    const oninput = (event) => {
      this.#values[name] = event.target.value;
      this.loadPlan();
    };

    return h(tag, { ...props, name, value: this.#values[name], oninput }, children);
  }

  #effect() {
    if (this.#failure) {
      // The name of the library's argument means nothing in this dialog.
      return ui.prose(format.sentence(this.#failure.message.replace(/^invalid \w+: /, "")));
    }
    if (this.plan) {
      return `This ${describeCounts(this.plan, this.#hasFilter)}.`;
    }
    return this.#missingInput() ?? "Counting…";
  }

  #destination() {
    const { target, offset } = this.#values;
    const { partitions, replayed, is_to_earliest: isToEarliest } = this.plan;
    const [first] = partitions;
    const isRemoved = target === "offset" && BigInt(offset) < first.offset;

    return [
      partitions.length === 1 && `The group is at offset ${first.committed}. `,
      isRemoved && `Offset ${offset} is no longer retained. `,
      isToEarliest
        ? "The group continues at the earliest record that is retained when you confirm."
        : describePositions(this.plan),
      replayed > 0 && " It also repeats the records that it settles until you confirm.",
      describeRedrives("The seek cancels", this.plan),
    ];
  }
}

function forwardOnly(replayRefusal) {
  return format.sentence(`the group can only move forward, because ${replayRefusal}`);
}

function describeCounts(plan, hasFilter) {
  const bound = (count) => (hasFilter && count > 0 ? "up to " : "");
  const skipped = format.count(plan.skipped, "unsettled record");
  const replayed = format.count(plan.replayed, "settled record");

  return `skips ${bound(plan.skipped)}${skipped}, and repeats ${bound(plan.replayed)}${replayed}`;
}

function describeRedrives(opening, { cancelled_redrives: count }) {
  const records = format.count(count, "record");

  return count > 0 && ` ${opening} the redrive of ${records}, whose dead letters stay.`;
}

function describePositions({ partitions }) {
  if (partitions.length > MAX_LISTED_PARTITIONS) {
    return `The group moves in ${format.count(partitions.length, "partition")}.`;
  }
  return `The group continues at ${partitions.map(format.position).join(", ")}.`;
}
