// The form that asks for a token.

import { h } from "./dom.js";
import { tokenIn } from "./router.js";
import { field } from "./widgets.js";

const EXPLANATION =
  "Enter an access token, or a link with one. It is kept until you close this tab.";

export function signInForm({ wasRefused, onToken }) {
  const onsubmit = (event) => {
    event.preventDefault();

    const text = event.target.elements.token.value;
    onToken(tokenIn(text) ?? text);
  };
  const input = { name: "token", type: "password", required: true, autocomplete: "off" };

  return h(
    "form",
    { class: "card sign-in", onsubmit },
    h("h1", {}, "Sign in"),
    h("p", { class: "muted" }, EXPLANATION),
    field("Token", h("input", input)),
    h("p", { class: "refused", role: "alert" }, wasRefused && "The token was not accepted."),
    h("button", { type: "submit", class: "primary" }, "Sign in"),
  );
}
