/** Builds and updates elements. Strings always become text nodes, so names from peers are never parsed as HTML. */

/** @typedef {Node | string} Child */

/**
 * @param {string} tag
 * @param {Record<string, string>} attributes
 * @param {Child[]} children
 */
export function element(tag, attributes, ...children) {
  const created = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) created.setAttribute(name, value);
  created.append(...children);
  return created;
}

/** @type {(classes: string, ...children: Child[]) => HTMLElement} */
export const span = (classes, ...children) => element("span", { class: classes }, ...children);

/**
 * A name that selects its node when clicked.
 * @type {(node: import("./model.js").MeshNode) => HTMLElement}
 */
export const nodeButton = (node) => element("button", { class: "peer", "data-peer": node.id }, node.name);

/** @param {string} selector */
export function find(selector) {
  const found = document.querySelector(selector);
  if (!(found instanceof HTMLElement)) throw new Error(`the page has no ${selector}`);
  return found;
}

/**
 * Gives `parent` these children. Only what differs is changed, so that focus and text selection survive a refresh.
 * @param {Element} parent
 * @param {Child[]} children
 */
export function patch(parent, children) {
  const current = [...parent.childNodes];
  children.forEach((child, index) => {
    const wanted = typeof child === "string" ? new Text(child) : child;
    const present = current[index];
    if (!present) parent.append(wanted);
    else if (!present.isEqualNode(wanted)) update(present, wanted);
  });
  for (const surplus of current.slice(children.length)) surplus.remove();
}

/**
 * Keeps an element that differs only in its classes and content, and replaces any other.
 * @param {ChildNode} present
 * @param {Node} wanted
 */
function update(present, wanted) {
  if (present instanceof Element && wanted instanceof Element) {
    if (wanted.hasAttribute("class")) present.className = wanted.className;
    if (present.cloneNode().isEqualNode(wanted.cloneNode())) return patch(present, [...wanted.childNodes]);
  }
  present.replaceWith(wanted);
}
