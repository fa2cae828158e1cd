// Builds and updates elements. Strings always become text nodes, never markup.

/** @template {Element} E @param {E} element @param {Props} props @param {Child} children @returns {E} */
function fill(element, props, children) {
  for (const [name, value] of Object.entries(props)) {
    if (typeof value === "function") Object.assign(element, { [name]: value });
    else if (value !== undefined && value !== false) element.setAttribute(name, value === true ? "" : String(value));
  }
  for (const node of nodes(children)) element.append(node);
  return element;
}

/** @param {Child} child @returns {Node[]} */
function nodes(child) {
  if (Array.isArray(child)) return child.flatMap(nodes);
  if (child instanceof Node) return [child];
  return child || child === 0 ? [new Text(String(child))] : [];
}

/** @template {keyof HTMLElementTagNameMap} T @param {T} tag @param {Props} props @param {Child[]} children */
export const h = (tag, props = {}, ...children) => fill(document.createElement(tag), props, children);

/** @param {string} tag @param {Props} props @param {Child[]} children */
export const svg = (tag, props, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), props, children);

/** @param {string} name The CSS class. @param {Child[]} children */
export const div = (name, ...children) => h("div", { class: name }, children);

/** @param {string} id */
export const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/** @param {Element} parent @param {Child[]} children */
export const replace = (parent, ...children) => parent.replaceChildren(...nodes(children));

/** @param {Node} node */
const kind = (node) => `${node.nodeName} ${node instanceof Element && node.getAttribute("data-key")}`;

/**
 * Like `replace`, but reuses elements with the same tag and `data-key`, so that live updates keep focus, selection
 * and scroll positions. Of event handlers, only `onclick` is updated.
 * @param {Node} parent @param {Child[]} children
 */
export function patch(parent, ...children) {
  const wanted = nodes(children);
  const kinds = new Set(wanted.map(kind));
  for (const old of [...parent.childNodes]) if (!kinds.has(kind(old))) old.remove();
  let old = parent.firstChild;
  for (const node of wanted) {
    if (old && kind(old) === kind(node)) {
      update(old, node);
      old = old.nextSibling;
    } else {
      parent.insertBefore(node, old);
    }
  }
  while (parent.childNodes.length > wanted.length) parent.lastChild?.remove();
}

/** @param {Node} old @param {Node} node */
function update(old, node) {
  if (old.nodeValue !== node.nodeValue) old.nodeValue = node.nodeValue;
  if (!(old instanceof Element && node instanceof Element)) return;
  node.ariaBusy = old.ariaBusy;
  for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of node.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  if (old instanceof HTMLElement && node instanceof HTMLElement) old.onclick = node.onclick;
  patch(old, [...node.childNodes]);
}
