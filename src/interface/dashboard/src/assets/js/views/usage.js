// Charts of the CPU and memory usage of a node or a service over the last hour, and the current usage of a stack.

import { poll } from "../api.js";
import { chartCard } from "../chart.js";
import { card, hostLink, meter, serviceLink, table } from "../components.js";
import { h } from "../dom.js";
import { formatBytes, formatCores } from "../format.js";
import { unreachableFooter } from "./crashes.js";

const POLL_INTERVAL_MS = 10000;
const [MIB, GIB] = [2 ** 20, 2 ** 30];

/** `kind` is "nodes" or "services". */
export function usageCharts(kind, id) {
  const { data, error } = poll(`usage/${kind}/${id}`, POLL_INTERVAL_MS);
  const common = {
    aside: data?.simulated ? "Last hour, simulated" : "Last hour",
    times: data?.at ?? [],
    minSpanMs: 5 * 60000,
    placeholder: error ? `Cannot load the usage: ${error}.` : data ? "No measurements yet." : "Loading",
  };
  const series = (values = [], capacity) =>
    [
      { label: "Used", values, color: "stable", filled: true },
      capacity && { label: "Capacity", values: values.map(() => capacity), color: "reference", dashed: true },
    ].filter(Boolean);
  const missing = (data?.missing ?? []).map(({ name, reason }, index) => [index > 0 && ", ", hostLink(name), ` (${reason})`]);
  return [
    h(
      "div.columns",
      chartCard({
        ...common,
        part: "cpu",
        title: "CPU cores",
        series: series(data?.cpu, data?.cpuTotal),
        format: formatCores,
        minTop: 10,
      }),
      chartCard({
        ...common,
        part: "memory",
        title: "Memory",
        series: series(data?.memory, data?.memoryTotal),
        format: formatBytes,
        minTop: 4 * MIB,
        unit: (top) => (top >= GIB ? GIB : MIB),
      }),
    ),
    missing.length > 0 &&
      h("p.note", { "data-icon": "warning" }, h("span", "The charts lack the measurements of ", missing, ".")),
  ];
}

function againstLimit(used, limit, format, unit = "") {
  if (used === null) return "–";
  if (limit === null) return `${format(used)}${unit}, no limit`;
  const bar = meter(used / limit, used > 0.9 * limit ? "warn" : "busy");
  return h("span.replicas", bar, `${format(used)} of ${format(limit)}${unit}`);
}

/** A card with the figures of `peer stack stats`. */
export function stackUsageCard(name) {
  const { data, error } = poll(`usage/stacks/${encodeURIComponent(name)}`, POLL_INTERVAL_MS);
  const columns = {
    Service: (row) => serviceLink(row.Name),
    Tasks: (row) => row.Tasks,
    CPU: (row) => againstLimit(row.Millicores, row.MillicoreLimit, formatCores, " cores"),
    Memory: (row) => againstLimit(row.Memory, row.MemoryLimit, formatBytes),
  };
  const empty = { text: error ? `Cannot load the usage: ${error}.` : data ? "No services." : "Loading" };
  return card(
    { part: "usage", title: "Usage", aside: "Sum of the running tasks" },
    table({ label: "Usage", rows: error ? [] : (data?.Services ?? []), key: (row) => row.Name, columns, empty }),
    unreachableFooter(data?.Unreachable ?? []),
  );
}
