// The recent crashes of a service, as `peer service crashes` lists them.

import { may, poll } from "../api.js";
import { card, hostLink, prose, table, taskLink } from "../components.js";
import { h } from "../dom.js";
import { formatTimestamp, plural } from "../format.js";
import { model } from "../model.js";

const POLL_INTERVAL_MS = 10000;

/**
 * @typedef {object} Crash
 * @property {string} Time
 * @property {string} Node
 * @property {string} TaskID
 * @property {string} Task
 * @property {number} Revision
 * @property {string} Reason
 * @property {string[]} Lines
 */

/** @typedef {{ Hostname: string, Reason: string }} UnreachableNode */
/** @typedef {(crash: Crash) => unknown} Cell */

/** @type {Cell} */
const output = ({ Lines }) =>
  Lines.length > 0 && h("details", h("summary", plural(Lines.length, "line")), h("pre.output", Lines.join("\n")));

/** @type {Record<string, Cell>} */
const COLUMNS = {
  Time: (crash) => formatTimestamp(crash.Time),
  Task: (crash) => (model.task.has(crash.TaskID) ? taskLink(model.task.get(crash.TaskID)) : crash.Task),
  Node: (crash) => hostLink(crash.Node),
  Revision: (crash) => crash.Revision,
  Reason: (crash) => prose(crash.Reason),
  "Last output": output,
};

/**
 * A footer that names the nodes whose part of a card is missing, if there are any.
 * @param {UnreachableNode[]} nodes
 */
export const unreachableFooter = (nodes) =>
  nodes.map(({ Hostname, Reason }) => h("p.card-footer", "Incomplete without ", hostLink(Hostname), `: ${Reason}`));

/**
 * A card with the crashes, newest first, unless all nodes have reported that there are none.
 * @param {{ id: string }} service
 */
export function crashesCard({ id }) {
  if (!may("debug")) return null;

  /** @type {{ data: { Crashes: Crash[], Unreachable: UnreachableNode[] } | null, error: string | null }} */
  const { data, error } = poll(`crashes/${id}`, POLL_INTERVAL_MS);
  const crashes = error ? [] : (data?.Crashes ?? []);
  const unreachable = data?.Unreachable ?? [];
  if (!error && crashes.length === 0 && unreachable.length === 0) return null;

  const empty = { text: error ? `Cannot load the crashes: ${error}.` : "No crashes on the other nodes." };

  /** @type {Cell} */
  const key = (crash) => `${crash.TaskID} ${crash.Time}`;
  return card(
    { part: "crashes", title: "Crashes", aside: "Last 7 days" },
    table({ label: "Crashes", rows: crashes.toReversed(), key, columns: COLUMNS, empty }),
    unreachableFooter(unreachable),
  );
}
