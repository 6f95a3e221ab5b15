// The entry point: chooses the view for the route, polls it, and shows the connection's state.
//
// A view has a `title`, a method `load(signal)` that requests its data, and a method `render()`
// that describes it. `render` is called only after a `load` has succeeded.

import { ApiError, hasToken, setToken } from "./api.js";
import { closeDialog, dismissNotice, dismissWarning } from "./dialog.js";
import { h, render, visible } from "./dom.js";
import { sentence } from "./format.js";
import { GroupView } from "./group.js";
import { OverviewView } from "./overview.js";
import { Poller } from "./poller.js";
import { currentRoute, overviewUrl, parameter, takeToken } from "./router.js";
import { can, clearSession, loadSession } from "./session.js";
import { signInForm } from "./sign-in.js";
import { TopicView } from "./topic.js";
import { button, emptyState, icon, loading, prose } from "./widgets.js";

const OVERDUE = new Error("the request is overdue");

const header = document.getElementById("header");
const main = document.getElementById("main");

const poller = new Poller({ poll, onSuccess, onFailure, onOverdue });

/** What a view can ask for: to be drawn again, or to be loaded and drawn again. */
const app = { redraw, refresh: () => poller.pollNow() };

let view;
let viewId;

/** When the view's data has last arrived, or `null` if it has none. */
let loadedAt = null;

/** Why the last poll has failed: an `ApiError`, or any other error if there was no answer. */
let failure = null;

/** Whether the permissions must be read again. After a failure, the server may be a new one. */
let isSessionStale = true;

let wasTokenRefused = false;

async function poll(signal) {
  // Without a token, asking again would get the same refusal.
  if (needsSignIn() && !hasToken()) {
    throw failure;
  }

  if (isSessionStale) {
    await loadSession(signal);
    isSessionStale = false;
  }
  await view.load(signal);
}

function onSuccess() {
  // A request that has failed during the outage would succeed now.
  if (failure !== null) {
    dismissWarning();
  }

  loadedAt = new Date();
  failure = null;
  redraw();
}

function onFailure(error) {
  const wasSignedIn = !needsSignIn();
  failure = error;
  isSessionStale = true;

  if (needsSignIn()) {
    wasTokenRefused ||= hasToken();
    setToken("");
    forgetData();
  }
  redraw();

  if (needsSignIn() && wasSignedIn) {
    main.querySelector("input").focus();
  }
}

function onOverdue() {
  failure = OVERDUE;
  redraw();
}

function needsSignIn() {
  return failure?.status === 401;
}

/** Starts again with another token, or with none if it is empty. */
function useToken(token) {
  setToken(token);
  wasTokenRefused = false;
  isSessionStale = true;
  failure = null;

  forgetData();
  redraw();
  app.refresh();
}

function forgetData() {
  clearSession();
  dismissNotice();
  openView();
}

function openView() {
  const topic = parameter("topic") ?? "";
  const group = parameter("group") ?? "";

  switch (currentRoute().view) {
    case "group":
      view = new GroupView(app, topic, group);
      break;
    case "topic":
      view = new TopicView(app, topic);
      break;
    default:
      view = new OverviewView(app);
  }

  viewId = routeId();
  loadedAt = null;
  document.title = `${visible(view.title)} · ringlog`;
  closeDialog();
}

/** Identifies what the route shows. Its other parameters only choose a tab or a page of that. */
function routeId() {
  return JSON.stringify([currentRoute().view, parameter("topic"), parameter("group")]);
}

function onRouteChange() {
  const token = takeToken();
  if (token !== undefined) {
    useToken(token);
    return;
  }

  dismissWarning();
  if (routeId() !== viewId) {
    openView();
    scrollTo(0, 0);

    // An answer about the previous view says nothing about this one.
    if (failure instanceof ApiError && !needsSignIn()) {
      failure = null;
    }
  }
  redraw();
  app.refresh();
}

function redraw() {
  const isStale = failure !== null && loadedAt !== null;

  render(header, [topBar(), h("div", { role: "alert" }, failureBanner())]);
  render(main, h("div", { key: viewId, class: isStale ? "view stale" : "view" }, content()));
}

function topBar() {
  const isLive = loadedAt !== null && failure === null;
  const access = can("read_data") ? "Read only" : "View only";

  return h(
    "div",
    { class: "bar" },
    h(
      "a",
      { class: "brand", href: overviewUrl() },
      h("img", { src: "icon.svg", alt: "" }),
      "ringlog",
    ),
    !needsSignIn() && h("a", { href: overviewUrl() }, "Overview"),
    h("span", { class: "spacer" }),
    can("view") && !can("change") && h("span", { class: "badge" }, access),
    isLive && h("span", { class: "live" }, "Live"),
    hasToken() && button("Sign out", () => useToken(""), { style: "quiet" }),
  );
}

/** Whether the answer says that the view cannot be shown, and not that the broker has a problem. */
function isViewRefused() {
  return failure instanceof ApiError && failure.status < 500;
}

function failureBanner() {
  if (failure === null || isViewRefused()) {
    return null;
  }

  let cause = h("strong", {}, "The connection is lost.");
  if (failure === OVERDUE) {
    cause = h("strong", {}, "The connection is lost or very slow.");
  } else if (failure instanceof ApiError) {
    cause = [h("strong", {}, "The broker cannot answer. "), prose(sentence(failure.message))];
  }

  const age = loadedAt && ` This is the state at ${loadedAt.toLocaleTimeString()}.`;

  return h("div", { class: "banner" }, icon("stalled"), h("p", {}, cause, age, " Trying again…"));
}

function content() {
  if (needsSignIn()) {
    return signInForm({ wasRefused: wasTokenRefused, onToken: useToken });
  }
  if (isViewRefused()) {
    return h("div", { key: "refusal", class: "card" }, refusal());
  }
  if (loadedAt === null) {
    return failure ? emptyState("No data yet", "It appears when the broker answers.") : loading();
  }
  return view.render();
}

function refusal() {
  const reason = prose(sentence(failure.message));

  if (failure.status !== 404) {
    return emptyState("This cannot be shown", reason);
  }
  return emptyState(
    "Not found",
    [reason, " It may have been deleted, or the program has not created it yet. "],
    h("a", { href: overviewUrl() }, "Go to the overview"),
  );
}

addEventListener("hashchange", onRouteChange);
onRouteChange();
