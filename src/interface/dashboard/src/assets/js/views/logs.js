// The logs tab of a service. It follows the output of all tasks.

import { roleHint } from "../actions.js";
import { follow, may } from "../api.js";
import { card, emptyState, filterField, matchesFilter, statusText } from "../components.js";
import { h } from "../dom.js";
import { formatClock, formatCount, plural } from "../format.js";
import { model } from "../model.js";
import { status, taskName } from "../status.js";
import { andRender, viewState } from "../view.js";

// Older lines are dropped, so that the tab can stay open.
const MAX_LINES = 2000;
// The list follows new lines while it is scrolled this close to its end.
const FOLLOW_MARGIN_PX = 24;
// Past lines arrive task by task, so lines are sorted for this long after connecting. Later ones are only appended.
const BACKLOG_MS = 5000;
// The start of its id distinguishes a task from the others of its slot.
const ID_CHARS = 6;

function openLog(service, signal) {
  // `paused` holds the lines that are shown during a pause, while `lines` keeps growing.
  const log = { lines: [], count: 0, paused: null, isOpen: false, error: "", isAtEnd: true };
  const add = ({ task, at, stderr, text }) => {
    const name = model.task.has(task) ? taskName(model.task.get(task)) : service.name;
    const source = `${name}.${task.slice(0, ID_CHARS)}`;
    const description = h(
      "div.log-line",
      { key: ++log.count, "data-stderr": stderr },
      h("time", formatClock(at)),
      h("b", source),
      h("span", stderr && h("i", "stderr "), text),
    );
    log.lines.push({ at, text: `${source} ${stderr ? "stderr " : ""}${text}`, description });
  };
  const errorLine = ({ task, reason }) => ({
    task,
    at: Date.now(),
    stderr: true,
    text: `(logs are incomplete: ${reason})`,
  });
  follow(`logs/${service.id}/follow`, {
    signal,
    // Each connection starts with the latest lines again.
    onOpen: () => Object.assign(log, { lines: [], isOpen: true, error: "", openedAt: Date.now() }),
    onEvent(name, items) {
      (name === "errors" ? items.map(errorLine) : items).forEach(add);
      if (Date.now() - log.openedAt < BACKLOG_MS) log.lines.sort((a, b) => a.at - b.at);
      log.lines.splice(0, log.lines.length - MAX_LINES);
    },
    onClose: (error) => Object.assign(log, { isOpen: false, error: error.message }),
  });
  return log;
}

function logStatus(log) {
  if (log.paused) return status("warn", `Paused, ${plural(log.count - log.paused.count, "new line")}`, "pause");
  if (log.isOpen) return status("good", "Following", "promote");
  return log.error ? status("bad", `Reconnecting: ${log.error}`) : status("quiet", "Connecting", "spinner");
}

export function logsTab(service) {
  if (!may("debug")) return roleHint("debug", "read logs");
  const log = viewState(`logs ${service.id}`, (signal) => openLog(service, signal));
  const lines = log.paused?.lines ?? log.lines;
  const shown = lines.filter((line) => matchesFilter(log, line.text));
  const togglePause = andRender(() => {
    log.paused = log.paused ? null : { lines: [...log.lines], count: log.count };
    log.isAtEnd ||= !log.paused;
  });
  const onscroll = ({ target }) =>
    (log.isAtEnd = target.scrollHeight - target.scrollTop - target.clientHeight < FOLLOW_MARGIN_PX);
  const afterPatch = (element) => {
    if (log.isAtEnd) element.scrollTop = element.scrollHeight;
  };
  const count = log.filter
    ? `${formatCount(shown.length)} of ${plural(lines.length, "line")}`
    : plural(lines.length, "line");
  return card(
    { part: "logs" },
    h(
      "div.toolbar",
      filterField("Filter lines", log),
      h(
        "button",
        { type: "button", "data-icon": log.paused ? "promote" : "pause", onclick: togglePause },
        log.paused ? "Resume" : "Pause",
      ),
      statusText(logStatus(log)),
      h("span.muted", (lines.length === MAX_LINES && !log.filter ? "Last " : "") + count),
    ),
    h(
      "div.log",
      { tabindex: 0, role: "region", "aria-label": `Logs of ${service.name}`, onscroll, afterPatch },
      shown.map((line) => line.description),
      !shown.length && emptyState({ text: lines.length ? "No line matches the filter." : "No log lines yet." }),
    ),
  );
}
