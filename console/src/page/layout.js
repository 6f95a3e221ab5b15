// Places the nodes of a directed graph on a grid, so that edges run from left to right.

/**
 * `ids` are the nodes, and each edge has the ids `from` and `to`. Returns a map from each id to its
 * `column` and `row`. Only an edge that closes a cycle does not lead to a later column.
 */
export function layOut(ids, edges) {
  const nodes = new Map(ids.map((id) => [id, { targets: [], column: 0, row: 0, parent: null }]));
  for (const { from, to } of edges) {
    nodes.get(from).targets.push(nodes.get(to));
  }

  const all = [...nodes.values()];
  assignColumns(sortTopologically(all));

  let nextRow = 0;
  for (const root of all.filter((node) => !node.parent)) {
    nextRow = assignRows(root, nextRow);
  }
  return nodes;
}

/** Returns the nodes so that each is before its targets, except where an edge closes a cycle. */
function sortTopologically(nodes) {
  const visited = new Set();
  const order = [];

  function visit(node) {
    if (!visited.has(node)) {
      visited.add(node);
      node.targets.forEach(visit);
      order.unshift(node);
    }
  }

  // Starting at the sources opens a cycle at the node where records enter it.
  const targets = new Set(nodes.flatMap((node) => node.targets));
  nodes.filter((node) => !targets.has(node)).forEach(visit);
  nodes.forEach(visit);
  return order;
}

/** Puts each node directly after its rightmost source, which becomes its parent. */
function assignColumns(order) {
  const placed = new Set();

  for (const node of order) {
    placed.add(node);

    for (const target of node.targets) {
      if (!placed.has(target) && target.column <= node.column) {
        target.column = node.column + 1;
        target.parent = node;
      }
    }
  }
}

/** Gives a node and its descendants rows of their own, and returns the next free row. */
function assignRows(node, row) {
  node.row = row;

  let nextRow = row;
  for (const child of node.targets.filter((target) => target.parent === node)) {
    nextRow = assignRows(child, nextRow);
  }
  return Math.max(nextRow, row + 1);
}
