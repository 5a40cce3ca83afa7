// The table of tasks that the views of a service, a run and a node share.

import { card, inline, nodeLink, prose, statusText, table, tag, taskLink } from "../components.js";
import { formatTime, shortImage } from "../format.js";
import { model } from "../model.js";
import { hasEnded, taskRemarks, taskStatus } from "../status.js";

/** Formats a map from network ids to addresses. */
export const addressesText = (addresses) =>
  Object.entries(addresses ?? {})
    .filter(([id]) => model.network.has(id))
    .map(([id, address]) => `${address} (${model.network.get(id).name})`)
    .join(", ");

/** Orders the tasks of one service by slot, and the newest task of each slot first. */
export const bySlot = (a, b) =>
  a.slot - b.slot || hasEnded(a) - hasEnded(b) || b.since - a.since || (a.id < b.id ? -1 : 1);

export const reasonText = (task) =>
  [...taskRemarks(task), task.staleReason || task.error || task.note].filter(Boolean).join(", ");

export function tasksCard(tasks, { showsNode }) {
  const columns = {
    Task: (task) => inline([taskLink(task), task.canary && tag("canary")]),
    State: (task) => statusText(taskStatus(task)),
    Desired: (task) => task.desired,
    Image: (task) => shortImage(task.image),
    ...(showsNode && { Node: (task) => nodeLink(task.node) }),
    Since: (task) => formatTime(task.since),
    Addresses: (task) => !hasEnded(task) && addressesText(task.addresses),
    ...(tasks.some(reasonText) && { Reason: (task) => prose(reasonText(task)) }),
  };
  return card(
    { part: "tasks", title: "Tasks" },
    table({ label: "Tasks", rows: tasks, key: (task) => task.id, columns, empty: { text: "No tasks." } }),
  );
}
