// Builds and updates the DOM. Strings only ever become text nodes or attribute values, never markup.

const SVG = "http://www.w3.org/2000/svg";
const SVG_TAGS = new Set(["svg", "rect", "polyline", "polygon", "path", "text", "title"]);
const HANDLERS = ["onclick", "onsubmit", "onchange"];

const present = (value) => value !== false && value !== null && value !== undefined;

/** An element. `selector` is a tag with classes, as in `p.note`. False and null children are left out. */
export function h(selector, attributes, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = SVG_TAGS.has(tag) ? document.createElementNS(SVG, tag) : document.createElement(tag);
  element.classList.add(...classes);
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (HANDLERS.includes(name)) element[name] = value;
    else if (present(value)) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat(Infinity).filter(present));
  return element;
}

/** Gives `parent` new content, and keeps focus, selection and scroll position in what has not changed. */
export function render(parent, ...children) {
  const focused = document.activeElement;
  patchChildren(parent, h("div", null, children));
  // A control whose row has moved is a new element. The focus follows the control, not the position.
  if (focused && !focused.isConnected && identity(focused)) {
    const controls = [...parent.querySelectorAll(focused.localName)];
    controls.find((control) => identity(control) === identity(focused))?.focus({ preventScroll: true });
  }
}

function identity(node) {
  return node.dataset?.key ?? node.getAttribute?.("href");
}

function patchChildren(parent, next) {
  const [before, after] = [[...parent.childNodes], [...next.childNodes]];
  after.forEach((node, index) => (index < before.length ? patch(before[index], node) : parent.append(node)));
  before.slice(after.length).forEach((node) => node.remove());
}

function patch(node, next) {
  if (node.nodeName !== next.nodeName || identity(node) !== identity(next)) {
    node.replaceWith(next);
  } else if (node.nodeType === Node.TEXT_NODE) {
    if (node.data !== next.data) node.data = next.data;
  } else {
    for (const name of node.getAttributeNames()) if (!next.hasAttribute(name)) node.removeAttribute(name);
    for (const { name, value } of next.attributes) {
      if (node.getAttribute(name) !== value) node.setAttribute(name, value);
    }
    // After a click the attribute no longer decides. A box with a handler has its state in the view.
    if (node.type === "checkbox" && next.onclick) node.checked = next.checked;
    for (const name of HANDLERS) node[name] = next[name];
    patchChildren(node, next);
  }
}
