// The cluster view: key figures, the updates in progress, and a board with the tasks of each node.

import {
  badge,
  card,
  emptyState,
  figures,
  href,
  inline,
  meter,
  nodeLink,
  pageHeader,
  statusText,
  tag,
  taskLink,
} from "../components.js";
import { conditionBanners } from "../conditions.js";
import { h } from "../dom.js";
import {
  compareNames,
  formatBytes,
  formatCores,
  formatCount,
  plural,
  shortImage,
  sortedByName,
  sum,
} from "../format.js";
import { changed, model, tasksOfNode, tasksOfService } from "../model.js";
import {
  hasOpenRollout,
  isCanaryActive,
  isLive,
  isPaused,
  lastContact,
  nodeStatus,
  rolloutStatus,
  rolloutText,
  taskName,
  taskRemarks,
  taskStatus,
  updatedSlots,
} from "../status.js";
import { viewState } from "../view.js";

// Above this number of nodes, the board is more compact.
const MANY_NODES = 40;

// A lost quorum is shown above every view.
export function clusterView() {
  const services = sortedByName(model.service.values());
  return [
    pageHeader({ title: "Cluster" }),
    conditionBanners(model.cluster.conditions.filter(({ Kind }) => Kind !== "quorum-lost")),
    clusterFigures(services),
    !services.length && card({ part: "empty" }, emptyState(NO_SERVICES)),
    openRollouts(services.filter(isInProgress)),
    board(),
  ];
}

export const NO_SERVICES = {
  icon: "service",
  title: "No services yet",
  text: "Create one from any node:",
  command: "peer service create --name web --replicas 3 --publish 8080:80 nginx",
};

const countOf = (count, total, remark) => [formatCount(count), h("small", ` of ${formatCount(total)}`, remark)];

/** The key figure for the tasks of `services`. The extra tasks of an update must not hide missing ones. */
export function tasksFigure(all) {
  const services = all.filter((service) => service.state !== "completed");
  const running = sum(services, (service) => Math.min(service.running, service.desired));
  const desired = sum(services, (service) => service.desired);
  const extra = sum(services, (service) => service.running) - running;
  return {
    label: "Tasks running",
    value: countOf(running, desired, extra > 0 && `, ${formatCount(extra)} extra`),
    detail: meter(running / desired, running < desired ? "warn" : "good"),
  };
}

function clusterFigures(services) {
  const ready = [...model.node.values()].filter((node) => node.status === "ready").length;
  const { leader, voters } = model.cluster;
  const updating = services.filter(isInProgress).length;
  return figures([
    {
      label: "Nodes ready",
      value: countOf(ready, model.node.size),
      detail: meter(ready / model.node.size, ready < model.node.size ? "warn" : "good"),
    },
    tasksFigure(services),
    {
      label: "Services",
      value: formatCount(services.length),
      detail: `${updating ? plural(updating, "update") : "No update"} in progress`,
    },
    { label: "Leader", value: (leader && nodeLink(leader.node)) || "None", detail: plural(voters.length, "voter") },
  ]);
}

// A paused update is a condition, so it has a banner instead.
const isInProgress = (service) => hasOpenRollout(service) && !isPaused(service);

function openRollouts(services) {
  const item = (service) =>
    h(
      "li",
      { key: service.id },
      h("a", { href: href("service", service.name, "rollout") }, service.name),
      badge(rolloutStatus(service)),
      h("span.muted", rolloutText(service, taskLink)),
      !isCanaryActive(service.canary) && meter(updatedSlots(service) / service.desired, rolloutStatus(service).tone),
    );
  return (
    services.length > 0 &&
    card({ part: "rollouts" }, h("ul.rollouts", { "aria-label": "Updates in progress" }, services.map(item)))
  );
}

// Describes only the nodes that changed. `patch` skips the others, because their descriptions are the same objects.
function board() {
  const cache = viewState("board", () => ({ nodes: null, columns: new Map() }));
  if (changed.all || !cache.nodes) {
    cache.nodes = sortedByName(model.node.values()).map((node) => node.id);
    cache.columns.clear();
  }
  for (const service of changed.services)
    for (const task of tasksOfService(service)) changed.nodes.add(task.node ?? "");
  for (const id of changed.nodes) cache.columns.delete(id);
  changed.all = false;
  changed.nodes.clear();
  changed.services.clear();
  const column = (id) => {
    if (!cache.columns.has(id)) cache.columns.set(id, id ? nodeColumn(model.node.get(id)) : unassignedColumn());
    return cache.columns.get(id);
  };
  return h(
    "section.nodes",
    { "aria-label": "Nodes", "data-many": cache.nodes.length > MANY_NODES },
    ["", ...cache.nodes].map(column),
  );
}

const serviceOf = (task) => model.service.get(task.service);

/** Returns the live tasks of a node, sorted by name. */
export const liveTasks = (nodeId) =>
  tasksOfNode(nodeId)
    .filter(isLive)
    .sort((a, b) => compareNames(taskName(a), taskName(b)) || (a.id < b.id ? -1 : 1));

function unassignedColumn() {
  const tasks = liveTasks("");
  const head = h("div.head", h("h2", "Unassigned"), h("p.muted", `${plural(tasks.length, "task")} without a node`));
  return tasks.length > 0 && h("article.node", { key: "unassigned", "data-status": "none" }, head, taskList(tasks));
}

/** Returns tags for a node's roles and availability. */
export const nodeTags = (node) =>
  [
    node.leader && "leader",
    node.role === "worker" && "worker",
    node.id === model.cluster.self && "this node",
    node.availability !== "active" && node.availability,
  ]
    .filter(Boolean)
    .map(tag);

export const nodeLabels = (node) => Object.entries(node.labels).map(([key, value]) => `${key}=${value}`);

function nodeColumn(node) {
  const tasks = liveTasks(node.id);
  const facts = [node.engine && `Engine ${node.engine}`, ...nodeLabels(node)].filter(Boolean).join(" · ");
  return h(
    "article.node",
    { key: node.id, "data-status": node.status, "data-availability": node.availability },
    h(
      "div.head",
      h("div.node-title", h("h2", nodeLink(node.id)), inline(nodeTags(node)), statusText(nodeStatus(node))),
      h("p.muted", { title: facts }, facts),
      lastContact(node) && h("p.reason", lastContact(node)),
      nodeResources(node, tasks).map(gauge),
    ),
    tasks.length ? taskList(tasks) : h("p.no-tasks", "No tasks"),
  );
}

/** Returns the CPU and the memory of a node, each as { label, text, note, share, reservedShare }. */
export function nodeResources(node, tasks) {
  const usage = model.usage.get(node.id) ?? {};
  const reserved = (resource) => sum(tasks, (task) => serviceOf(task)?.[resource]);
  // The capacity and the reservations are in nanocores, and the usage is in millicores.
  return [
    resource("CPU", usage.cpu, reserved("cpu") / 1e6, node.cpus / 1e6, formatCores, " cores"),
    resource("Memory", usage.memory, reserved("memory"), node.memory, formatBytes, ""),
  ];
}

function resource(label, usage, reserved, capacity, format, unit) {
  const [used, total] = usage ?? [0, capacity];
  // The usage covers the whole machine, which can be larger than the engine's capacity.
  const isPartOfMachine = capacity > 0 && Math.abs(total - capacity) > capacity / 10;
  const notes = [
    reserved > 0 && `${format(reserved)} reserved`,
    isPartOfMachine && `engine has ${format(capacity)}${unit}`,
  ];
  return {
    label,
    text: total ? `${usage ? format(used) + " of " : ""}${format(total)}${unit}` : "unknown",
    note: notes.filter(Boolean).join(", "),
    share: used / total,
    reservedShare: reserved / total,
  };
}

// The bar shows the usage, and a mark on it shows the reservations.
const resourceMeter = ({ share, reservedShare }) =>
  h(
    "span.reserved",
    { style: { "--reserved": Math.min(1, reservedShare || 0).toFixed(3) } },
    meter(share, share > 0.9 ? "warn" : "busy"),
  );

const gauge = (resource) =>
  h(
    "div.gauge",
    h("span.muted", resource.label),
    h("span", resource.text),
    resourceMeter(resource),
    resource.note && h("small", resource.note),
  );

const taskList = (tasks) => h("ul.tasks", tasks.map(cachedTaskItem));

// The usage of a node changes more often than its tasks. A diff replaces objects, so the same objects give the same
// description.
const taskItems = new WeakMap();
function cachedTaskItem(task) {
  const [service, node] = [serviceOf(task), model.node.get(task.node)];
  const cached = taskItems.get(task);
  if (cached && cached.service === service && cached.node === node) return cached.item;
  taskItems.set(task, { service, node, item: taskItem(task) });
  return taskItems.get(task).item;
}

// The tasks of a service share a colour, which shows how they are spread over the nodes.
const hueOf = (name) => [...name].reduce((hue, letter) => (hue * 31 + letter.charCodeAt(0) * 47) % 360, 7);

function taskItem(task) {
  const service = serviceOf(task);
  const status = taskStatus(task);
  const isUpdating = service && hasOpenRollout(service);
  const age = task.canary ? "canary" : isUpdating && !isCanaryActive(service.canary) && (task.current ? "new" : "old");
  const reason = task.staleReason || task.error || (task.phase === "pending" && task.note);
  const remarks = taskRemarks(task).join(", ");
  return h(
    "li.task",
    { key: task.id, "data-task": task.id, "data-state": status.label, "data-age": age },
    h(
      "b",
      { title: `${taskName(task)}: ${shortImage(task.image)}`, style: { "--hue": hueOf(service?.name ?? "") } },
      taskLink(task),
    ),
    statusText(status),
    h("span.image", h("span", { title: task.image }, shortImage(task.image)), age && tag(age)),
    remarks && h("span.remarks", remarks),
    reason && h("span.reason", reason),
  );
}
