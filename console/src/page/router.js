// The routes, which have the form `#/VIEW?PARAMETERS`.
//
// Names are parameters and not segments of a path, so every name has a URL.

export function currentRoute() {
  const [, view, query] = location.hash.match(/^#?\/?([^?]*)\??(.*)$/s);

  return { view, parameters: new URLSearchParams(query) };
}

/** Returns a parameter of the current route, or `undefined`. */
export function parameter(name) {
  return currentRoute().parameters.get(name) ?? undefined;
}

/** Returns a parameter if it is a whole number, and otherwise `undefined`. */
export function numberParameter(name) {
  const text = parameter(name) ?? "";

  return /^\d{1,15}$/.test(text) ? Number(text) : undefined;
}

function url(view, parameters) {
  // An empty text is a value, such as the pattern of the errors that have no message.
  const present = Object.entries(parameters).filter(([, value]) => value !== undefined);

  return present.length > 0 ? `#/${view}?${new URLSearchParams(present)}` : `#/${view}`;
}

export function overviewUrl(parameters = {}) {
  return url("", parameters);
}

export function topicUrl(topic, parameters = {}) {
  return url("topic", { topic, ...parameters });
}

export function groupUrl(topic, group, parameters = {}) {
  return url("group", { topic, group, ...parameters });
}

/** Returns the URL of the current route with other values of some parameters. */
export function urlWith(changes) {
  const { view, parameters } = currentRoute();

  return url(view, { ...Object.fromEntries(parameters), ...changes });
}

/** Changes parameters of the current route, without adding an entry to the history. */
export function setParameters(changes) {
  location.replace(urlWith(changes));
}

/** Returns the token of a link that ends with `#token=...`, or else `undefined`. */
export function tokenIn(link) {
  const token = link.match(/^[^#]*#token=(.*)$/s)?.[1];

  try {
    return token && decodeURIComponent(token);
  } catch {
    return token;
  }
}

/** Returns the token in the page's own URL, if it has one, and removes it from the history. */
export function takeToken() {
  const token = tokenIn(location.hash);

  if (token !== undefined) {
    history.replaceState(null, "", overviewUrl());
  }
  return token;
}
