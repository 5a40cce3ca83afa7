// The conditions of the cluster. The agent computes them, and the dashboard only displays them.

import { banner } from "./components.js";
import { capitalize, formatCount } from "./format.js";
import { model } from "./model.js";
import { status } from "./status.js";

const MAX_BANNERS = 10;

/** Returns the conditions of the node, stack, service, volume or network `name`. */
export const conditionsOf = (kind, name) =>
  model.cluster.conditions.filter(({ Subject }) => Subject.Kind === kind && Subject.Name === name);

function conditionBanner({ Kind, Severity, Subject, Cause, Fix }) {
  const label = Subject.Name ? `${Subject.Kind} ${Subject.Name}: ${Cause}` : Cause;
  const tone = Severity === "error" ? "bad" : "warn";
  return banner(status(tone, capitalize(label), "warning"), capitalize(Fix), { "data-condition": Kind });
}

/** Returns a banner for each of the first conditions, which are the most serious ones. */
export function conditionBanners(conditions) {
  const more = conditions.length - MAX_BANNERS;
  return [
    conditions.slice(0, MAX_BANNERS).map(conditionBanner),
    more > 0 && banner(status("warn", `${formatCount(more)} more`), "To see all conditions, run `peer status`"),
  ];
}
