// The view of one node, and the view of the voters.

import { actionForm, roleHint } from "../actions.js";
import { get, poll } from "../api.js";
import {
  badge,
  banner,
  card,
  href,
  inline,
  nodeLink,
  notFound,
  pageHeader,
  properties,
  statusText,
  table,
  tag,
} from "../components.js";
import { conditionBanners, conditionsOf } from "../conditions.js";
import { h } from "../dom.js";
import { formatTime, plural, shellQuote, sortedByName, sum } from "../format.js";
import { model } from "../model.js";
import { lastContact, nodeStatus, status } from "../status.js";
import { liveTasks, nodeLabels, nodeResources, nodeTags } from "./cluster.js";
import { eventsCard } from "./events.js";
import { tasksCard } from "./tasks.js";
import { usageCharts } from "./usage.js";

const PARENT = ["Cluster", href("")];
const PEERS_POLL_INTERVAL_MS = 2000;
const AVAILABILITIES = [
  ["active", "Activate", "Accept new tasks"],
  ["pause", "Pause", "Accept no new tasks"],
  ["drain", "Drain", "Move all tasks to other nodes"],
];

export function nodeView(name) {
  // The id has priority, because host names are not unique.
  const node = model.node.get(name) ?? [...model.node.values()].find((node) => node.name === name);
  if (!node) return notFound("Node", name, PARENT);
  const tasks = liveTasks(node.id);
  return [
    pageHeader({ title: node.name, parent: PARENT, badges: [badge(nodeStatus(node)), ...nodeTags(node)] }),
    lastContact(node) && banner(status(node.status === "down" ? "bad" : "warn", lastContact(node), "warning")),
    conditionBanners(conditionsOf("node", node.name)),
    usageCharts("nodes", node.id),
    h("div.columns", detailsCard(node, tasks), actionsCard(node)),
    tasksCard(tasks, { showsNode: false }),
    peersCard(node),
    eventsCard(
      "Events",
      ({ Actor }) => Actor.ID === node.id || Actor.Attributes["com.docker.swarm.node.id"] === node.id,
    ),
  ];
}

const detailsCard = (node, tasks) =>
  card(
    { part: "details", title: "Details" },
    properties([
      ["ID", node.id],
      ["Address", node.addr],
      ["Role", `${node.role}, ${node.voter ? "voter" : "not a voter"}`],
      ["Versions", node.agent && `agent ${node.agent}, engine ${node.engine || "unknown"}`],
      ...nodeResources(node, tasks).map(({ label, text, note }) => [label, note ? `${text} (${note})` : text]),
      ["Network", node.networkError ? `unavailable: ${node.networkError}` : "available"],
      ["Joined", node.joined && formatTime(node.joined)],
      ["Labels", inline(nodeLabels(node).map(tag))],
    ]),
  );

const actionsCard = (node) =>
  card(
    { part: "actions", title: "Availability", aside: tag(node.availability) },
    roleHint("admin", "make changes"),
    AVAILABILITIES.map(([availability, button, label]) =>
      actionForm({
        role: "admin",
        label,
        button,
        command: () => `peer node update --availability ${availability} ${shellQuote(node.name)}`,
        question: availability === "drain" && (() => drainQuestion(node)),
        body: () => ({ action: "availability", node: node.id, availability }),
      }),
    ),
  );

// What a drain does to the tasks that do not simply move, in the order of the question.
const DRAIN_EFFECTS = {
  stays: "stays",
  has_volume: "stays",
  has_standby: "stays",
  stops: "stops",
  restarts: "is down for a moment",
  finishes: "ends first",
};

async function drainQuestion(node) {
  const plan = await get(`drain-plan/${node.id}`);
  const lines = Object.entries(DRAIN_EFFECTS).flatMap(([effect, verb]) =>
    plan.filter(({ Effect }) => Effect === effect).map(({ Service, Reason }) => `${Service} ${verb}: ${Reason}`),
  );
  const moving = sum(plan, ({ Effect, Tasks }) => Effect === "moves" && Tasks);
  lines.push(`Tasks that move to other nodes: ${moving}`);
  if (plan.some(({ Volumes }) => Volumes.length)) {
    const command = `peer node update --availability drain --move-volumes --wait ${shellQuote(node.name)}`;
    lines.push("", `A service that stays cannot be updated. To move its volumes too, run: ${command}`);
  }
  return [`Drain ${node.name}?`, "", ...lines].join("\n");
}

const formatSeconds = (ms) => `${(ms / 1000).toFixed(1)} s`;
const lastSeenText = (peer) => (peer.lastSeen === null ? "never" : `${formatSeconds(peer.lastSeen)} ago`);
const roundTripText = (peer) => (peer.rtt === null ? "no connection" : `${peer.rtt.toFixed(2)} ms`);

function suspicionText(peer) {
  if (model.node.get(peer.node)?.status === "down") return "down";
  if (peer.suspicionTimeout !== null)
    return `suspect: down in ${formatSeconds(peer.suspicionTimeout)} unless it responds`;
  return peer.unresponsive ? "probed, no response yet" : "none";
}

function peersCard(node) {
  const { data, error } = poll(`network/${node.id}`, PEERS_POLL_INTERVAL_MS);
  const failure = error ?? data?.error;
  const local = data?.localView;
  const peers = (data?.peers ?? []).filter((peer) => model.node.has(peer.node));
  const columns = {
    Node: (peer) => nodeLink(peer.node),
    Status: (peer) => statusText(nodeStatus(model.node.get(peer.node))),
    "Last seen": lastSeenText,
    "Round trip": roundTripText,
    Suspicion: suspicionText,
  };
  const text = failure ? `Cannot get the peers of ${node.name}: ${failure}` : data ? "No peers." : "Loading";
  return card(
    { part: "network", title: "Network", aside: `Peers as reported by ${node.name}` },
    table({ label: "Peers", rows: peers, key: (peer) => peer.node, columns, empty: { text } }),
    local &&
      h(
        "p.card-footer",
        nodeLink(model.cluster.self),
        `, which serves this dashboard, last saw it ${lastSeenText(local)}; `,
        `round trip ${roundTripText(local)}; suspicion: ${suspicionText(local)}.`,
      ),
  );
}

function leaderBanner({ leader, leaderSince, leaderSinceIsExact, voters }) {
  if (!leader) {
    const text =
      "Containers keep running and are restarted on their nodes. Changes are refused until a majority of the voters is reachable.";
    return banner(status("warn", "There is no leader"), text);
  }
  const since = leaderSince ? ` since ${leaderSinceIsExact ? "" : "before "}${formatTime(leaderSince)}` : "";
  return banner(
    status("good", [nodeLink(leader.node), ` has been the leader${since}, term ${leader.term}`], "voters"),
    `The cluster has ${plural(voters.length, "voter")}. A majority of them elects the leader and acknowledges changes.`,
  );
}

export function votersView() {
  const nodes = sortedByName(model.node.values()).sort((a, b) => b.voter - a.voter);
  const columns = {
    Node: (node) => nodeLink(node.id),
    Status: (node) => statusText(nodeStatus(node)),
    Role: (node) => inline([node.voter && tag("voter"), node.leader && tag("leader")]),
    Address: (node) => node.addr,
  };
  return [
    pageHeader({ title: "Voters" }),
    leaderBanner(model.cluster),
    card(
      { part: "voters" },
      table({ label: "Nodes", rows: nodes, key: (node) => node.id, columns, empty: { text: "No nodes." } }),
    ),
    eventsCard("Leader and voter changes", (event) => event.Type === "lease"),
  ];
}
