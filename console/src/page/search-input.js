// An input that edits a parameter of the route.

import { h } from "./dom.js";
import { parameter, setParameters } from "./router.js";

const DELAY_MS = 250;

/** The timer of each input whose text is not in the route yet, by its name. */
const timers = new Map();

export function searchInput(name, label) {
  return h("input", {
    type: "search",
    name,
    placeholder: label,
    "aria-label": label,
    autocapitalize: "off",
    autocomplete: "off",
    value: currentText(name),
    oninput: (event) => applySoon(event.target),
  });
}

/** Returns the route's parameter, unless that would overwrite what is being typed. */
function currentText(name) {
  const input = document.activeElement;

  return input.name === name && timers.has(name) ? input.value : (parameter(name) ?? "");
}

function applySoon(input) {
  const apply = () => {
    timers.delete(input.name);

    // Another view may have replaced this one in the meantime.
    if (input.isConnected) {
      setParameters({ [input.name]: input.value || undefined, skip: undefined });
    }
  };

  clearTimeout(timers.get(input.name));
  timers.set(input.name, setTimeout(apply, DELAY_MS));
}
