// The list of services, and the view of one service with its tabs.

import {
  badge,
  banner,
  card,
  filterField,
  href,
  inline,
  matchesFilter,
  meter,
  notFound,
  pageHeader,
  properties,
  prose,
  serviceLink,
  stackLink,
  statusText,
  tabLinks,
  table,
  tag,
  taskLink,
} from "../components.js";
import { conditionBanners, conditionsOf } from "../conditions.js";
import { h } from "../dom.js";
import { formatTime, shortImage, sortedByName } from "../format.js";
import { model, tasksOfService } from "../model.js";
import {
  hasOpenRollout,
  isCanaryActive,
  isPaused,
  lastUpdate,
  rolloutStatus,
  rolloutText,
  serviceStatus,
  updatedSlots,
} from "../status.js";
import { viewState } from "../view.js";
import { NO_SERVICES } from "./cluster.js";
import { crashesCard } from "./crashes.js";
import { eventsCard } from "./events.js";
import { historyTab } from "./history.js";
import { logsCard } from "./logs.js";
import { rolloutActions, rolloutTab } from "./rollout.js";
import { runProperties, runsCard } from "./runs.js";
import { actionsCard } from "./service-actions.js";
import { addressesText, bySlot, tasksCard } from "./tasks.js";
import { usageCharts } from "./usage.js";

const PARENT = ["Services", href("services")];
const TABS = [
  { path: [], label: "Overview", content: overviewTab },
  { path: ["rollout"], label: "Rollout", content: rolloutTab },
  { path: ["logs"], label: "Logs", content: ({ id, name }) => logsCard(`services/${id}`, name) },
  { path: ["history"], label: "History", content: historyTab },
];

export function servicesView() {
  const state = viewState("filter");
  const services = sortedByName(model.service.values()).filter((s) => matchesFilter(state, `${s.name} ${s.image}`));
  const empty = model.service.size ? { icon: "search", text: "No service matches the filter." } : NO_SERVICES;
  return [
    pageHeader({ title: "Services", actions: filterField("Filter services", state) }),
    card({ part: "services" }, servicesTable(services, { empty, showsStack: services.some((s) => s.stack) })),
  ];
}

export function servicesTable(services, { empty, showsStack }) {
  const update = (service) =>
    lastUpdate(service) && h("a", { href: href("service", service.name, "rollout") }, updateSummary(service));
  const columns = {
    Name: (service) => serviceLink(service.name),
    Status: (service) => badge(serviceStatus(service)),
    Replicas: (service) => service.state !== "completed" && replicas(service.running, service.desired),
    Mode: (service) => service.mode,
    Image: (service) => shortImage(service.image),
    Ports: portTags,
    ...(showsStack && { Stack: (service) => stackLink(service.stack) }),
    "Last update": update,
  };
  return table({ label: "Services", rows: services, key: (service) => service.id, columns, empty });
}

// The column "Status" already has the state of an open rollout, so this shows its progress.
function updateSummary(service) {
  if (isPaused(service)) return prose(rolloutText(service), "bad");
  if (isCanaryActive(service.canary)) return `Step ${service.canary.Step + 1} of ${service.canary.Steps.length}`;
  if (hasOpenRollout(service)) return `${updatedSlots(service)} of ${service.desired} slots done`;
  return statusText(lastUpdate(service).status);
}

const replicas = (running, desired) =>
  h("span.replicas", meter(running / desired, running < desired ? "warn" : "good"), `${running}/${desired}`);

function portTags(service) {
  const text = (port) => {
    const remarks = [port.mode === "host" && "host", port.preview && "preview", port.private && "private"];
    const end = port.last ? `-${port.last}` : "";
    const numbers = `${port.published}${end} → ${port.target}${end}/${port.http ? "http" : port.protocol}`;
    return [numbers, ...remarks.filter(Boolean)].join(", ");
  };
  return inline(service.ports.map(text).map(tag));
}

export function serviceView(name, tabName) {
  const service = [...model.service.values()].find((service) => service.name === name);
  if (!service) return notFound("Service", name, PARENT);
  const current = TABS.find((tab) => tab.path[0] === tabName) ?? TABS[0];
  return [
    pageHeader({
      title: name,
      parent: PARENT,
      badges: [badge(serviceStatus(service))],
      actions: rolloutActions(service),
    }),
    tabLinks("Service", ["service", name], TABS, current),
    current.content(service),
  ];
}

function overviewTab(service) {
  const isRelevant = ({ Actor }) =>
    Actor.ID === service.id || Actor.Attributes["com.docker.swarm.service.id"] === service.id;
  const rolloutLink = h("a", { href: href("service", service.name, "rollout") }, "View rollout");
  return [
    hasOpenRollout(service) &&
      banner(rolloutStatus(service), rolloutText(service, taskLink), { "data-part": "update" }, rolloutLink),
    conditionBanners(conditionsOf("service", service.name).filter(({ Kind }) => Kind !== "rollout-paused")),
    h("div.columns", aboutCard(service), actionsCard(service)),
    runsCard(service),
    crashesCard(service),
    usageCharts("services", service.id),
    tasksCard(tasksOfService(service.id).sort(bySlot), { showsNode: true }),
    eventsCard("Events", isRelevant),
  ];
}

const aboutCard = (service) =>
  card(
    { part: "about", title: "Details" },
    properties([
      ["Image", service.image],
      ["Tasks", `${service.running} running, ${service.desired} desired, ${service.mode}`],
      ...runProperties(service),
      ["Stack", stackLink(service.stack)],
      ["Ports", portTags(service)],
      ["Virtual IPs", addressesText(service.virtualIps)],
      ["Releases", service.canaryPolicy && "start as a canary"],
      ["Volumes", service.volumes?.join(", ")],
      [
        service.rollout?.state.startsWith("rollback") ? "Rollbacks" : "Updates",
        `${service.order}, ${service.parallelism || "all"} at a time`,
      ],
      ["Last update", updateText(lastUpdate(service))],
    ]),
  );

const updateText = (update) => update && inline([statusText(update.status), formatTime(update.started)]);
