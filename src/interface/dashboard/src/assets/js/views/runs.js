// The schedule, the pre-start hook and the recent runs of a service.

import { card, inline, prose, runLink, statusText, table, tag } from "../components.js";
import { formatDuration, formatTime, formatZonedTime, plural } from "../format.js";
import { model } from "../model.js";
import { status } from "../status.js";

const RUN_STATUSES = {
  pending: status("busy", "pending", "clock"),
  running: status("busy", "running"),
  succeeded: status("good", "succeeded"),
  failed: status("bad", "failed"),
  timed_out: status("bad", "timed out"),
  unknown: status("bad", "outcome unknown", "question"),
  skipped: status("warn", "skipped"),
  missed: status("warn", "missed"),
};

export const stateText = (state) => statusText(RUN_STATUSES[state] ?? status("quiet", state));

/** Formats a time in the zone of `schedule`, if there is one. */
export const formatRunTime = (ms, schedule) => (schedule ? formatZonedTime(ms, schedule.timezone) : formatTime(ms));

/** Returns the [name, value] pairs that describe a service's schedule and hook. */
export function runProperties(service) {
  const { schedule, next, lastSuccess, preStart } = model.runs.get(service.id) ?? {};

  return [
    ["Schedule", schedule && inline([tag(schedule.expression), schedule.timezone])],
    ["Next run", schedule?.suspended ? "suspended" : next && formatRunTime(next, schedule)],
    ["Last success", lastSuccess && formatRunTime(lastSuccess, schedule)],
    ["Pre-start hook", preStart && inline([stateText(preStart.state), prose(preStart.message)])],
  ];
}

export function reasonText({ message, furtherInstants }) {
  const further = furtherInstants > 0 && `also ${plural(furtherInstants, "later instant")}`;
  return [message, further].filter(Boolean).join("; ");
}

/** A card with the latest runs, if the service has a schedule, a hook or a command. */
export function runsCard(service) {
  const { recent: runs, schedule } = model.runs.get(service.id) ?? {};
  if (!runs) return null;

  const name = (run) => `${run.job} #${run.number}`;
  const columns = {
    Run: (run) => runLink(run.job, run.number),
    State: (run) => stateText(run.state),
    Cause: (run) => run.cause,
    Due: (run) => formatRunTime(run.scheduled, schedule),
    Duration: (run) => run.started && run.finished && formatDuration(run.finished - run.started),
    ...(runs.some(reasonText) && { Reason: (run) => prose(reasonText(run)) }),
  };

  return card(
    { part: "runs", title: "Recent runs" },
    table({ label: "Recent runs", rows: runs, key: name, columns, empty: { text: "No runs yet." } }),
  );
}
