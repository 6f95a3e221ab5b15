// The view of one topic: its records, partitions and groups.

import { get } from "./api.js";
import { h } from "./dom.js";
import * as format from "./format.js";
import { groupTable } from "./group-table.js";
import { RecordReader } from "./records.js";
import { numberParameter, overviewUrl, topicUrl } from "./router.js";
import { addSamples, publishRate } from "./samples.js";
import { can } from "./session.js";
import * as ui from "./widgets.js";

const BACKENDS = { memory: "in memory", disk: "on disk", jetstream: "on NATS JetStream" };

export class TopicView {
  #topic;
  #reader;
  #loaded;

  constructor(app, topic) {
    this.title = topic;
    this.#topic = topic;
    this.#reader = new RecordReader(app, topic);
  }

  async load(signal) {
    const topic = this.#topic;
    const skip = numberParameter("skip") ?? 0;
    const limit = ui.PAGE_SIZE;

    const description = await get("topic", { topic, skip, limit }, signal);
    const { summary, partitions, has_keys: hasKeys } = description;
    const retentionNote = describeRetention(description);
    const { overview } = await get("overview", { search: `${topic}/`, limit }, signal);

    // The search also finds the topics whose names end with this one.
    const groups = overview.groups.filter((group) => group.topic === topic);

    // The overview's own count matches its time exactly, but it lacks a topic that has no groups.
    const counted = overview.topics.find(({ name }) => name === topic) ?? summary;
    addSamples({ time: overview.time, topics: [counted], groups });

    await this.#reader.load(summary, signal);

    const { time } = overview;
    this.#loaded = { summary, partitions, hasKeys, retentionNote, skip, groups, time };
  }

  render() {
    const { summary, time } = this.#loaded;

    return [
      h(
        "div",
        { class: "heading" },
        h(
          "div",
          {},
          h("h1", {}, ui.name(summary.name)),
          h("p", {}, `Topic ${BACKENDS[summary.backend]}`),
        ),
      ),
      summary.is_full &&
        ui.callout(
          "stalled",
          "Full",
          "A partition has no room, so a publish to it waits or fails.",
        ),
      ui.figures([
        ["Publish rate", format.rate(publishRate(summary.name))],
        ["Published", format.number(summary.published)],
        ["Retained", format.number(summary.retained)],
        ["Delayed", format.number(summary.delayed)],
        ["Partitions", format.number(summary.partitions)],
        ["Groups", format.number(summary.groups)],
      ]),
      this.#groups(),
      h("div", { class: "reader" }, this.#partitions(), this.#reader.render(time, this.#loaded)),
    ];
  }

  #groups() {
    const { summary, groups } = this.#loaded;
    if (summary.groups === 0) {
      const state = ui.emptyState("No groups", "Nothing in this process reads this topic.");
      return ui.card("Groups", null, state);
    }

    const href = overviewUrl({ search: `${this.#topic}/` });
    const all = h("a", { href }, `Show all ${format.number(summary.groups)}`);
    return ui.card("Groups", groups.length < summary.groups && all, groupTable(groups));
  }

  #partitions() {
    const { summary, partitions, skip } = this.#loaded;
    const rows = partitions.map((range, index) => ({ ...range, partition: skip + index }));

    const link = ({ partition }) => {
      const props = {
        href: topicUrl(this.#topic, { partition, skip: skip || undefined }),
        "aria-current": partition === this.#reader.partition && "true",
      };
      const label = `Partition ${partition}`;
      return can("read_data") ? h("a", props, label) : label;
    };
    const columns = [
      { label: "Partition", cell: link },
      { label: "Start", style: "number", cell: (row) => row.start },
      { label: "End", style: "number", cell: (row) => row.end },
    ];

    return ui.card(
      "Partitions",
      null,
      ui.table("Partitions", columns, rows, (row) => row.partition),
      ui.skipPager(skip, summary.partitions),
    );
  }
}

/** Explains that a topic drops its finished records, if it does. */
function describeRetention({ replay_refusal: refusal, retains_only_unacked: isUnacked }) {
  if (isUnacked) {
    return "The topic has `Unacked` retention, so it drops what every group has finished.";
  }
  return refusal && format.sentence(refusal);
}
