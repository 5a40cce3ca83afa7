// The volumes that are bound to a node.

import { card, hostLink, inline, pageHeader, prose, serviceLink, statusText, table } from "../components.js";
import { h } from "../dom.js";
import { formatDuration, formatTime, sortedByName } from "../format.js";
import { model } from "../model.js";
import { status } from "../status.js";

const STANDBY_TONES = { current: "good", copying: "busy" };

export function volumesView() {
  const empty = {
    icon: "volume",
    title: "No bound volumes",
    text: "A volume appears here once it is bound to a node.",
  };
  return [
    pageHeader({
      title: "Volumes",
      description: "A task that uses one of these volumes runs only on the volume's node.",
    }),
    card({ part: "volumes" }, volumesTable(sortedByName(model.volume.values()), empty)),
  ];
}

function volumeState({ name, node, available, missing, activity, backup, standby }) {
  if (!node) return statusText(status("quiet", "not bound to a node"));
  if (activity) return statusText(status("busy", `being ${activity}; its tasks are stopped`));
  if (available && !missing) return statusText(status("good", "bound"));

  const state = statusText(status("bad", missing ? "missing" : "unavailable"));
  if (standby?.canFailOver) {
    const advice = `To use the standby, make sure that ${node} is switched off: peer volume failover --force ${name}`;
    return [state, prose(advice, "bad")];
  }
  if (missing) return state;

  const next = backup ? "To use the backup: peer volume restore" : "To start without the data: peer volume release";
  const advice = `The task waits for ${node}. ${next} ${name}`;
  return [state, prose(advice, "bad")];
}

function standbyState({ standby }) {
  if (!standby) return statusText(status("quiet", "none"));

  const { node, state, mode } = standby;
  const label = h("span", state, node && [" on ", hostLink(node)], mode && ` (${mode})`);
  return statusText(status(STANDBY_TONES[state] ?? "bad", label));
}

function standbyLag({ standby }) {
  const seconds = standby?.lagSeconds ?? null;
  return seconds === null ? "" : formatDuration(seconds * 1000);
}

function lastBackup({ backup, backupError }) {
  const text = backup ? `${formatTime(backup.time)} to ${backup.repository} (${backup.consistency})` : "none";
  const tone = backup ? "good" : "quiet";
  return [
    statusText(status(backupError ? "bad" : tone, text)),
    prose(backupError && `The latest attempt failed: ${backupError}`, "bad"),
  ];
}

export function volumesTable(volumes, empty) {
  const columns = {
    Name: (volume) => h("b", volume.name),
    Node: (volume) => hostLink(volume.node),
    Services: (volume) => inline(volume.services.map(serviceLink)),
    State: volumeState,
    Standby: standbyState,
    Lag: standbyLag,
    "Last backup": lastBackup,
  };
  return table({ label: "Volumes", rows: volumes, key: (volume) => volume.name, columns, empty });
}
