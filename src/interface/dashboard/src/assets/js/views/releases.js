// The releases of a stack, as `peer stack history` lists them.

import { card, inline, prose, statusText, table, tag } from "../components.js";
import { h } from "../dom.js";
import { capitalize, formatTimestamp } from "../format.js";
import { status } from "../status.js";

const COMMIT_LENGTH = 7;

/**
 * @typedef {object} Release
 * @property {string} ID
 * @property {number} Number
 * @property {string} State
 * @property {string} Description
 * @property {string} Submitted
 * @property {string} Client
 * @property {string} Commit
 * @property {boolean} HasLocalChanges
 * @property {string} Error
 */

/** @typedef {(release: Release) => unknown} Cell */

/** @type {Record<string, ReturnType<typeof status>>} */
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

/** @type {Cell} */
const stateText = ({ State }) => statusText(RELEASE_STATUSES[State] ?? status("quiet", State));

/** @type {Cell} */
const commitText = ({ Commit, HasLocalChanges }) =>
  inline([
    Commit && h("code", { title: Commit }, Commit.slice(0, COMMIT_LENGTH)),
    HasLocalChanges && tag("local changes"),
  ]);

/**
 * The number, the state and the time of a release on one line.
 * @param {Release | null} release
 */
export const releaseText = (release) =>
  release && inline([h("span", `#${release.Number}`), stateText(release), formatTimestamp(release.Submitted)]);

/**
 * A card with the releases, newest first.
 * @param {Release[]} releases
 */
export function releasesCard(releases) {
  /** @type {Record<string, Cell>} */
  const columns = {
    Release: (release) => `#${release.Number}`,
    State: stateText,
    Cause: (release) => prose(release.Description),
    Submitted: (release) => formatTimestamp(release.Submitted),
    Client: (release) => release.Client,
    Commit: commitText,
    ...(releases.some((release) => release.Error) && { Reason: (release) => prose(capitalize(release.Error)) }),
  };
  /** @type {Cell} */
  const key = (release) => release.ID;
  const empty = { text: "No releases. A deploy with Docker's CLI records none." };

  return card(
    { part: "releases", title: "Releases", aside: null },
    table({ label: "Releases", rows: releases.toReversed(), key, columns, empty }),
  );
}
