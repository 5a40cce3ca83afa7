// The list of stacks, and the view of one stack. A stack is the services and networks that have its label.

import {
  badge,
  card,
  emptyState,
  figures,
  href,
  notFound,
  pageHeader,
  serviceLink,
  stackLink,
  statusText,
} from "../components.js";
import { h } from "../dom.js";
import { compareNames, formatCount, plural, sortedByName, sum } from "../format.js";
import { model } from "../model.js";
import { serviceStatus, status } from "../status.js";
import { tasksFigure } from "./cluster.js";
import { networksTable } from "./networks.js";
import { servicesTable } from "./service.js";
import { volumesTable } from "./volumes.js";

const PARENT = ["Stacks", href("stacks")];
// The stack's own view lists all services.
const MAX_SERVICES = 8;

function findStack(name) {
  const services = sortedByName([...model.service.values()].filter((service) => service.stack === name));
  const isUsed = (network) =>
    network.stack === name || services.some((service) => service.networks.includes(network.id));
  // The model has only the volumes that are bound to a node.
  const volume = (name) =>
    model.volume.get(name) ?? { name, services: services.filter((s) => s.volumes.includes(name)).map((s) => s.name) };
  return {
    name,
    services,
    networks: sortedByName([...model.network.values()].filter(isUsed)),
    volumes: sortedByName([...new Set(services.flatMap((service) => service.volumes))].map(volume)),
  };
}

function stackStatus({ services }) {
  const tones = services.map((service) => serviceStatus(service).tone);
  if (tones.includes("bad") || tones.includes("warn")) return status("warn", "Needs attention");
  if (tones.includes("busy")) return status("busy", "In progress");
  return tones.includes("good") ? status("good", "Healthy") : status("quiet", "Idle");
}

export function stacksView() {
  const names = new Set([...model.service.values(), ...model.network.values()].map((object) => object.stack));
  const stacks = [...names].filter(Boolean).sort(compareNames).map(findStack);
  const empty = {
    icon: "stack",
    title: "No stacks yet",
    text: "Deploy a Compose file from any node:",
    command: "peer stack deploy -c compose.yml shop",
  };
  return [
    pageHeader({ title: "Stacks" }),
    stacks.length ? h("div.stacks", stacks.map(stackCard)) : card({ part: "empty" }, emptyState(empty)),
  ];
}

function stackCard(stack) {
  const { name, services, networks, volumes } = stack;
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
    { part: `stack ${name}`, title: stackLink(name), aside: badge(stackStatus(stack)) },
    h("ul.stack-services", services.slice(0, MAX_SERVICES).map(item)),
    h("p.card-footer", counts.join(" · ")),
  );
}

export function stackView(name) {
  const stack = findStack(name);
  const { services, networks, volumes } = stack;
  if (!services.length && !networks.length) return notFound("Stack", name, PARENT);
  const ports = sum(services, (service) => service.ports.length);
  return [
    pageHeader({ title: name, parent: PARENT, badges: [badge(stackStatus(stack))] }),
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
    card({ part: "services", title: "Services" }, servicesTable(services, { empty: { text: "No services." } })),
    card({ part: "networks", title: "Networks" }, networksTable(networks, { showsStack: false })),
    card({ part: "volumes", title: "Volumes" }, volumesTable(volumes, { text: "No volumes." })),
  ];
}
