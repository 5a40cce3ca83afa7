// The logs of a stack, a service or a task. The nodes search them, so a search covers more than the lines on the page.

import { roleHint } from "../actions.js";
import { follow, may } from "../api.js";
import { card, emptyState, filterField, href, statusText } from "../components.js";
import { h } from "../dom.js";
import { formatTime, plural } from "../format.js";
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
const COLOUR_CODES = /\x1b\[[\d;]*m/g;
// A search starts when its text has not changed for this long.
const SEARCH_DELAY_MS = 300;

function openLog(path, search, signal, delayMs) {
  // `paused` holds the lines that are shown during a pause, while `lines` keeps growing.
  const log = { search, lines: [], gaps: new Set(), count: 0, paused: null, isOpen: false, error: "", isAtEnd: true };
  const add = ({ task, at, stderr, text }) => {
    const name = model.task.has(task) ? taskName(model.task.get(task)) : "task";
    const source = `${name}.${task.slice(0, ID_CHARS)}`;
    const description = h(
      "div.log-line",
      { key: ++log.count, "data-stderr": stderr },
      h("time", formatTime(at)),
      h("a", { href: href("task", task), tabindex: -1 }, source),
      h("span", stderr && h("i", "stderr "), text.replace(COLOUR_CODES, "")),
    );
    log.lines.push({ at, description });
  };
  const handlers = {
    signal,
    // Each connection starts with the latest lines again.
    onOpen: () => Object.assign(log, { lines: [], gaps: new Set(), isOpen: true, error: "", openedAt: Date.now() }),
    onEvent(name, items) {
      if (name === "errors") return items.forEach(({ reason }) => log.gaps.add(reason));
      items.forEach(add);
      if (Date.now() - log.openedAt < BACKLOG_MS) log.lines.sort((a, b) => a.at - b.at);
      log.lines.splice(0, log.lines.length - MAX_LINES);
    },
    onClose: (error) => Object.assign(log, { isOpen: false, error: error.message }),
  };
  const query = search ? `?${new URLSearchParams({ search: search.toWellFormed() })}` : "";
  setTimeout(() => follow(`logs/${path}${query}`, handlers), delayMs);
  return log;
}

// Returns the log for the text in the search field, and closes that of an earlier text.
function currentLog(path, field) {
  const search = field.filter?.trim() ?? "";
  if (field.log?.search === search) return field.log;

  field.closing?.abort();
  field.closing = new AbortController();
  const signal = AbortSignal.any([field.viewSignal, field.closing.signal]);
  field.log = openLog(path, search, signal, field.log ? SEARCH_DELAY_MS : 0);
  return field.log;
}

function logStatus(log) {
  if (log.paused) return status("warn", `Paused, ${plural(log.count - log.paused.count, "new line")}`, "pause");
  if (log.isOpen && log.gaps.size) return status("warn", `Lines are missing from ${[...log.gaps].join("; ")}`);
  if (log.isOpen) return status("good", "Following", "promote");
  return log.error ? status("bad", `Reconnecting: ${log.error}`) : status("quiet", "Connecting", "spinner");
}

/** `path` is "stacks/NAME", "services/ID" or "tasks/ID". */
export function logsCard(path, name) {
  if (!may("debug")) return roleHint("debug", "read logs");
  const field = viewState(`logs ${path}`, (viewSignal) => ({ viewSignal }));
  const log = currentLog(path, field);
  const lines = log.paused?.lines ?? log.lines;
  const togglePause = andRender(() => {
    log.paused = log.paused ? null : { lines: [...log.lines], count: log.count };
    log.isAtEnd ||= !log.paused;
  });
  const onscroll = ({ target }) =>
    (log.isAtEnd = target.scrollHeight - target.scrollTop - target.clientHeight < FOLLOW_MARGIN_PX);
  const afterPatch = (element) => {
    if (log.isAtEnd) element.scrollTop = element.scrollHeight;
  };
  const count = `Last ${plural(lines.length, log.search ? "matching line" : "line")}`;
  const noLines = log.search ? "Searching old and new lines. None has matched yet." : "No log lines yet.";
  return card(
    { part: "logs" },
    h(
      "div.toolbar",
      filterField("Search all lines for a text", field),
      h(
        "button",
        { type: "button", "data-icon": log.paused ? "promote" : "pause", onclick: togglePause },
        log.paused ? "Resume" : "Pause",
      ),
      statusText(logStatus(log)),
      h("span.muted", count),
    ),
    h(
      "div.log",
      { tabindex: 0, role: "region", "aria-label": `Logs of ${name}`, onscroll, afterPatch },
      lines.map((line) => line.description),
      !lines.length && log.isOpen && emptyState({ text: noLines }),
    ),
  );
}
