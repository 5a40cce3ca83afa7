// The renewal of a login after the agent has restarted, which login.rs explains.
//
// The browser stores the login key in a form that scripts can sign with, but cannot read.

const DATABASE = "peer";
const STORE = "keys";
const KEY_NAME = "login";
const ALGORITHM = { name: "HMAC", hash: "SHA-256" };

/** @typedef {(path: string, options: RequestInit) => Promise<Response>} Send */

/**
 * @template T
 * @param {IDBRequest<T>} request
 * @returns {Promise<T>}
 */
const resultOf = (request) =>
  new Promise((resolve, reject) => {
    request.onsuccess = () => resolve(request.result);
    request.onerror = () => reject(request.error);
  });

async function openStore() {
  const opening = indexedDB.open(DATABASE);
  opening.onupgradeneeded = () => opening.result.createObjectStore(STORE);
  const database = await resultOf(opening);
  return database.transaction(STORE, "readwrite").objectStore(STORE);
}

/**
 * Fetches and stores the login key.
 * @param {Send} send Sends a request with the token.
 */
export async function saveLoginKey(send) {
  const { key } = await (await send("login/key", {})).json();
  const bytes = new TextEncoder().encode(key);
  const isExtractable = false;
  const imported = await crypto.subtle.importKey("raw", bytes, ALGORITHM, isExtractable, ["sign"]);

  const store = await openStore();
  await resultOf(store.put(imported, KEY_NAME));
}

/**
 * Returns the agent's current token, or null if this browser has no login key.
 * @param {Send} send
 * @returns {Promise<string | null>}
 */
export async function renewToken(send) {
  const store = await openStore();
  const key = await resultOf(store.get(KEY_NAME));
  if (!key) return null;

  const { challenge } = await (await send("login", {})).json();
  const signature = await crypto.subtle.sign(ALGORITHM, key, new TextEncoder().encode(challenge));
  const digits = Array.from(new Uint8Array(signature), (byte) => byte.toString(16).padStart(2, "0"));

  const headers = { Authorization: `Bearer ${digits.join("")}` };
  const { token } = await (await send("login", { method: "POST", headers })).json();
  return token;
}
