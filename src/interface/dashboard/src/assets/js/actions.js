// Controls that change the cluster. Each shows the equivalent command. They are disabled unless the
// viewer has their role.

import { may, post, viewer } from "./api.js";
import { h } from "./dom.js";
import { capitalize } from "./format.js";
import { andRender, scheduleRender, viewState } from "./view.js";

const toast = document.getElementById("toast");
let toastTimer;

export function hideToast() {
  toast.hidden = true;
}

function showToast(tone, text) {
  Object.assign(toast.dataset, { tone, icon: tone === "good" ? "check" : "warning" });
  toast.textContent = capitalize(text);
  toast.hidden = false;
  clearTimeout(toastTimer);
  toastTimer = setTimeout(hideToast, tone === "good" ? 4000 : 12000);
}

// Ignores repeated clicks during the request. Disabling the button instead would take the focus from it.
//
// `question` is a text to confirm first, or a function that loads one. The action has none if that is empty.
async function send(state, body, question) {
  if (state.isSending) return;
  state.isSending = true;
  scheduleRender();
  try {
    const text = typeof question === "function" ? await question() : question;
    if (!text || confirm(text)) await submit(state, body);
  } catch (error) {
    const doubt = error.isUnanswered ? ". The change may or may not have been made." : "";
    showToast("bad", error.message + doubt);
  }
  state.isSending = false;
  scheduleRender();
}

async function submit(state, body) {
  const { warnings } = await post("actions", body);
  state.edit = undefined;
  if (warnings.length) showToast("warn", `Change accepted, but ${warnings.join("; ")}`);
  else showToast("good", "Change accepted.");
}

/** Explains how to get `role`, unless the viewer has it. `purpose` completes "To ...". */
export function roleHint(role, purpose) {
  if (may(role) || viewer.role === undefined) return false;
  const text = viewer.role
    ? h("span", `To ${purpose}, use a credential with the role `, h("code", role), ".")
    : h("span", `To ${purpose}, run `, h("code", "peer dashboard"), " on this node and open the link that it prints.");
  return h("p.note", { "data-icon": "lock" }, text);
}

/**
 * A button that sends `body`, after the user confirms `question` if there is one. `variant` is "primary" or "danger".
 * @param {Record<string, any>} control
 */
export function actionButton({ label, icon, variant, command, question, body, disabled }) {
  const state = viewState(`action ${label}`);
  return h(
    "button",
    {
      type: "button",
      title: command,
      disabled: disabled || !may("deploy"),
      "aria-disabled": state.isSending && "true",
      "data-icon": icon,
      "data-variant": variant,
      onclick: () => send(state, body, question),
    },
    label,
  );
}

/**
 * A form with at most one `field`: { label, value, ...attributes }. `command` and `body` receive the field's text,
 * trimmed. The field follows `value`, unless it holds an edit that has not been sent.
 * @param {Record<string, any>} control
 */
export function actionForm({ label, button, field, command, body, question, disabled, role = "deploy" }) {
  const state = viewState(`action ${label}`);
  const { label: fieldLabel, value, ...attributes } = field ?? {};
  if (state.edit === String(value)) state.edit = undefined;
  const text = () => state.edit ?? String(value);
  const oninput = andRender((event) => (state.edit = event.target.value));
  const onsubmit = (event) => {
    event.preventDefault();
    send(state, body(text().trim()), question);
  };
  const isDisabled = disabled || !may(role);
  return h(
    "form.action",
    { key: label, "aria-label": label, onsubmit },
    field
      ? h(
          "label",
          h("span", fieldLabel),
          h("input", { ...attributes, required: true, oninput, onchange: oninput, properties: { value: text() } }),
        )
      : h("span.action-label", label),
    h("button", { type: "submit", disabled: isDisabled, "aria-disabled": state.isSending && "true" }, button),
    h("code", command(text().trim())),
  );
}
