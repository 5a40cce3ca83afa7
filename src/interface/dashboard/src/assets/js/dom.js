// A minimal virtual DOM. Views describe their content with `h`, and `patch` updates the document in place, which
// preserves focus, selection and scroll positions. Strings always become text nodes, so data is never parsed as HTML.

class VirtualElement {
  constructor(selector, attributes, children) {
    Object.assign(this, { selector, attributes, children });
  }
}

/**
 * Describes an element. `selector` is a tag name with optional classes, as in "p.muted". An optional object with
 * attributes follows, and then the children. Children may be nested in arrays; null, false and "" are skipped.
 *
 * Some attributes are special:
 * - `key` identifies an element among its siblings when their order can change.
 * - `style` maps CSS properties to values. The content security policy forbids the HTML attribute.
 * - `properties` and event handlers (`onclick`) are assigned to the element.
 * - `afterPatch` is called with the element after each update.
 */
export function h(selector, ...children) {
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  return new VirtualElement(selector, attributes, children);
}

// The identity of each DOM node among its siblings, and the description that it was last updated to.
const identities = new WeakMap();
const descriptions = new WeakMap();

/** Updates the children of `parent`. An element is skipped if its description is the same object as before. */
export function patch(parent, children) {
  const wanted = new Map();
  collect(children, "", wanted);
  const existing = new Map();
  for (const node of [...parent.childNodes]) {
    if (wanted.has(identities.get(node))) existing.set(identities.get(node), node);
    else node.remove();
  }
  let cursor = parent.firstChild;
  for (const [identity, child] of wanted) {
    const node = existing.get(identity) ?? create(identity, child);
    if (node === cursor) cursor = cursor.nextSibling;
    else parent.insertBefore(node, cursor);
    if (child instanceof VirtualElement) update(node, child);
    else if (node.data !== child) node.data = child;
  }
}

// Flattens children into a map by identity. Without a key, a child is identified by its position.
function collect(child, position, wanted) {
  if (Array.isArray(child)) child.forEach((item, index) => collect(item, `${position}/${index}`, wanted));
  else if (child instanceof VirtualElement) wanted.set(`${child.selector} ${child.attributes.key ?? position}`, child);
  else if (child || child === 0) wanted.set(position, String(child));
}

function create(identity, child) {
  let node;
  if (child instanceof VirtualElement) {
    const [tag, ...classes] = child.selector.split(".");
    node = document.createElement(tag);
    if (classes.length) node.className = classes.join(" ");
  } else node = document.createTextNode(child);
  identities.set(node, identity);
  return node;
}

function update(element, description) {
  const previous = descriptions.get(element);
  if (previous === description) return;
  descriptions.set(element, description);
  const { attributes, children } = description;
  for (const name in { ...previous?.attributes, ...attributes }) {
    if (attributes[name] !== previous?.attributes[name]) setAttribute(element, name, attributes[name]);
  }
  // An element that never has children here, such as a chart, manages its own content.
  if (children.length || previous?.children.length) patch(element, children);
  attributes.afterPatch?.(element);
}

function setAttribute(element, name, value) {
  if (name === "key" || name === "afterPatch") return;
  if (name === "style") {
    for (const property in value) element.style.setProperty(property, value[property]);
  } else if (name === "properties") {
    for (const property in value) if (element[property] !== value[property]) element[property] = value[property];
  } else if (name.startsWith("on")) element[name] = value;
  else if (value === undefined || value === null || value === false) element.removeAttribute(name);
  else element.setAttribute(name, value === true ? "" : value);
}
