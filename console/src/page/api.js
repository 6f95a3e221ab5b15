// Requests to the JSON API, which the Rust module `protocol` defines.

const TOKEN_KEY = `ringlog-token:${location.pathname}`;

/** An answer that reports a failure. Any other error means that there was no answer. */
export class ApiError extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

// The token is also kept here, because a browser's settings can forbid the use of storage.
let token = withStorage((storage) => storage.getItem(TOKEN_KEY));

function withStorage(use) {
  try {
    return use(sessionStorage);
  } catch {
    return null;
  }
}

export function hasToken() {
  return Boolean(token);
}

/** Sets the token for this tab. The empty string removes it. */
export function setToken(value) {
  // `fetch` throws if a header has other characters, which would look like a lost connection.
  token = value.trim().replace(/[^ -~]/g, "?");
  withStorage((storage) => storage.setItem(TOKEN_KEY, token));
}

/** Calls a route that reads. Parameters that are `undefined` are left out. */
export function get(route, parameters, signal) {
  const defined = Object.entries(parameters).filter(([, value]) => value !== undefined);
  const query = defined.length > 0 ? `?${new URLSearchParams(defined)}` : "";

  return request(`api/${route}${query}`, { signal });
}

/** Calls a route that changes something. The server carries out only one request for each key. */
export function post(route, body, idempotencyKey) {
  return request(`api/${route}`, {
    method: "POST",
    headers: { "Content-Type": "application/json", "Idempotency-Key": idempotencyKey },
    body: toJson(body),
  });
}

/** Whether a failure concerns only one request, so that the rest of a view is still valid. */
export function isRefusal(error) {
  return error instanceof ApiError && error.status !== 401;
}

/** Returns 128 random bits. `crypto.randomUUID` does not exist on a page without TLS. */
export function randomKey() {
  const bytes = crypto.getRandomValues(new Uint8Array(16));

  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
}

async function request(url, options) {
  const headers = { ...options.headers, ...(token && { Authorization: `Bearer ${token}` }) };
  const response = await fetch(url, { ...options, headers, cache: "no-store" });
  const text = await response.text();

  if (response.ok) {
    return parseJson(text);
  }

  const problem = parseProblem(text);
  if (problem === undefined && response.status >= 500) {
    throw new Error(`a proxy has answered with status ${response.status}`);
  }
  throw new ApiError(response.status, problem ?? `the answer has status ${response.status}`);
}

function parseProblem(text) {
  try {
    return JSON.parse(text).error;
  } catch {
    return undefined;
  }
}

const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;

// It is random, so no string in a payload starts with it.
const BIG_INTEGER_PREFIX = randomKey();

/** Parses JSON. An integer that a `Number` would round becomes a `BigInt`. */
function parseJson(text) {
  const quoted = text.replace(STRING_OR_NUMBER, (literal) => {
    const isBig = /^-?\d+$/.test(literal) && !Number.isSafeInteger(Number(literal));
    return isBig ? `"${BIG_INTEGER_PREFIX}${literal}"` : literal;
  });

  return JSON.parse(quoted, (_, value) => {
    const isBig = typeof value === "string" && value.startsWith(BIG_INTEGER_PREFIX);
    return isBig ? BigInt(value.slice(BIG_INTEGER_PREFIX.length)) : value;
  });
}

/** Does the reverse of `parseJson`. */
export function toJson(value) {
  const quoted = JSON.stringify(value, (_, part) =>
    typeof part === "bigint" ? `${BIG_INTEGER_PREFIX}${part}` : part,
  );

  return quoted.replace(new RegExp(`"${BIG_INTEGER_PREFIX}(-?\\d+)"`, "g"), "$1");
}
