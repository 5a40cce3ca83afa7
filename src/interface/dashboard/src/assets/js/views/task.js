// The view of one task, and the view of one run of a job.

import { badge, card, href, nodeLink, notFound, pageHeader, properties, runLink, serviceLink } from "../components.js";
import { formatDuration, formatTime } from "../format.js";
import { model } from "../model.js";
import { hasEnded, taskName, taskStatus } from "../status.js";
import { logsCard } from "./logs.js";
import { formatRunTime, reasonText as runReason, stateText } from "./runs.js";
import { addressesText, bySlot, reasonText as taskReason, tasksCard } from "./tasks.js";

const PARENT = ["Services", href("services")];

/** @typedef {{ job: string, number: number, cause: string, state: string, scheduled: number }} RunCause */
/** @typedef {RunCause & { started?: number, finished?: number, message?: string, furtherInstants: number }} Run */

/** @param {{ name: string } | undefined} service */
const parentOf = (service) => (service ? [service.name, href("service", service.name)] : PARENT);

/**
 * @param {string} title
 * @param {string[]} parent
 * @param {unknown} state
 */
const header = (title, parent, state) => pageHeader({ title, parent, badges: [state], description: null, actions: null });

/** @param {unknown[][]} pairs */
const detailsCard = (pairs) => card({ part: "about", title: "Details", aside: null }, properties(pairs));

/** @param {string} id */
export function taskView(id) {
  const task = model.task.get(id);
  if (!task) return notFound("Task", id, PARENT);

  const service = model.service.get(task.service);
  return [
    header(taskName(task), parentOf(service), badge(taskStatus(task))),
    detailsCard([
      ["ID", task.id],
      ["Service", service && serviceLink(service.name)],
      ["Run", task.run && runLink(task.job, task.run)],
      ["Node", nodeLink(task.node)],
      ["Image", task.image],
      ["Desired state", task.desired],
      ["Since", formatTime(task.since)],
      ["Addresses", !hasEnded(task) && addressesText(task.addresses)],
      ["Reason", taskReason(task)],
    ]),
    task.node && logsCard(`tasks/${task.id}`, taskName(task)),
  ];
}

/**
 * Returns the run, the service that it belongs to, and the schedule of that service.
 * @param {string} job
 * @param {number} number
 */
function findRun(job, number) {
  for (const [id, { recent, schedule }] of model.runs) {
    /** @type {Run | undefined} */
    const run = recent.find((/** @type {Run} */ run) => run.job === job && run.number === number);
    if (run) return { run, schedule, service: model.service.get(id) };
  }
  return null;
}

/**
 * @param {string} job
 * @param {string} number
 */
export function runView(job, number) {
  const title = `${job} #${number}`;
  const found = findRun(job, Number(number));
  if (!found) return notFound("Run", title, PARENT);

  const { run, schedule, service } = found;
  const tasks = [...model.task.values()].filter((task) => task.job === job && task.run === run.number).sort(bySlot);
  // The page of each task has its own log.
  const logged = tasks.find((task) => task.node);
  return [
    header(title, parentOf(service), stateText(run.state)),
    detailsCard([
      ["Cause", run.cause],
      ["Due", formatRunTime(run.scheduled, schedule)],
      ["Duration", run.started && run.finished && formatDuration(run.finished - run.started)],
      ["Reason", runReason({ message: run.message, furtherInstants: run.furtherInstants })],
    ]),
    tasksCard(tasks, { showsNode: true }),
    logged && logsCard(`tasks/${logged.id}`, taskName(logged)),
  ];
}
