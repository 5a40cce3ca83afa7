// The networks, and the problems of the cluster network.

import {
  banner,
  card,
  inline,
  meter,
  nodeLink,
  pageHeader,
  prose,
  serviceLink,
  stackLink,
  table,
  tag,
} from "../components.js";
import { conditionBanners } from "../conditions.js";
import { h } from "../dom.js";
import { compareNames, formatCount, sortedByName } from "../format.js";
import { model } from "../model.js";
import { hasEnded, status } from "../status.js";

const NETWORK_KINDS = [
  "network-failed",
  "peers-unreachable",
  "subnet-missing",
  "subnet-overlap",
  "addresses-held",
];

export function networksView() {
  const description = `Container traffic between nodes is ${model.cluster.encrypted ? "" : "not "}encrypted.`;
  return [
    pageHeader({ title: "Networks", description }),
    conditionBanners(model.cluster.conditions.filter(({ Kind }) => NETWORK_KINDS.includes(Kind))),
    unsupportedNodes().map((text) => banner(status("bad", "Network problem", "warning"), text)),
    card({ part: "networks" }, networksTable(sortedByName(model.network.values()), { showsStack: true })),
  ];
}

// Describes the nodes that started without the cluster network.
function unsupportedNodes() {
  const names = (nodes) => nodes.map((node, index) => [index > 0 && ", ", nodeLink(node.id)]);
  const nodes = sortedByName(model.node.values());
  const reasons = [...new Set(nodes.map((node) => node.networkError).filter(Boolean))];
  const affected = (reason) => names(nodes.filter((node) => node.networkError === reason));
  return reasons.map((reason) => ["The cluster network is unavailable on ", affected(reason), `: ${reason}.`]);
}

// Returns the names of the services on each network. A task can still use one that its service has left.
function servicesByNetwork() {
  const users = new Map([...model.network.keys()].map((id) => [id, new Set()]));
  const add = (service, networkIds) => {
    if (service) for (const id of networkIds) users.get(id)?.add(service.name);
  };
  for (const service of model.service.values()) add(service, [...service.networks, ...Object.keys(service.virtualIps)]);
  for (const task of model.task.values())
    if (!hasEnded(task)) add(model.service.get(task.service), Object.keys(task.addresses));
  return users;
}

export function networksTable(networks, { showsStack }) {
  const users = servicesByNetwork();
  const addresses = ({ subnet, used, capacity }) =>
    subnet && h("span.replicas", meter(used / capacity, "busy"), `${formatCount(used)} of ${formatCount(capacity)}`);
  const columns = {
    Name: (network) => h("b", network.name),
    Subnet: (network) =>
      network.subnet ?? prose(network.subnetError ?? "not allocated yet", network.subnetError && "bad"),
    "Addresses in use": addresses,
    Options: (network) => inline(["internal", "attachable"].filter((option) => network[option]).map(tag)),
    ...(showsStack && { Stack: (network) => stackLink(network.stack) }),
    Services: (network) => inline([...users.get(network.id)].sort(compareNames).map(serviceLink)),
  };
  return table({
    label: "Networks",
    rows: networks,
    key: (network) => network.id,
    columns,
    empty: { text: "No networks." },
  });
}
