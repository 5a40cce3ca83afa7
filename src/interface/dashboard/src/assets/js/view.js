// The lifecycle of the current view: when it is rendered, and the state that lasts until the user leaves it.

let render = () => {};
let isScheduled = false;
let states = new Map();
let lifetime = new AbortController();

/** Sets the function that renders the page. */
export function setRenderer(renderer) {
  render = renderer;
}

/** Renders the page before the next frame. Several calls cause one render. */
export function scheduleRender() {
  if (isScheduled) return;
  isScheduled = true;
  requestAnimationFrame(() => {
    isScheduled = false;
    render();
  });
}

/** Returns the named state of the view. On first use, `create` receives a signal that aborts when the view closes. */
export function viewState(name, create = () => ({})) {
  if (!states.has(name)) states.set(name, create(lifetime.signal));
  return states.get(name);
}

/** Discards the state of the view, and ends its requests. */
export function closeView() {
  lifetime.abort();
  lifetime = new AbortController();
  states = new Map();
}

/** Returns an event handler that runs `change` and then renders the page. */
export const andRender = (change) => (event) => {
  change(event);
  scheduleRender();
};
