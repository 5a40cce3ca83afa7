// The list of stacks, and the view of one stack. A stack is the services and networks that have its label.
// The agent reports its state and its releases.

import { poll } from "../api.js";
import {
  badge,
  banner,
  card,
  emptyState,
  figures,
  href,
  inline,
  loading,
  notFound,
  pageHeader,
  properties,
  serviceLink,
  stackLink,
  statusText,
  tabLinks,
} from "../components.js";
import { conditionBanners, conditionsOf } from "../conditions.js";
import { h } from "../dom.js";
import { capitalize, formatCount, formatTimestamp, plural, sortedByName, sum } from "../format.js";
import { model } from "../model.js";
import { serviceStatus, status } from "../status.js";
import { tasksFigure } from "./cluster.js";
import { logsCard } from "./logs.js";
import { networksTable } from "./networks.js";
import { releasesCard, releaseText } from "./releases.js";
import { servicesTable } from "./service.js";
import { stackUsageCard } from "./usage.js";
import { volumesTable } from "./volumes.js";

const PARENT = ["Stacks", href("stacks")];
// The stack's own view lists all services.
const MAX_SERVICES = 8;
const POLL_INTERVAL_MS = 2000;

const OVERVIEW_TAB = { path: [], label: "Overview" };
const LOGS_TAB = { path: ["logs"], label: "Logs" };

const STATE_TONES = { deploying: "busy", running: "good", degraded: "warn" };

function findMembers(name) {
  const services = sortedByName([...model.service.values()].filter((service) => service.stack === name));
  const isUsed = (network) =>
    network.stack === name || services.some((service) => service.networks.includes(network.id));
  // The model has only the volumes that are bound to a node.
  const volume = (name) =>
    model.volume.get(name) ?? { name, services: services.filter((s) => s.volumes.includes(name)).map((s) => s.name) };
  return {
    services,
    networks: sortedByName([...model.network.values()].filter(isUsed)),
    volumes: sortedByName([...new Set(services.flatMap((service) => service.volumes))].map(volume)),
  };
}

const stateBadge = (stack) => stack && badge(status(STATE_TONES[stack.State] ?? "quiet", capitalize(stack.State)));

const loadFailure = (error) => error && banner(status("bad", "Cannot load the stacks", "warning"), capitalize(error));

// An address with a wildcard names no site that a browser could open.
const urlLink = (url) => (/^https?:\/\/[^*]+$/.test(url) ? h("a", { href: url }, url) : h("span", url));

function detailsOf(stack) {
  const pairs = [
    ["Last release", releaseText(stack.LastRelease)],
    ["Expires", formatTimestamp(stack.Expires)],
    ["URLs", inline(stack.URLs.map(urlLink))],
  ];
  return pairs.some(([, value]) => value) && properties(pairs);
}

export function stacksView() {
  const { data: stacks, error } = poll("/stacks", POLL_INTERVAL_MS);
  const empty = {
    icon: "stack",
    title: "No stacks yet",
    text: "Deploy a Compose file from any node:",
    command: "peer stack deploy -c compose.yml shop",
  };
  return [
    pageHeader({ title: "Stacks" }),
    loadFailure(error),
    !stacks && !error && loading(),
    stacks?.length > 0 && h("div.stacks", stacks.map(stackCard)),
    stacks?.length === 0 && card({ part: "empty" }, emptyState(empty)),
  ];
}

function stackCard(stack) {
  const name = stack.Name;
  const { services, networks, volumes } = findMembers(name);
  const item = (service) =>
    h(
      "li",
      { key: service.id },
      serviceLink(service.name),
      statusText(serviceStatus(service)),
      h("span.muted", `${service.running}/${service.desired}`),
    );
  const counts = [
    plural(services.length, "service"),
    plural(networks.length, "network"),
    plural(volumes.length, "volume"),
  ];
  return card(
    { part: `stack ${name}`, title: stackLink(name), aside: stateBadge(stack) },
    detailsOf(stack),
    h("ul.stack-services", services.slice(0, MAX_SERVICES).map(item)),
    h("p.card-footer", counts.join(" · ")),
  );
}

export function stackView(name, tabName) {
  const { data, error } = poll(`/stacks/${encodeURIComponent(name)}`, POLL_INTERVAL_MS);
  if (!data) return [pageHeader({ title: name, parent: PARENT }), loadFailure(error) || loading()];

  const { stack } = data;
  const members = findMembers(name);
  if (!stack && !members.networks.length) return notFound("Stack", name, PARENT);

  const tab = tabName === "logs" ? LOGS_TAB : OVERVIEW_TAB;
  return [
    pageHeader({ title: name, parent: PARENT, badges: [stateBadge(stack)] }),
    tabLinks("Stack", ["stack", name], [OVERVIEW_TAB, LOGS_TAB], tab),
    loadFailure(error),
    tab === LOGS_TAB ? logsCard(`stacks/${encodeURIComponent(name)}`, name) : overviewTab(name, data, members),
  ];
}

function overviewTab(name, { stack, releases }, { services, networks, volumes }) {
  const details = stack && detailsOf(stack);
  const ports = sum(services, (service) => service.ports.length);
  return [
    conditionBanners([...conditionsOf("stack", name), ...services.flatMap(({ name }) => conditionsOf("service", name))]),
    figures([
      tasksFigure(services),
      { label: "Services", value: formatCount(services.length), detail: plural(ports, "published port") },
      {
        label: "Networks",
        value: formatCount(networks.length),
        detail: `${networks.filter((n) => n.stack !== name).length} external`,
      },
      {
        label: "Volumes",
        value: formatCount(volumes.length),
        detail: `${volumes.filter((v) => v.node).length} bound to a node`,
      },
    ]),
    details && card({ part: "about", title: "Details" }, details),
    card({ part: "services", title: "Services" }, servicesTable(services, { empty: { text: "No services." } })),
    stackUsageCard(name),
    releasesCard(releases),
    card({ part: "networks", title: "Networks" }, networksTable(networks, { showsStack: false })),
    card({ part: "volumes", title: "Volumes" }, volumesTable(volumes, { text: "No volumes." })),
  ];
}
