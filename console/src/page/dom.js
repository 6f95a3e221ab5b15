// Describing elements, and making the document match a description.
//
// This is the only module that creates nodes. A string always becomes a text node or an attribute's
// value, and is never parsed as markup. Nodes are updated in place, so a live update keeps the
// focus, selected text, the contents of inputs and open `<details>` elements.

const HTML = "http://www.w3.org/1999/xhtml";
const SVG = "http://www.w3.org/2000/svg";

// The characters that cannot be seen or that reorder the text around them, except for line feeds.
const HIDDEN_CHARACTERS = /(?!\n)[\p{Cc}\p{Bidi_Control}\p{Zl}\p{Zp}\u200b\u2060\ufeff]/gu;

/** The identity that each node has among its siblings, and the properties that it was given. */
const rendered = new WeakMap();

/** Replaces control and bidirectional characters with escapes such as `\u202e`. */
export function visible(text) {
  return text.replace(HIDDEN_CHARACTERS, (character) => {
    const code = character.codePointAt(0).toString(16);
    return `\\u${code.padStart(4, "0")}`;
  });
}

/**
 * Describes an HTML element.
 *
 * `props` has attributes, event handlers such as `onclick`, and optionally a `key` that identifies
 * an item of a list. A child is a description, a string, a number or an array of children.
 * Attributes and children that are `null`, `undefined` or `false` are left out.
 */
export function h(tag, props = {}, ...children) {
  return { namespace: HTML, tag, props, children };
}

/** Describes an SVG element; see `h`. */
export function svg(tag, props = {}, ...children) {
  return { namespace: SVG, tag, props, children };
}

/** Makes the children of `parent` match a description. */
export function render(parent, children) {
  const unused = new Map();
  for (const node of parent.childNodes) {
    unused.set(rendered.get(node).id, node);
  }

  const nodes = [];
  for (const { id, child } of flatten(children, "")) {
    const node = unused.get(id) ?? create(id, child);
    unused.delete(id);
    update(node, child);
    nodes.push(node);
  }

  unused.forEach(remove);
  arrange(parent, nodes);
}

function isAbsent(value) {
  return value === null || value === undefined || value === false;
}

/**
 * Lists the children with their identities. Absent children keep their places in the numbering, so
 * one that appears does not change the identities of the others.
 */
function* flatten(children, path) {
  for (const [index, child] of [children].flat().entries()) {
    if (Array.isArray(child)) {
      yield* flatten(child, `${path}${index}.`);
    } else if (!isAbsent(child)) {
      yield { id: JSON.stringify([path, child.props?.key ?? index, child.tag]), child };
    }
  }
}

function create(id, child) {
  const node = child.tag
    ? document.createElementNS(child.namespace, child.tag)
    : document.createTextNode("");

  rendered.set(node, { id, props: {} });
  return node;
}

function update(node, child) {
  if (!child.tag) {
    // Assigning the same text would clear a selection in it.
    const text = visible(String(child));
    if (node.textContent !== text) {
      node.textContent = text;
    }
    return;
  }

  // The options of a `<select>` must exist before its value is set.
  render(node, child.children);

  const state = rendered.get(node);
  for (const name of Object.keys({ ...state.props, ...child.props })) {
    if (name !== "key" && child.props[name] !== state.props[name]) {
      setProperty(node, name, child.props[name]);
    }
  }
  state.props = child.props;
}

function setProperty(element, name, value) {
  if (name.startsWith("on") || ["value", "checked", "indeterminate"].includes(name)) {
    if (element[name] !== value) {
      element[name] = value;
    }
  } else if (isAbsent(value)) {
    element.removeAttribute(name);
  } else {
    element.setAttribute(name, visible(String(value)));
  }
}

function remove(node) {
  // Otherwise a keyboard user would have to start again at the top of the page.
  if (node.contains(document.activeElement)) {
    node.parentNode.closest("[tabindex]")?.focus({ preventScroll: true });
  }
  node.remove();
}

function arrange(parent, nodes) {
  if (nodes.every((node, index) => node === parent.childNodes[index])) {
    return;
  }

  // Moving a node takes away its focus and its selection, so the others move around that one.
  const inUse = findNodeInUse(parent);
  let next = parent.firstChild;

  for (const node of nodes) {
    if (node === next || node === inUse) {
      next = node.nextSibling;
    } else {
      parent.insertBefore(node, next);
    }
  }
}

function findNodeInUse(parent) {
  if (!parent.isConnected) {
    return undefined;
  }

  const children = [...parent.childNodes];
  const containing = (node) => children.find((child) => child.contains(node));
  return containing(document.activeElement) ?? containing(getSelection().anchorNode);
}
