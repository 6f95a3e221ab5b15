// A table of records.

import * as format from "./format.js";
import { payloadView } from "./payload.js";
import * as ui from "./widgets.js";

/** `firstColumn` says where each record is. */
export function recordTable(records, now, firstColumn) {
  const published = ({ timestamp }) => (timestamp === null ? "–" : ui.time(timestamp, now));
  const hasTimes = records.some(({ timestamp }) => timestamp !== null);
  const hasKeys = records.some(({ key }) => key !== null);

  const columns = [
    firstColumn,
    hasTimes && { label: "Published", cell: published },
    hasKeys && { label: "Key", cell: (record) => ui.key(record.key) },
    { label: "Payload", style: "wide", cell: (record) => payloadView(record.payload) },
  ];

  const keyOf = (record) => format.position(record.position);
  return ui.table("Records", columns.filter(Boolean), records, keyOf);
}
