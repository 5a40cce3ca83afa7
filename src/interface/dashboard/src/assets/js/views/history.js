// The history tab of a service: its revisions, each with the changes to the one that it replaced.

import { roleHint } from "../actions.js";
import { may, poll } from "../api.js";
import { card, emptyState, inline, loading, tag } from "../components.js";
import { h } from "../dom.js";
import { capitalize, formatTime } from "../format.js";

const POLL_INTERVAL_MS = 3000;

const wasRejected = ({ canary }) => ["rolled_back", "aborted"].includes(canary?.state);

export function historyTab(service) {
  if (!may("read")) return roleHint("read", "see the history");
  const { data: revisions, error } = poll(`history/${service.id}`, POLL_INTERVAL_MS);
  const failure = error && emptyState({ icon: "warning", title: "Cannot load the history", text: capitalize(error) });
  if (!revisions) return card({ part: "history" }, failure || loading());
  const replaced = revisions.find((revision) => revision.replaced);
  const item = (revision, index) => {
    const earlier = revisions.slice(0, index);
    const base = (revision.current && replaced) || earlier.findLast((other) => !wasRejected(other));
    const lines = base ? diffLines(base.spec, revision.spec) : [];
    return h(
      "li",
      { key: index },
      h(
        "div.revision-title",
        h("h2", `Revision ${revision.number}`),
        inline([revision.current && tag("current"), revision.rolledBack && tag("rolled back")]),
        h("time.muted", formatTime(revision.created)),
      ),
      revision.canary && h("p", `Canary ${revision.canary.state.replace("_", " ")}: ${revision.canary.summary}`),
      base && base !== earlier.at(-1) && h("p.muted", `Compared with revision ${base.number}.`),
      lines.length ? h("pre.diff", lines) : h("p.muted", base ? "No difference." : "Nothing to compare with."),
    );
  };
  return card({ part: "history" }, h("ol.revisions", revisions.map(item).reverse()));
}

// Returns a "- path: old" line and a "+ path: new" line for each value that differs.
function diffLines(before, after, path = "") {
  if (JSON.stringify(before) === JSON.stringify(after)) return [];
  const isMap = (value) => value !== null && typeof value === "object" && !Array.isArray(value);
  if (isMap(before) && isMap(after)) {
    const names = [...new Set([...Object.keys(before), ...Object.keys(after)])].sort();
    return names.flatMap((name) => diffLines(before[name], after[name], path ? `${path}.${name}` : name));
  }
  const line = (tag, sign, value) => (value === undefined ? [] : [h(tag, `${sign} ${path}: ${JSON.stringify(value)}`)]);
  return [...line("del", "-", before), ...line("ins", "+", after)];
}
