// The conditions of the cluster. The agent computes them, and the dashboard only displays them.

import { banner, href, taskLink } from "./components.js";
import { h } from "./dom.js";
import { capitalize, formatCount } from "./format.js";
import { model } from "./model.js";
import { status, withTasks } from "./status.js";

const MAX_BANNERS = 10;

/** Returns the conditions of the node, stack, service, volume or network `name`. */
export const conditionsOf = (kind, name) =>
  model.cluster.conditions.filter(({ Subject }) => Subject.Kind === kind && Subject.Name === name);

// The path of the view that shows each kind of subject.
const SUBJECT_VIEWS = {
  node: (name) => ["node", name],
  service: (name) => ["service", name],
  stack: (name) => ["stack", name],
  volume: () => ["volumes"],
  network: () => ["networks"],
  certificate: () => ["routes"],
  host: () => ["routes"],
};

function subjectLink({ Kind, Name }) {
  const label = capitalize(`${Kind} ${Name}`);
  const path = SUBJECT_VIEWS[Kind]?.(Name);
  return path ? h("a", { href: href(...path) }, label) : label;
}

function conditionBanner({ Kind, Severity, Subject, Cause, Fix }) {
  const label = Subject.Name ? [subjectLink(Subject), ": ", withTasks(Cause, taskLink)] : capitalize(Cause);
  const tone = Severity === "error" ? "bad" : "warn";
  return banner(status(tone, label, "warning"), capitalize(Fix), { "data-condition": Kind });
}

/** Returns a banner for each of the first conditions, which are the most serious ones. */
export function conditionBanners(conditions) {
  const more = conditions.length - MAX_BANNERS;
  return [
    conditions.slice(0, MAX_BANNERS).map(conditionBanner),
    more > 0 && banner(status("warn", `${formatCount(more)} more`), "To see all conditions, run `peer status`"),
  ];
}
