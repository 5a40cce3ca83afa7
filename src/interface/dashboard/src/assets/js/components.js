// The building blocks of the views. Their styles are in components.css.

import { h } from "./dom.js";
import { formatCount } from "./format.js";
import { model } from "./model.js";
import { taskName } from "./status.js";
import { andRender, viewState } from "./view.js";

// A longer table shows the rest on request, which keeps updates fast in a large cluster.
const MAX_ROWS = 200;

/** Returns the URL of a view. */
export const href = (...segments) => "#/" + segments.map(encodeURIComponent).join("/");

export const serviceLink = (name) => h("a", { href: href("service", name) }, name);
export const stackLink = (name) => name && h("a", { href: href("stack", name) }, name);
export const nodeLink = (id) => model.node.has(id) && h("a", { href: href("node", id) }, model.node.get(id).name);
export const taskLink = (task) => h("a", { href: href("task", task.id) }, taskName(task));
export const runLink = (job, number) => h("a", { href: href("run", job, number) }, `${job} #${number}`);

/** A link to the node with this hostname, or only the name if the cluster has no such node. */
export function hostLink(name) {
  const node = model.node.values().find((node) => node.name === name);
  return node ? nodeLink(node.id) : name;
}

const statusAttributes = ({ tone, icon }) => ({ "data-tone": tone, "data-icon": icon });

/** A status as a filled label. */
export const badge = (status) => status && h("span.badge", statusAttributes(status), status.label);

/** A status as coloured text, for dense lists. */
export const statusText = (status) => status && h("span.status", statusAttributes(status), status.label);

export const tag = (text) => h("span.tag", text);

/** A row of short items that wraps between the items. */
export const inline = (items) => items.some(Boolean) && h("span.inline", items);

// The agent's messages put commands in backticks.
function withCode(text) {
  if (Array.isArray(text)) return text.map(withCode);
  if (typeof text !== "string") return text;
  return text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? h("code", part) : part));
}

/** A message across the page. The label of `status` is its title. */
export const banner = (status, text, attributes = {}, aside = null) =>
  h(
    "div.banner",
    { ...statusAttributes(status), ...attributes },
    h("div.banner-text", h("strong", withCode(status.label)), text && h("p", withCode(text))),
    aside,
  );

/** The title of a view. `parent` is the [label, URL] of the list that contains it. */
export function pageHeader({ title, parent, badges, description, actions }) {
  return h(
    "div.page-header",
    h(
      "div.page-title",
      parent && h("a.parent", { href: parent[1] }, parent[0]),
      h("h1", title),
      badges && inline(badges),
    ),
    actions && h("div.page-actions", actions),
    description && h("p.page-description", description),
  );
}

/** The links to the `tabs` of the view at `segments`. Each tab has a `label` and the `path` below the view. */
export function tabLinks(label, segments, tabs, current) {
  const link = (tab) =>
    h("a", { href: href(...segments, ...tab.path), "aria-current": tab === current && "page" }, tab.label);
  return h("nav.tabs", { "aria-label": label }, tabs.map(link));
}

/** A titled section. `part` names it for styles and tests. */
export const card = ({ part, title, aside }, ...content) =>
  h(
    "section.card",
    { key: part, "data-part": part },
    title && h("div.card-header", h("h2", title), aside && h("div.card-aside", aside)),
    content,
  );

/** Explains why there is nothing to show, optionally with a command that changes that. */
export const emptyState = ({ icon, title, text, command }) =>
  h(
    "div.empty",
    icon && h("span.empty-icon", { "data-icon": icon }),
    title && h("strong", title),
    text && h("p", text),
    command && h("code", command),
  );

export const loading = () => h("div.empty", statusText({ tone: "quiet", icon: "spinner", label: "Loading" }));

export const notFound = (kind, name, parent) => [
  pageHeader({ title: name, parent }),
  card(
    { part: "not-found" },
    emptyState({ icon: "question", title: `${kind} not found`, text: "It may have been removed." }),
  ),
];

/** A bar that is filled to `share`, from 0 to 1. The same value must be visible as text. */
export const meter = (share, tone) =>
  h("span.meter", { "data-tone": tone, style: { "--share": Math.min(1, Math.max(0, share || 0)).toFixed(3) } });

/** A row of key figures. Each is { label, value, detail }. */
export const figures = (items) =>
  h(
    "dl.figures",
    items.map(({ label, value, detail }) => h("div", h("dt", label), h("dd.value", value), h("dd.detail", detail))),
  );

/** A list of [name, value] pairs. Pairs without a value are omitted. */
export const properties = (pairs) =>
  h(
    "dl.properties",
    pairs.map(([name, value]) => value && h("div", h("dt", name), h("dd", value))),
  );

/**
 * A table of `rows`. `columns` maps each heading to a function that returns a row's cell. Cells do not wrap, except
 * for content in `prose`. The table scrolls in a narrow window, and is focusable so that a keyboard can scroll it.
 */
export function table({ label, rows, key, columns, empty }) {
  if (!rows.length) return emptyState(empty);
  const state = viewState(`table ${label}`);
  const shown = state.showsAll ? rows : rows.slice(0, MAX_ROWS);
  const headings = Object.keys(columns).map((heading) => h("th", { scope: "col" }, heading));
  const cells = (row) => Object.values(columns).map((cell) => h("td", cell(row)));
  const body = shown.map((row) => h("tr", { key: key(row) }, cells(row)));
  const showAll = andRender(() => (state.showsAll = true));
  return [
    h(
      "div.table",
      { tabindex: 0, role: "region", "aria-label": label },
      h("table", h("thead", h("tr", headings)), h("tbody", body)),
    ),
    shown.length < rows.length &&
      h("div.card-footer", h("button", { type: "button", onclick: showAll }, `Show all ${formatCount(rows.length)}`)),
  ];
}

/** Text in a table cell that may wrap. */
export const prose = (text, tone) => text && h("span.prose", { "data-tone": tone }, text);

/** A search field that stores its text in `state.filter`. */
export const filterField = (label, state) =>
  h(
    "label.filter",
    { "data-icon": "search" },
    h("span.visually-hidden", label),
    h("input", {
      type: "search",
      placeholder: label,
      oninput: andRender((event) => (state.filter = event.target.value)),
    }),
  );

/** Returns true if `text` contains the text of a `filterField`. */
export const matchesFilter = (state, text) => !state.filter || text.toLowerCase().includes(state.filter.toLowerCase());
