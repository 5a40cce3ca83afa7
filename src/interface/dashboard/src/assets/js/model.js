// The cluster state. The update stream sends a snapshot and then diffs, and `model` holds the result.

import { follow, loadViewer, replaceToken, token } from "./api.js";

const KINDS = ["node", "usage", "network", "volume", "service", "runs", "updates", "task"];
const MAX_EVENTS = 500;

/**
 * The `cluster` entry, the `events` (newest first), and a map by id for each of `KINDS`.
 * @type {Record<string, any>}
 */
export const model = { cluster: null, events: [], ...Object.fromEntries(KINDS.map((kind) => [kind, new Map()])) };

/** The update stream. Its `state` is "connecting", "live", "lost" or "denied". */
export const connection = { state: "connecting", error: "", lastDataAt: 0 };

/** The nodes and services that changed since the board was rendered. This matters with thousands of tasks. */
export const changed = { all: true, nodes: new Set(), services: new Set() };

// Indexes of the tasks. The node of an unassigned task is "".
const tasksByNode = new Map();
const tasksByService = new Map();

export const tasksOfNode = (id) => [...(tasksByNode.get(id)?.values() ?? [])];
export const tasksOfService = (id) => [...(tasksByService.get(id)?.values() ?? [])];

let following = new AbortController();

/** Follows the update stream with the current token, until the agent denies access. */
export function connect() {
  following.abort();
  following = new AbortController();
  const { signal } = following;

  connection.state = "connecting";
  follow("stream", {
    signal,
    onOpen() {
      Object.assign(connection, { state: "live", lastDataAt: Date.now() });
      model.events = [];
      loadViewer();
    },
    onData: () => (connection.lastDataAt = Date.now()),
    onEvent: (name, data) => (name === "events" ? addEvents(data) : applyEntries(data, name === "snapshot")),
    async onClose(error) {
      if (signal.aborted) return false;
      if (error.status !== 401) return Object.assign(connection, { state: "lost", error: error.message });

      // If there is no new token, the retry has none, because loopback reads need none.
      if (error.token) return replaceToken(error.token);
      if (token) return true;

      Object.assign(connection, { state: "denied", error: error.message });
      return false;
    },
  });
}

let eventCount = 0;
function addEvents(events) {
  for (const event of events) model.events.unshift({ ...event, sequence: ++eventCount });
  model.events.length = Math.min(model.events.length, MAX_EVENTS);
}

function applyEntries(entries, isSnapshot) {
  if (isSnapshot) {
    for (const map of [...KINDS.map((kind) => model[kind]), tasksByNode, tasksByService]) map.clear();
    changed.all = true;
  }
  for (const [key, value] of Object.entries(entries)) {
    const [kind, id] = key.split("/");
    if (key === "cluster") model.cluster = value;
    else if (KINDS.includes(kind)) applyEntry(kind, id, value);
  }
}

// The properties of a service that the board shows with its tasks.
const boardFingerprint = (service) =>
  service && [service.name, service.cpu, service.memory, service.rollout?.state, service.canary?.State].join();

function applyEntry(kind, id, value) {
  const before = model[kind].get(id);
  if (value === null) model[kind].delete(id);
  else model[kind].set(id, value);
  if (kind === "node" || kind === "usage") changed.nodes.add(id);
  if (kind === "node" && before?.name !== value?.name) changed.all = true;
  if (kind === "service" && boardFingerprint(before) !== boardFingerprint(value)) changed.services.add(id);
  if (kind !== "task") return;
  if (before) {
    removeFromIndex(tasksByNode, before.node ?? "", id);
    removeFromIndex(tasksByService, before.service, id);
    changed.nodes.add(before.node ?? "");
  }
  if (value) {
    addToIndex(tasksByNode, value.node ?? "", value);
    addToIndex(tasksByService, value.service, value);
    changed.nodes.add(value.node ?? "");
  }
}

function addToIndex(index, key, task) {
  if (!index.has(key)) index.set(key, new Map());
  index.get(key).set(task.id, task);
}

function removeFromIndex(index, key, id) {
  index.get(key).delete(id);
  if (!index.get(key).size) index.delete(key);
}
