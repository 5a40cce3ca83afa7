// A GET request through a WebSocket. Unlike `fetch`, it takes none of the six connections that a browser opens to one
// server for all of its tabs.
//
// The first message is the Authorization header. The agent replies with the status code, and then with the body.

const STATUS_TIMEOUT_MS = 15000;

/**
 * Returns the response as `fetch` does.
 * @param {string} path
 * @param {{ headers: Record<string, string>, signal?: AbortSignal }} options
 * @returns {Promise<Response>}
 */
export function fetchThroughSocket(path, { headers, signal }) {
  /** @type {PromiseWithResolvers<Response>} */
  const { promise, resolve, reject } = Promise.withResolvers();
  const socket = new WebSocket(path);
  socket.binaryType = "arraybuffer";

  const close = () => socket.close();
  const timer = setTimeout(close, STATUS_TIMEOUT_MS);
  signal?.addEventListener("abort", close);

  /** @type {ReadableStreamDefaultController<Uint8Array> | null} */
  let body = null;
  /** @type {UnderlyingDefaultSource<Uint8Array>} */
  const source = {
    start: (controller) => (body = controller),
    cancel() {
      body = null;
      close();
    },
  };

  socket.onopen = () => socket.send(headers.Authorization ?? "");
  socket.onmessage = ({ data }) => {
    if (typeof data !== "string") return body?.enqueue(new Uint8Array(data));

    clearTimeout(timer);
    resolve(new Response(new ReadableStream(source), { status: Number(data) }));
  };
  socket.onclose = () => {
    clearTimeout(timer);
    signal?.removeEventListener("abort", close);
    body?.close();
    reject(new Error("the socket has closed"));
  };
  return promise;
}
