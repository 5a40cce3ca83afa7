// The dashboard's entry point: routing, and the parts of the page that all views share.
//
// A view is a function that describes its content (see dom.js) from the cluster state (see model.js). It runs again
// after each change.

import { hideToast } from "./actions.js";
import { loadToken, token, viewer, wasLoginRejected } from "./api.js";
import { banner, card, emptyState, loading, nodeLink, pageHeader } from "./components.js";
import { conditionBanners } from "./conditions.js";
import { h, patch } from "./dom.js";
import { capitalize, formatTime } from "./format.js";
import { connect, connection, model } from "./model.js";
import { status } from "./status.js";
import { closeView, scheduleRender, setRenderer } from "./view.js";
import { clusterView } from "./views/cluster.js";
import { eventsView } from "./views/events.js";
import { networksView } from "./views/networks.js";
import { nodeView, votersView } from "./views/node.js";
import { routesView } from "./views/routes.js";
import { serviceView, servicesView } from "./views/service.js";
import { stackView, stacksView } from "./views/stacks.js";
import { runView, taskView } from "./views/task.js";
import { volumesView } from "./views/volumes.js";

// The view for the first segment of the URL's fragment, and the navigation link that it belongs to.
const ROUTES = new Map([
  ["", [clusterView, "cluster"]],
  ["node", [nodeView, "cluster"]],
  ["services", [servicesView, "services"]],
  ["service", [serviceView, "services"]],
  ["task", [taskView, "services"]],
  ["run", [runView, "services"]],
  ["stacks", [stacksView, "stacks"]],
  ["stack", [stackView, "stacks"]],
  ["routes", [routesView, "routes"]],
  ["networks", [networksView, "networks"]],
  ["volumes", [volumesView, "volumes"]],
  ["voters", [votersView, "voters"]],
  ["events", [eventsView, "events"]],
]);
const CONNECTION_LABELS = { connecting: "Connecting", live: "Live", lost: "Disconnected", denied: "No access" };
// Quorum is briefly reported as lost during a change of leader, so the warning is delayed.
const QUORUM_WARNING_DELAY_MS = 1500;

const byId = (id) => document.getElementById(id);

function routeSegments() {
  try {
    return location.hash.split("/").slice(1).map(decodeURIComponent);
  } catch {
    return [];
  }
}

let openRoute = null;
function render() {
  const [name = "", ...parameters] = routeSegments();
  const [view, section] = ROUTES.get(name) ?? ROUTES.get("");
  // The requests of a view depend on the token, so a new token also opens the view again.
  const route = `${location.hash} ${token}`;
  if (route !== openRoute) {
    openRoute = route;
    closeView();
    byId("view").replaceChildren();
    scrollTo(0, 0);
    for (const link of document.querySelectorAll(".sidebar nav a")) {
      link.ariaCurrent = link.dataset.view === section ? "page" : null;
    }
  }
  renderConnection();
  patch(byId("notices"), [loginNotice(), notices()]);
  patch(byId("view"), model.cluster && connection.state !== "denied" ? view(...parameters) : placeholderView());
  const title = `${document.querySelector("h1").textContent} · peer`;
  if (document.title !== title) document.title = title;
}

function renderConnection() {
  document.body.dataset.link = byId("link").dataset.state = connection.state;
  patch(byId("link"), CONNECTION_LABELS[connection.state]);
  patch(byId("summary"), model.cluster && [nodeLink(model.cluster.self), describeViewer()]);
}

function describeViewer() {
  if (!token) return " · read-only";
  // The node's own token has no person behind it.
  if (!viewer.role || viewer.name === "dashboard") return false;
  const stacks = viewer.stacks.length ? `: ${viewer.stacks.join(", ")}` : "";
  return h("div", `${viewer.name} (${viewer.role}${stacks})`);
}

function placeholderView() {
  if (connection.state !== "denied") return [h("h1.visually-hidden", "Dashboard"), loading()];
  const explanation = {
    icon: "lock",
    title: "Token required",
    text: capitalize(connection.error),
    command: "peer dashboard",
  };
  return [pageHeader({ title: "Dashboard" }), card({ part: "denied" }, emptyState(explanation))];
}

const loginNotice = () =>
  wasLoginRejected &&
  banner(
    status("warn", "The agent has rejected this login", "lock"),
    "Its token is wrong or has ended. To log in, open the link that `peer dashboard` prints.",
    { "data-part": "login" },
  );

function notices() {
  if (connection.state === "lost") {
    const age = connection.lastDataAt
      ? `Showing data as of ${formatTime(connection.lastDataAt)}`
      : capitalize(connection.error);
    return banner(status("bad", "The agent is not responding", "warning"), `${age}; reconnecting.`);
  }
  return lacksQuorum() && conditionBanners(model.cluster.conditions.filter(({ Kind }) => Kind === "quorum-lost"));
}

let quorumLostAt = 0;
function lacksQuorum() {
  if (!model.cluster || model.cluster.quorum) {
    quorumLostAt = 0;
    return false;
  }
  if (!quorumLostAt) {
    quorumLostAt = Date.now();
    setTimeout(scheduleRender, QUORUM_WARNING_DELAY_MS + 100);
  }
  return Date.now() - quorumLostAt > QUORUM_WARNING_DELAY_MS;
}

// A new token may grant access, or be wrong.
function followToken() {
  const previous = token;
  loadToken();
  if (token !== previous || connection.state === "denied") connect();
  scheduleRender();
}

addEventListener("storage", followToken);
addEventListener("hashchange", () => {
  hideToast();
  followToken();
  byId("main").focus({ preventScroll: true });
});

// Following the link would replace the fragment, which holds the route.
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  byId("main").focus();
});

setRenderer(render);
loadToken();
connect();
scheduleRender();
