// The form that asks for a token.

import { h } from "./dom.js";
import { field } from "./widgets.js";

export function signInForm({ wasRefused, onToken }) {
  const onsubmit = (event) => {
    event.preventDefault();
    onToken(event.target.elements.token.value);
  };
  const input = { name: "token", type: "password", required: true, autocomplete: "off" };

  return h(
    "form",
    { class: "card sign-in", onsubmit },
    h("h1", {}, "Sign in"),
    h("p", { class: "muted" }, "Enter an access token. It is kept until you close this tab."),
    field("Token", h("input", input)),
    h("p", { class: "refused", role: "alert" }, wasRefused && "The token was not accepted."),
    h("button", { type: "submit", class: "primary" }, "Sign in"),
  );
}
