// The dialog that copies the broker's directory.

import { confirmChange } from "./dialog.js";
import { h } from "./dom.js";
import { field } from "./widgets.js";

export function confirmBackup(app) {
  let name = `backup-${new Date().toISOString().slice(0, 19).replaceAll(":", "-")}`;
  const oninput = (event) => (name = event.target.value);

  confirmChange(app, {
    title: "Back up the broker?",
    action: "Back up",
    content: () => [
      h("p", {}, "This copies the durable topics into the backup directory on the server."),
      field("Name of the copy", h("input", { value: name, required: true, oninput })),
    ],
    route: "backup",
    body: () => ({ name }),
    report: ({ path }) => ({ text: ["The backup is in ", h("code", {}, path), "."] }),
  });
}
