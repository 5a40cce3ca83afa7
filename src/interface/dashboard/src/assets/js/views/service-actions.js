// The controls that scale, update, restart and roll back a service.

import { actionButton, actionForm, roleHint } from "../actions.js";
import { card } from "../components.js";
import { plural, shellQuote, shortImage } from "../format.js";
import { model } from "../model.js";
import { isPaused } from "../status.js";

const MAX_REPLICAS = 100000;

/**
 * @typedef {object} Service
 * @property {string} id
 * @property {string} name
 * @property {string} mode
 * @property {string} image
 * @property {number | null} replicas
 * @property {string} order
 * @property {number} parallelism
 */

/** @typedef {{ number: number, image: string, replicas: number | null, failed: boolean }} Revision */

/**
 * Describes a service's rollback. It is disabled without an earlier revision that has worked.
 * @param {Service} service
 */
function rollback({ id, name, replicas }) {
  /** @type {Revision | undefined} */
  const target = model.updates.get(id)?.rollbackTarget;
  const command = `peer service rollback ${name}`;
  if (!target) return { label: "No earlier revision", command, disabled: true };

  const count = target.replicas !== null && target.replicas !== replicas && plural(target.replicas, "replica");
  const description = `revision ${target.number} (${[shortImage(target.image), count].filter(Boolean).join(", ")})`;
  if (target.failed) return { label: `The previous ${description} has failed`, command, disabled: true };

  return {
    label: `Return to ${description}`,
    command,
    question: `Roll ${name} back to ${description}?`,
    body: { action: "rollback", service: id, revision: target.number },
  };
}

/**
 * The buttons that end the pause of an update.
 * @param {Service} service
 */
export const pausedActions = (service) => [
  actionButton({ ...rollback(service), label: "Roll back", icon: "undo", variant: "primary" }),
  actionButton({
    label: "Resume",
    icon: "promote",
    command: `peer service update ${service.name}`,
    body: { action: "resume", service: service.id },
  }),
];

/** @param {Service} service */
const scaleForm = ({ id, name, replicas }) =>
  actionForm({
    label: "Scale",
    button: "Scale",
    field: { label: "Replicas", value: replicas, type: "number", min: 0, max: MAX_REPLICAS },
    command: (/** @type {string} */ count) => `peer service scale ${name}=${shellQuote(count)}`,
    body: (/** @type {string} */ count) => ({ action: "scale", service: id, replicas: Number(count) }),
  });

/** @param {Service} service */
const imageForm = ({ id, name, image }) =>
  actionForm({
    label: "Update the image",
    button: "Update",
    field: { label: "Image", value: image.split("@")[0], spellcheck: "false" },
    command: (/** @type {string} */ text) => `peer service update --image ${shellQuote(text)} ${name}`,
    body: (/** @type {string} */ text) => ({ action: "update-image", service: id, image: text }),
  });

/** @param {Service} service */
const restartForm = ({ id, name, order, parallelism }) =>
  actionForm({
    label: "Replace all tasks",
    button: "Restart",
    command: () => `peer service update --force ${name}`,
    question: `Restart ${name}? Its tasks are replaced ${order}, ${parallelism || "all"} at a time.`,
    body: () => ({ action: "restart", service: id }),
  });

/** @param {Service} service */
function rollbackForm(service) {
  const { command, body, ...control } = rollback(service);
  return actionForm({ ...control, button: "Roll back", command: () => command, body: () => body });
}

/**
 * The card with all forms.
 * @param {Service} service
 */
export const actionsCard = (service) =>
  card(
    { part: "actions", title: "Actions", aside: null },
    roleHint("deploy", "make changes"),
    service.mode === "replicated" && scaleForm(service),
    imageForm(service),
    !service.mode.endsWith("job") && !isPaused(service) && restartForm(service),
    rollbackForm(service),
  );
