// Requests to the agent: the token, JSON requests, polling and event streams.

import { renewToken, saveLoginKey } from "./login.js";
import { fetchThroughSocket } from "./socket.js";
import { scheduleRender, viewState } from "./view.js";

// The agent sends a keepalive on its streams at least every 5 s.
const STREAM_TIMEOUT_MS = 15000;
const REQUEST_TIMEOUT_MS = 30000;
const FIRST_BACKOFF_MS = 200;
const MAX_BACKOFF_MS = 3000;

/** The dashboard token, or null in read-only mode. All tabs share it. */
export let token = null;

/** True if the agent has rejected the last token. */
export let wasLoginRejected = false;

/** Loads the token. A token in the URL's fragment replaces the stored one, and is removed from the address bar. */
export function loadToken() {
  const match = /^#token=([^&]+)/.exec(location.hash);
  if (match) {
    localStorage.setItem("peer-token", encodeURIComponent(match[1]));
    history.replaceState(null, "", location.pathname + "#/");
  }
  token = localStorage.getItem("peer-token");
  if (token) wasLoginRejected = false;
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
    // Only the node's own token has a login key.
    if (viewer.role && viewer.name === "dashboard") await saveLoginKey(request);
  } catch {
    if (!token) viewer = { role: null, stacks: [] };
  }
  scheduleRender();
}

/** Replaces a token that the agent has rejected with a new one, or else discards it. */
export async function replaceToken(rejected) {
  let renewed = null;
  try {
    renewed = await renewToken(request);
  } catch (error) {
    // The next attempt to connect tries again.
    if (error.isUnanswered) return;
  }
  // A link or another tab has brought a new token meanwhile.
  if (token !== rejected) return;

  if (renewed) localStorage.setItem("peer-token", renewed);
  else localStorage.removeItem("peer-token");
  token = renewed;
  wasLoginRejected = !renewed;
}

/** Sends a request. The error for a failure has a message for the user, and the response's `status` if there is one. */
async function request(path, options, send = fetchWithTimeout) {
  const headers = { ...(token && { Authorization: "Bearer " + token }), ...options.headers };
  const response = await send(path, { ...options, headers, cache: "no-store" }).catch((cause) => {
    throw Object.assign(new Error("the agent is not responding", { cause }), { isUnanswered: true });
  });
  if (response.ok) return response;
  const body = await response.json().catch(() => ({}));
  throw Object.assign(new Error(body.message ?? `HTTP status ${response.status}`), { status: response.status });
}

function fetchWithTimeout(path, options) {
  const signal = AbortSignal.any([AbortSignal.timeout(REQUEST_TIMEOUT_MS), options.signal].filter(Boolean));
  return fetch(path, { ...options, signal });
}

/** Returns the JSON at `path`. */
export const get = async (path) => (await request(path, {})).json();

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
 * false. The error that `onClose` receives has the `token` that was sent.
 */
export async function follow(path, { signal, onOpen, onData, onEvent, onClose }) {
  let backoffMs = FIRST_BACKOFF_MS;
  while (!signal?.aborted) {
    let failure = new Error("the agent closed the connection");
    const sentToken = token;
    try {
      const response = await request(path, { signal }, fetchThroughSocket);
      backoffMs = FIRST_BACKOFF_MS;
      onOpen();
      scheduleRender();
      await readEvents(response.body, onData, onEvent);
    } catch (error) {
      failure = error;
    }
    const goesOn = await onClose(Object.assign(failure, { token: sentToken }));
    scheduleRender();
    if (goesOn === false) return;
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
