// Requests to the agent: the token, JSON requests, polling and event streams.

import { scheduleRender, viewState } from "./view.js";

// The agent sends a keepalive on its streams at least every 5 s.
const STREAM_TIMEOUT_MS = 15000;
const FIRST_BACKOFF_MS = 200;
const MAX_BACKOFF_MS = 3000;

/** The dashboard token, or null in read-only mode. It is stored for this tab only. */
export let token = null;

/** Loads the token. A token in the URL's fragment replaces the stored one, and is removed from the address bar. */
export function loadToken() {
  const match = /^#token=([^&]+)/.exec(location.hash);
  if (match) {
    sessionStorage.setItem("peer-token", match[1]);
    history.replaceState(null, "", location.pathname + "#/");
  }
  token = sessionStorage.getItem("peer-token");
}

const ROLES = ["read", "debug", "deploy", "admin"];

/** The client that this tab acts as. Its `role` is null without a token, and undefined until it is known. */
export let viewer = { stacks: [] };

/** Returns true if the viewer has `role` or a greater one. */
export const may = (role) => ROLES.indexOf(viewer.role) >= ROLES.indexOf(role);

/** Loads the viewer. After a failure it keeps the previous one, because the update stream reports the cause. */
export async function loadViewer() {
  try {
    viewer = await (await request("viewer", {})).json();
  } catch {
    if (!token) viewer = { role: null, stacks: [] };
  }
  scheduleRender();
}

/** Discards a token that the agent has rejected. */
export function forgetToken() {
  sessionStorage.removeItem("peer-token");
  token = null;
}

/** Sends a request. The error for a failure has a message for the user, and the response's `status` if there is one. */
async function request(path, options) {
  const headers = { ...options.headers, ...(token && { Authorization: "Bearer " + token }) };
  const response = await fetch(path, { ...options, headers, cache: "no-store" }).catch((cause) => {
    throw new Error("the agent is not responding", { cause });
  });
  if (response.ok) return response;
  const body = await response.json().catch(() => ({}));
  throw Object.assign(new Error(body.message ?? `HTTP status ${response.status}`), { status: response.status });
}

/** Posts JSON and returns the JSON response. */
export async function post(path, body) {
  const headers = { "Content-Type": "application/json" };
  return (await request(path, { method: "POST", headers, body: JSON.stringify(body) })).json();
}

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** Polls `path` while the view is open. Returns the latest `data`, and the `error` if the last request failed. */
export function poll(path, intervalMs) {
  return viewState(path, (signal) => {
    const result = { data: null, error: null };
    (async () => {
      while (!signal.aborted) {
        try {
          result.data = await (await request(path, { signal })).json();
          result.error = null;
        } catch (error) {
          result.error = error.message;
        }
        scheduleRender();
        await sleep(intervalMs);
        // A hidden tab gets no frames, so this pauses the polling.
        await new Promise(requestAnimationFrame);
      }
    })();
    return result;
  });
}

/**
 * Follows a stream of server-sent events, and reconnects with backoff until `signal` aborts or `onClose` returns
 * false. It uses fetch, because EventSource cannot send an Authorization header.
 */
export async function follow(path, { signal, onOpen, onData, onEvent, onClose }) {
  let backoffMs = FIRST_BACKOFF_MS;
  while (!signal?.aborted) {
    let failure = new Error("the agent closed the connection");
    try {
      const response = await request(path, { signal });
      backoffMs = FIRST_BACKOFF_MS;
      onOpen();
      scheduleRender();
      await readEvents(response.body, onData, onEvent);
    } catch (error) {
      failure = error;
    }
    scheduleRender();
    if (onClose(failure) === false) return;
    await sleep(backoffMs);
    backoffMs = Math.min(backoffMs * 2, MAX_BACKOFF_MS);
  }
}

async function readEvents(body, onData, onEvent) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  const close = () => reader.cancel().catch(() => {});
  let text = "";
  try {
    for (;;) {
      const timer = setTimeout(close, STREAM_TIMEOUT_MS);
      const { value, done } = await reader.read().finally(() => clearTimeout(timer));
      if (done) return;
      onData?.();
      const events = (text + value).split("\n\n");
      text = events.pop();
      for (const event of events) dispatch(event, onEvent);
    }
  } finally {
    close();
  }
}

function dispatch(event, onEvent) {
  let name = "";
  let data = "";
  for (const line of event.split("\n")) {
    if (line.startsWith("event:")) name = line.slice(6).trim();
    if (line.startsWith("data:")) data += line.slice(5).trimStart();
  }
  if (!data) return;
  onEvent(name, JSON.parse(data));
  scheduleRender();
}
