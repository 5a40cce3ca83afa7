// The labels, icons and colours for the states of tasks, nodes, services and rollouts, which the agent computes.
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

/** Returns the parts of `text`, with `showTask` of each task in place of its id. */
export const withTasks = (text, showTask) =>
  text.split(/\b([0-9a-z]{25})\b/).map((part) => (model.task.has(part) ? showTask(model.task.get(part)) : part));

export const nodeName = (id) => model.node.get(id)?.name ?? id ?? "";

const TASK_LOOKS = {
  unknown: ["quiet", "question"],
  failed: ["bad"],
  rejected: ["bad"],
  complete: ["quiet"],
  shutdown: ["quiet"],
  starting: ["busy"],
  draining: ["warn", "drain"],
  running: ["good"],
};

export function taskStatus({ state }) {
  const [tone, icon] = TASK_LOOKS[state] ?? ["busy", "clock"];
  return status(tone, state, icon);
}

/** Returns the remarks that qualify a task's status. */
export const taskRemarks = (task) =>
  [
    task.state === "unknown" && `last reported as ${task.phase}`,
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

const SERVICE_STATUSES = {
  healthy: status("good", "Healthy"),
  degraded: status("warn", "Degraded"),
  unavailable: status("bad", "Unavailable"),
  stopped: status("quiet", "No replicas"),
  updating: ROLLOUT_STATUSES.updating,
  update_paused: ROLLOUT_STATUSES.paused,
  rolling_back: ROLLOUT_STATUSES.rollback_started,
  rollback_paused: ROLLOUT_STATUSES.rollback_paused,
  running: status("busy", "Running"),
  scheduled: status("quiet", "Scheduled", "clock"),
  suspended: status("quiet", "Suspended", "pause"),
  completed: status("good", "Completed"),
  failed: status("bad", "Failed"),
};

export function serviceStatus(service) {
  if (service.state === "updating" && isCanaryActive(service.canary)) return rolloutStatus(service);
  return SERVICE_STATUSES[service.state] ?? status("quiet", service.state);
}

/**
 * Returns the `status` and the `started` time of the latest update, or null if there was none. Scaling ends the record
 * of a rollout, but not that of its revision.
 */
export function lastUpdate(service) {
  if (service.rollout) return { status: rolloutStatus(service), started: service.rollout.started };

  const last = model.updates.get(service.id)?.last;
  if (!last) return null;
  if (last.reverted) return { status: ROLLOUT_STATUSES.rollback_completed, started: last.created };
  return { status: last.failed ? status("bad", "Update failed") : ROLLOUT_STATUSES.completed, started: last.created };
}

/**
 * Describes the progress of a service's latest update. For a paused update, it includes the last task error.
 * `showTask` renders each task that the text names.
 */
export function rolloutText(service, showTask = taskName) {
  const { message, failed } = service.rollout;
  const parts = [message && withTasks(capitalize(message), showTask)];
  if (hasOpenRollout(service) && !isCanaryActive(service.canary)) {
    parts.push(`${updatedSlots(service)} of ${service.desired} slots done, ${plural(failed, "failure")}`);
  }
  if (isPaused(service)) {
    const failures = tasksOfService(service.id).filter((task) => task.error);
    parts.push(failures.sort((a, b) => b.since - a.since)[0]?.error);
  }
  return parts.filter(Boolean).map((part, index) => [index > 0 && " · ", part]);
}
