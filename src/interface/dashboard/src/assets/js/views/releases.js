// The releases of a stack, as `peer stack history` lists them.

import { card, inline, prose, statusText, table, tag } from "../components.js";
import { h } from "../dom.js";
import { capitalize, formatTimestamp } from "../format.js";
import { status } from "../status.js";

const COMMIT_LENGTH = 7;

const RELEASE_STATUSES = {
  waiting: status("busy", "waiting", "clock"),
  running: status("busy", "running"),
  rolling_back: status("warn", "rolling back", "undo"),
  succeeded: status("good", "succeeded"),
  applied: status("good", "applied"),
  failed: status("bad", "failed"),
  rolled_back: status("warn", "rolled back", "undo"),
  overridden: status("warn", "overridden"),
};

const stateText = ({ State }) => statusText(RELEASE_STATUSES[State] ?? status("quiet", State));

const commitText = ({ Commit, HasLocalChanges }) =>
  inline([
    Commit && h("code", { title: Commit }, Commit.slice(0, COMMIT_LENGTH)),
    HasLocalChanges && tag("local changes"),
  ]);

/** The number, the state and the time of a release on one line. */
export const releaseText = (release) =>
  release && inline([h("span", `#${release.Number}`), stateText(release), formatTimestamp(release.Submitted)]);

/** A card with the releases, newest first. */
export function releasesCard(releases) {
  const columns = {
    Release: (release) => `#${release.Number}`,
    State: stateText,
    Cause: (release) => prose(release.Description),
    Submitted: (release) => formatTimestamp(release.Submitted),
    Client: (release) => release.Client,
    Commit: commitText,
    ...(releases.some((release) => release.Error) && { Reason: (release) => prose(capitalize(release.Error)) }),
  };
  const empty = { text: "No releases. A deploy with Docker's CLI records none." };

  return card(
    { part: "releases", title: "Releases" },
    table({ label: "Releases", rows: releases.toReversed(), key: (release) => release.ID, columns, empty }),
  );
}
