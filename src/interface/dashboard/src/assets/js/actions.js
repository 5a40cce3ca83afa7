// Controls that change the cluster. Each shows the equivalent command. Without the token, they are disabled.

import { post, token } from "./api.js";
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
async function send(state, body) {
  if (state.isSending) return;
  state.isSending = true;
  scheduleRender();
  try {
    const { warnings } = await post("actions", body);
    if (warnings.length) showToast("warn", warnings.join("; "));
    else showToast("good", "Change accepted.");
  } catch (error) {
    showToast("bad", error.message);
  }
  state.isSending = false;
  scheduleRender();
}

/** Explains how to get the token, unless this tab has it. `purpose` completes "To ...". */
export const tokenHint = (purpose) =>
  !token &&
  h(
    "p.note",
    { "data-icon": "lock" },
    h("span", `To ${purpose}, run `, h("code", "peer dashboard"), " on this node and open the link that it prints."),
  );

/** A button that sends `body`, after the user confirms `question` if there is one. `variant` is "primary" or "danger". */
export function actionButton({ label, icon, variant, command, question, body }) {
  const state = viewState(`action ${label}`);
  return h(
    "button",
    {
      type: "button",
      title: command,
      disabled: !token,
      "aria-disabled": state.isSending && "true",
      "data-icon": icon,
      "data-variant": variant,
      onclick: () => (!question || confirm(question)) && send(state, body),
    },
    label,
  );
}

/**
 * A form with at most one `field`: { label, value, ...attributes }. `command` and `body` receive the field's text.
 * The field follows `value`, unless it holds an edit that has not been applied.
 */
export function actionForm({ label, button, field, command, body }) {
  const state = viewState(`action ${label}`);
  const { label: fieldLabel, value, ...attributes } = field ?? {};
  if (state.edit === String(value)) state.edit = undefined;
  const text = () => state.edit ?? String(value);
  const oninput = andRender((event) => (state.edit = event.target.value));
  const onsubmit = (event) => {
    event.preventDefault();
    send(state, body(text()));
  };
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
    h("button", { type: "submit", disabled: !token, "aria-disabled": state.isSending && "true" }, button),
    h("code", command(text())),
  );
}
