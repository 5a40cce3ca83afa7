// The status of tasks, nodes, services and rollouts, derived from the model.
//
// A status has a `label`, an `icon` and a `tone`: "good", "busy", "warn", "bad" or "quiet". The tone selects the
// colour. The label and the icon convey the same without colour.

import { capitalize, formatTime, plural } from "./format.js";
import { model, tasksOfService } from "./model.js";

const TONE_ICONS = { good: "check", busy: "spinner", warn: "warning", bad: "cross", quiet: "stopped" };

export const status = (tone, label, icon = TONE_ICONS[tone]) => ({ tone, label, icon });

// ---- Tasks

export const hasEnded = (task) => ["complete", "shutdown", "failed", "rejected"].includes(task.phase);

/** Returns true if the task should run or has not ended. A failed task counts until it is replaced. */
export const isLive = (task) => task.desired === "ready" || task.desired === "running" || !hasEnded(task);

export const taskName = (task) =>
  (model.service.get(task.service)?.name ?? task.job ?? "removed") + (task.slot === null ? "" : "." + task.slot);

export const nodeName = (id) => model.node.get(id)?.name ?? id ?? "";

export function taskStatus(task) {
  if (isUnreachable(task)) return status("quiet", "unknown", "question");
  if (task.phase === "failed" || task.phase === "rejected") return status("bad", task.phase);
  if (hasEnded(task)) return status("quiet", task.phase);
  if (task.phase === "starting") return status("busy", task.phase);
  if (task.phase !== "running") return status("busy", task.phase, "clock");
  const isStopping = task.desired === "shutdown" || task.desired === "remove";
  return isStopping ? status("warn", "draining", "drain") : status("good", "running");
}

// The last reported state of a task on an unreachable node may be out of date.
const isUnreachable = (task) => !hasEnded(task) && ["down", "away"].includes(model.node.get(task.node)?.status);

/** Returns the remarks that qualify a task's status. */
export const taskRemarks = (task) =>
  [
    isUnreachable(task) && `last reported as ${task.phase}`,
    task.attempt && `attempt ${task.attempt + 1}`,
    task.provisional && "provisional",
  ].filter(Boolean);

// ---- Nodes

const NODE_TONES = { ready: "good", suspect: "warn", away: "warn", down: "bad" };

export const nodeStatus = (node) => status(NODE_TONES[node.status] ?? "quiet", node.status);

/** Describes the last contact with a node, unless it is ready. */
export function lastContact(node) {
  const lastSeen = node.lastSeen ? `last seen ${formatTime(node.lastSeen)}` : "not seen since this agent started";
  return node.status !== "ready" && capitalize((node.status === "suspect" ? "not responding, " : "") + lastSeen);
}

// ---- Services and rollouts

export const hasOpenRollout = (service) => Boolean(service.rollout) && !service.rollout.state.endsWith("completed");
export const isPaused = (service) => Boolean(service.rollout?.state.endsWith("paused"));
export const isCanaryActive = (canary) => ["starting", "running", "waiting", "held"].includes(canary?.State);

/** Returns the number of slots that run the service's current revision. */
export const updatedSlots = (service) =>
  tasksOfService(service.id).filter((task) => task.desired === "running" && task.current && task.phase === "running")
    .length;

const ROLLOUT_STATUSES = {
  updating: status("busy", "Updating"),
  paused: status("bad", "Update paused", "pause"),
  completed: status("good", "Updated"),
  rollback_started: status("warn", "Rolling back", "undo"),
  rollback_paused: status("bad", "Rollback paused", "pause"),
  rollback_completed: status("warn", "Rolled back", "undo"),
};

/** Returns the status of the latest update, or null if there was none. */
export function rolloutStatus({ rollout, canary }) {
  if (canary?.State === "waiting") return status("warn", "Awaiting promotion", "pause");
  if (canary?.State === "held") return status("warn", "Awaiting traffic or promotion", "pause");
  if (isCanaryActive(canary)) return status("busy", `Canary at ${canary.Percent}%`);
  return rollout ? (ROLLOUT_STATUSES[rollout.state] ?? status("quiet", rollout.state)) : null;
}

export function serviceStatus(service) {
  if (isCanaryActive(service.canary) || hasOpenRollout(service)) return rolloutStatus(service);
  if (service.mode.endsWith("job")) return service.running ? status("busy", "Running") : status("quiet", "Idle");
  if (!service.desired) return status("quiet", "No replicas");
  if (service.running >= service.desired) return status("good", "Healthy");
  return service.running ? status("warn", "Degraded") : status("bad", "Unavailable");
}

/** Describes the progress of a service's latest update. For a paused update, it includes the last task error. */
export function rolloutText(service) {
  const { message, failed } = service.rollout;
  const withName = (id) => (model.task.has(id) ? taskName(model.task.get(id)) : id);
  const parts = [capitalize((message ?? "").replace(/\b[0-9a-z]{25}\b/g, withName))];
  if (hasOpenRollout(service) && !isCanaryActive(service.canary)) {
    parts.push(`${updatedSlots(service)} of ${service.desired} slots done, ${plural(failed, "failure")}`);
  }
  if (isPaused(service)) {
    const failures = tasksOfService(service.id).filter((task) => task.error);
    parts.push(failures.sort((a, b) => b.since - a.since)[0]?.error);
  }
  return parts.filter(Boolean).join(" · ");
}
