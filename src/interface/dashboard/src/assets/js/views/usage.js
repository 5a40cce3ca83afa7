// Charts of the CPU and memory usage of a node or a service over the last hour.

import { poll } from "../api.js";
import { chartCard } from "../chart.js";
import { h } from "../dom.js";
import { formatBytes, formatCores } from "../format.js";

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
  const missing = (data?.missing ?? []).map(({ name, reason }) => `${name} (${reason})`).join(", ");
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
    missing && h("p.note", { "data-icon": "warning" }, `The charts lack the measurements of ${missing}.`),
  ];
}
