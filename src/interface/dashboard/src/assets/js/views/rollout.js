// The rollout tab of a service: the steps, the traffic and the verdict of a canary release, or the progress of a
// plain rolling update. The measurements of a release remain after it has ended.

import { actionButton, roleHint } from "../actions.js";
import { poll } from "../api.js";
import { chartCard } from "../chart.js";
import { banner, card, emptyState, meter, nodeLink, statusText, taskLink } from "../components.js";
import { h } from "../dom.js";
import {
  capitalize,
  formatCount,
  formatDuration,
  formatLatency,
  formatPercent,
  formatTime,
  plural,
  shortImage,
} from "../format.js";
import { model, tasksOfService } from "../model.js";
import {
  hasEnded,
  hasOpenRollout,
  isCanaryActive,
  isLive,
  isPaused,
  lastUpdate,
  nodeName,
  rolloutStatus,
  rolloutText,
  status,
  taskStatus,
  updatedSlots,
} from "../status.js";
import { pausedActions } from "./service-actions.js";
import { bySlot } from "./tasks.js";

const POLL_INTERVAL_MS = 1000;
// The overview tab lists all tasks.
const MAX_TASKS = 24;
// An automatic rollback starts when the release ends. An update that starts later than this is another one.
const SAME_UPDATE_MS = 1000;

const VERDICTS = {
  inconclusive: status("busy", "Collecting traffic", "events"),
  acceptable: status("good", "The canary is healthy"),
  more_errors: status("bad", "The canary returns more errors"),
  slower: status("bad", "The canary is slower"),
  more_failed_connections: status("bad", "The canary fails more connections"),
};

const isWorse = (canary) => VERDICTS[canary.Verdict]?.tone === "bad";

/** Returns the buttons that control a paused update or a release in progress. */
export function rolloutActions(service) {
  const { id, name, canary } = service;
  if (!isCanaryActive(canary)) return isPaused(service) && pausedActions(service);
  const release = { service: id, change: canary.Change };
  return [
    actionButton({
      label: "Abort",
      icon: "undo",
      variant: "danger",
      command: `peer service abort ${name}`,
      body: { action: "abort", ...release },
    }),
    canary.Step + 1 < canary.Steps.length &&
      actionButton({
        label: "Promote fully",
        icon: "skip",
        command: `peer service promote --full ${name}`,
        question: `Skip the remaining steps and their analysis, and replace all tasks of ${name}?`,
        body: { action: "promote", ...release, full: true },
      }),
    actionButton({
      label: "Promote",
      icon: "promote",
      variant: "primary",
      command: `peer service promote ${name}`,
      body: { action: "promote", ...release, step: canary.Step },
    }),
  ];
}

export function rolloutTab(service) {
  const { canary } = service;
  const update = lastUpdate(service);
  if (!canary) return update ? rollingUpdate(service) : noRollout(service);
  const hasLaterUpdate = canary.State === "superseded" || update?.started > Date.parse(canary.Since) + SAME_UPDATE_MS;
  const isLatest = isCanaryActive(canary) || !update || !hasLaterUpdate;
  return [
    !isLatest && [rollingUpdate(service), h("h2.section-title", "Earlier canary release")],
    canaryRelease(service, isLatest),
  ];
}

const noRollout = ({ name }) =>
  card(
    { part: "no-rollout" },
    emptyState({
      icon: "promote",
      title: "No update yet",
      text: "A canary release sends a share of the traffic to the new revision, and rolls it back if it is worse:",
      command: `peer service update --canary 10,50 --image IMAGE ${name}`,
    }),
  );

// ---- Rolling updates

function rollingUpdate(service) {
  const tasks = tasksOfService(service.id).filter(isLive).sort(bySlot);
  const [current, previous] = [true, false].map((isCurrent) => tasks.filter((task) => task.current === isCurrent));
  const progress =
    hasOpenRollout(service) && meter(updatedSlots(service) / service.desired, rolloutStatus(service).tone);
  const update = lastUpdate(service);
  const started = h("span.banner-aside", `Started ${formatTime(update.started)}`, progress);
  const { number, image } = model.updates.get(service.id)?.last ?? {};
  const text = service.rollout ? rolloutText(service, taskLink) : `Revision ${number}, with ${shortImage(image)}`;
  return [
    banner(update.status, text, { "data-part": "update" }, started),
    h(
      "div.columns",
      previous.length > 0 &&
        card(
          { part: "previous", title: "Previous revision", aside: shortImage(previous[0].image) },
          taskChips(previous),
        ),
      card({ part: "current", title: "Current revision", aside: shortImage(service.image) }, taskChips(current)),
    ),
  ];
}

function taskChips(tasks) {
  const chip = (task) => {
    const state = taskStatus(task);
    const remark = state.label === "running" ? nodeLink(task.node) : state.label;
    return h(
      "li",
      { key: task.id, title: task.error ?? `${state.label} on ${nodeName(task.node)}` },
      statusText({ ...state, label: h("b", taskLink(task)) }),
      h("span.muted", remark),
      state.label === "running" && h("span.visually-hidden", "running"),
    );
  };
  const rest = tasks.length - MAX_TASKS;
  if (!tasks.length) return h("p.chips.muted", "No tasks are running.");
  return h("ul.chips", tasks.slice(0, MAX_TASKS).map(chip), rest > 0 && h("li.muted", `and ${formatCount(rest)} more`));
}

// ---- Canary releases

function canaryRelease(service, isLatest) {
  const { canary } = service;
  // The update stream has the state. The samples change too often for it, so they are polled.
  const { data, error } = poll(`canary/${service.id}`, POLL_INTERVAL_MS);
  const report = data?.Change === canary.Change ? data : null;
  const placeholder = error ? `Cannot load the traffic: ${error}.` : !report ? "Loading" : null;
  return [
    isCanaryActive(canary) && roleHint("deploy", "promote or abort the release"),
    verdictBanner(service, isLatest, report),
    card({ part: "steps" }, steps(service, isLatest, report), isLatest && trafficSplit(service)),
    charts(canary, report, placeholder),
    revisions(service, isLatest, report),
    h("p.muted", "The verdict and these figures cover at most one step. The charts cover the whole release."),
  ];
}

function verdictStatus(canary, report) {
  const verdict = VERDICTS[canary.Verdict] ?? VERDICTS.inconclusive;
  switch (canary.State) {
    case "promoted":
      if (canary.Verdict === "not_analyzed") return status("warn", "Promoted, but not analyzed");
      return status("good", "Promoted");
    case "rolled_back":
      return status(
        "bad",
        "Rolled back automatically" + (isWorse(canary) ? `: ${verdict.label.toLowerCase()}` : ""),
        "undo",
      );
    case "aborted":
      return status("warn", "Aborted by an operator", "undo");
    case "superseded":
      return status("quiet", "Superseded by another update", "skip");
    default:
      if (canary.State === "starting" && !canary.Canary.Total) return status("busy", "Starting the canary");
      if (canary.State !== "starting" && !canary.Percent)
        return status("busy", "The canary receives no traffic yet", "pause");
      return report?.Thresholds === null ? status("busy", "Automatic analysis is off", "events") : verdict;
  }
}

function verdictBanner(service, isLatest, report) {
  const { canary } = service;
  // If a failed task caused the rollback or paused the update, the rollout has the reason.
  const hasOtherReason =
    isLatest && service.rollout && (isPaused(service) || (canary.State === "rolled_back" && !isWorse(canary)));
  const text = hasOtherReason ? rolloutText(service, taskLink) : capitalize(canary.Summary);
  const aside = isCanaryActive(canary)
    ? `Step ${canary.Step + 1} of ${canary.Steps.length}`
    : `Ended ${formatTime(Date.parse(canary.Since))}`;
  return banner(verdictStatus(canary, report), text, { "data-part": "verdict" }, h("span.banner-aside", aside));
}

function steps(service, isLatest, report) {
  const { canary } = service;
  const item = (title, { label, share, ...state }, isCurrent) =>
    h(
      "li",
      { "aria-current": isCurrent && "step" },
      meter(share, state.tone),
      h("b", title),
      statusText({ ...state, label }),
    );
  const isActive = isCanaryActive(canary);
  return h(
    "ol.steps",
    { "aria-label": "Steps" },
    canary.Steps.map((step, index) =>
      item(`${step.Percent}% of traffic`, stepProgress(canary, index, report), isActive && index === canary.Step),
    ),
    item(
      "Rolling update",
      finalProgress(service, isLatest),
      !isActive && canary.State === "promoted" && isLatest && hasOpenRollout(service),
    ),
  );
}

const progress = (share, ...statusArguments) => ({ share, ...status(...statusArguments) });

function endedStep({ Steps, AnalyzedPercents }, index) {
  const wasAnalyzed = AnalyzedPercents.includes(Steps[index].Percent);
  return wasAnalyzed ? progress(1, "good", "Passed") : progress(1, "warn", "Not analyzed", "skip");
}

function stepProgress(canary, index, report) {
  const durationMs = canary.Steps[index].Duration && canary.Steps[index].Duration / 1e6;
  if (index < canary.Step || canary.State === "promoted") return endedStep(canary, index);
  if (index > canary.Step) {
    if (!isCanaryActive(canary)) return progress(0, "quiet", "Not reached");
    return progress(0, "quiet", durationMs ? formatDuration(durationMs) : "Until promoted", "clock");
  }
  if (canary.State === "starting") return progress(0, "busy", "Starting tasks");
  if (canary.State === "rolled_back") return progress(1, "bad", "Failed");
  if (canary.State === "aborted") return progress(1, "warn", "Aborted", "undo");
  if (canary.State === "superseded") return progress(0, "quiet", "Superseded", "skip");
  if (canary.State === "held") return progress(1, "warn", "Awaiting traffic", "pause");
  if (canary.State === "waiting" || !durationMs) return progress(1, "warn", "Awaiting promotion", "pause");
  const elapsedMs = Math.max(0, (report?.Now ?? Date.now()) - Date.parse(canary.Since));
  return progress(
    elapsedMs / durationMs,
    "busy",
    elapsedMs < durationMs ? `${formatDuration(durationMs - elapsedMs)} left` : "Analyzing",
  );
}

function finalProgress(service, isLatest) {
  const { canary, rollout, desired } = service;
  if (isCanaryActive(canary)) return progress(0, "quiet", plural(desired, "replica"), "clock");
  if (canary.State !== "promoted") return progress(0, "quiet", "Not reached");
  if (!isLatest) return progress(0, "quiet", "Ended");
  if (!rollout || rollout.state === "completed") return progress(1, "good", "Completed");
  const share = updatedSlots(service) / desired;
  if (rollout.state !== "updating") return { share, ...rolloutStatus(service) };
  return progress(share, "busy", `${updatedSlots(service)} of ${desired} updated`);
}

// After a promotion the traffic has no weights, so it follows the number of running tasks.
function canaryPercent(service) {
  if (isCanaryActive(service.canary)) return service.canary.Percent;
  if (service.canary.State !== "promoted") return 0;
  const running = tasksOfService(service.id).filter((task) => task.desired === "running" && task.phase === "running");
  return Math.round((100 * running.filter((task) => isNew(service, task)).length) / running.length) || 0;
}

function trafficSplit(service) {
  const percent = canaryPercent(service);
  return h(
    "div.split",
    { "data-part": "split" },
    h("span.series", { "data-series": "stable" }, "Stable", h("b", `${100 - percent}%`)),
    h("span.split-bar", { style: { "--share": percent / 100 } }),
    h("span.series", { "data-series": "canary" }, "Canary", h("b", `${percent}%`)),
  );
}

const errorPercent = ({ Total, Failed }) => (Total ? (100 * Failed) / Total : null);

function charts(canary, report, placeholder) {
  const samples = report?.Samples ?? [];
  const limits = report?.Thresholds;
  const common = {
    times: samples.map((sample) => sample.At),
    minSpanMs: isCanaryActive(canary) ? 20000 : 2000,
    placeholder: placeholder ?? (isCanaryActive(canary) ? "No traffic yet." : "No traffic was measured."),
  };
  const both = (value, filled) => [
    { label: "Stable", color: "stable", dashed: true, values: samples.map((sample) => value(sample.Stable)) },
    { label: "Canary", color: "canary", filled, values: samples.map((sample) => value(sample.Canary)) },
  ];
  const share = ({ Stable, Canary }) =>
    Stable.Total + Canary.Total ? (100 * Canary.Total) / (Stable.Total + Canary.Total) : null;
  const shares = [
    {
      label: "Target",
      color: "reference",
      dashed: true,
      stepped: true,
      values: samples.map((sample) => sample.Percent),
    },
    { label: "Canary", color: "canary", filled: true, values: samples.map(share) },
  ];
  const hasOnlyConnections = canary.Canary.Total > 0 && canary.Canary.MedianMs === null;
  return h(
    "div.columns",
    chartCard({
      ...common,
      part: "share",
      title: "Traffic share",
      series: shares,
      format: formatPercent,
      minTop: Math.min(100, 1.5 * canary.Steps[canary.Step]?.Percent || 10),
    }),
    chartCard({
      ...common,
      part: "errors",
      title: "Error rate",
      aside: limits && `Limit: stable + ${formatPercent(100 * limits.MaxErrorIncrease)}`,
      series: both(errorPercent, true),
      format: formatPercent,
      minTop: 4,
    }),
    chartCard({
      ...common,
      ...(hasOnlyConnections && { placeholder: "Latency is measured only on HTTP ports." }),
      part: "latency",
      title: "Median latency",
      aside: limits && `Limit: stable × ${limits.MaxLatencyRatio}`,
      series: both((traffic) => traffic.MedianMs),
      format: formatLatency,
      minTop: 2,
    }),
  );
}

// Returns true if a task runs the revision that the release introduced.
function isNew({ canary, rollout }, task) {
  if (canary.State !== "promoted") return task.canary;
  return rollout?.state.startsWith("rollback") ? !task.current : task.current;
}

function revisions(service, isLatest, report) {
  const { canary } = service;
  const tasks = tasksOfService(service.id)
    .filter((task) => task.desired === "running" || !hasEnded(task))
    .sort(bySlot);
  const revision = (part, traffic, about, tasks) => {
    const isCanary = part === "canary";
    const figure = (label, value, format, isBad) =>
      h(
        "div",
        h("dt", label),
        h("dd", { "data-tone": isCanary && isBad && "bad" }, value === null ? "–" : format(value)),
      );
    const isSlower = canary.Verdict === "slower";
    return card(
      {
        part,
        title: h("span.series", { "data-series": part }, capitalize(part)),
        aside:
          about && h("span", { title: about.Image }, `Revision ${about.Number} · `, h("b", shortImage(about.Image))),
      },
      h(
        "dl.measurements",
        figure(traffic.Total && traffic.MedianMs === null ? "Connections" : "Requests", traffic.Total, formatCount),
        figure("Errors", errorPercent(traffic), formatPercent, isWorse(canary) && !isSlower),
        figure("Median", traffic.MedianMs, formatLatency, isSlower),
        figure("p95", traffic.P95Ms, formatLatency, isSlower),
      ),
      isLatest && taskChips(tasks),
    );
  };
  return h(
    "div.columns",
    revision(
      "stable",
      canary.Stable,
      report?.StableRevision,
      tasks.filter((task) => !isNew(service, task)),
    ),
    revision(
      "canary",
      canary.Canary,
      report?.CanaryRevision,
      tasks.filter((task) => isNew(service, task)),
    ),
  );
}
