// Builds elements, and updates the page in place. Texts enter the page only as text nodes, because keys are
// untrusted input.

/**
 * @param {string} tag
 * @param {Record<string, string | number>} attributes
 * @param {...(Node | string)} children
 * @returns {Element}
 */
export function element(tag, attributes, ...children) {
  const isDrawing = ["svg", "path", "line"].includes(tag);
  const made = isDrawing ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, String(value));
  made.append(...children);
  return made;
}

/**
 * Identifies each node by its tag, its attribute `data-key`, and its position among the nodes with the same two.
 * @param {Iterable<Node>} nodes
 * @returns {Map<string, Node>}
 */
function byKey(nodes) {
  /** @type {Map<string, number>} */
  const counts = new Map();
  return new Map([...nodes].map((node) => {
    const name = `${node.nodeName} ${node instanceof Element ? node.getAttribute("data-key") : ""}`;
    counts.set(name, (counts.get(name) ?? 0) + 1);
    return [`${counts.get(name)} ${name}`, node];
  }));
}

/**
 * @param {Node} node
 * @param {Node} wanted a node with the same key
 */
function updateNode(node, wanted) {
  if (!(node instanceof Element && wanted instanceof Element)) {
    if (node.nodeValue !== wanted.nodeValue) node.nodeValue = wanted.nodeValue;
    return;
  }
  for (const name of node.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) node.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  // The tooltip function of a chart is not an attribute.
  if ("describe" in wanted) Object.assign(node, { describe: wanted.describe });
  update(node, wanted.childNodes);
}

/**
 * Makes the children of `parent` equal to `children`, and changes only what differs. Nodes that remain keep their
 * selection, focus and scroll position, and a click that began on them still completes.
 * @param {Element} parent
 * @param {Iterable<Node>} children
 */
export function update(parent, children) {
  const [existing, wanted] = [byKey(parent.childNodes), byKey(children)];
  for (const [key, node] of existing) {
    if (!wanted.has(key)) parent.removeChild(node);
  }
  let next = parent.firstChild;
  for (const [key, child] of wanted) {
    const node = existing.get(key) ?? child;
    if (node !== child) updateNode(node, child);
    if (node === next) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}
