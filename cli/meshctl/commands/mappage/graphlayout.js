/* --- the graph's geometry: shelves of cards, each a grid of one group's nodes --- */
const COLUMN_PX = {least: 160, most: 290}, ROW_PX = 68, NODE_PX = 54, TITLE_PX = 32, GAP_PX = 24;
const LAYERS_MAX = 5, LAYER_ROWS = 6;  // longer chains of calls and taller layers are wrapped
const LANES = 4, LANE_PX = 4;  // for parallel lines between cards
const RESERVED_S = 120;  // how long a missing node keeps its cell, for example while its container is recreated

const callersOf = node => node.edges.filter(({from}) => from !== node && from.group === node.group).map(edge => edge.from);

/** Return the layer of each node that has an edge in its group: the length of the longest chain of calls to it. */
function layersOf(nodes) {
  const layers = new Map(), given = new Set(nodes);
  const visit = node => {
    if (!layers.has(node)) {
      layers.set(node, -1);  // ends a cycle
      layers.set(node, 1 + Math.max(-1, ...callersOf(node).filter(each => given.has(each)).map(visit)));
    }
    return layers.get(node);
  };
  nodes.filter(node => node.edges.some(({from, to}) => from.group === to.group)).forEach(visit);
  for (const [node, layer] of layers) {  // move each first caller next to its nearest callee
    const callees = node.edges.map(({to}) => layers.get(to)).filter(each => each > 0);
    if (!layer && callees.length) layers.set(node, Math.min(...callees) - 1);
  }
  return layers;
}

/** Assigns each node a cell, which it keeps for as long as it exists. */
class Layout {
  shelves = [];
  cells = new Map();  // by node id
  lanes = new Map();  // by the cell whose lines use the lane

  constructor(width) {
    this.width = width - GAP_PX;  // the left margin carries the lines between shelves
    this.columns = Math.max(2, Math.floor(this.width / COLUMN_PX.least));
  }

  get cards() { return this.shelves.flatMap(shelf => shelf.cards); }

  /** Place the new nodes among `nodes`. A full card grows by a row, which shifts the shelves below it. */
  update(nodes, now) {
    const ids = new Set(nodes.map(node => node.id)), added = new Map();
    for (const [id, cell] of this.cells) {
      cell.missingSince = ids.has(id) ? null : cell.missingSince ?? now;
      cell.taken = ids.has(id) || now - cell.missingSince < RESERVED_S;
      if (!cell.taken) this.cells.delete(id);
    }
    while (this.shelves.at(-1)?.cards.every(card => !card.cells.some(cell => cell.taken))) this.shelves.pop();
    for (const node of nodes) if (!this.cells.has(node.id)) ensure(added, node.group, []).push(node);
    for (const [group, own] of added) {
      const layers = layersOf(own);
      own.sort((a, b) => (layers.get(a) ?? own.length) - (layers.get(b) ?? own.length) || byLevel(a, b) || byName(a, b));
      const card = this.cards.find(each => each.group === group.id) ?? this.addCard(group, own.length, [...layers.values()]);
      for (const node of own) this.place(node, card, layers.get(node));
    }
    this.measure();
  }

  addCard(group, size, layers) {
    const depth = Math.min(Math.max(0, ...layers) + 1, LAYERS_MAX);
    const columns = Math.min(Math.max(2, depth, Math.ceil(Math.sqrt(size))), this.columns);
    const tallest = Math.max(0, ...layers.map(layer => layers.filter(each => each === layer).length));
    let shelf = this.shelves.find(each => !each.pitch && each.columns + columns <= this.columns);
    if (!shelf) this.shelves.push(shelf = {cards: [], columns: 0, rows: 0});
    shelf.cards.push({group: group.id, shelf, columns, start: shelf.columns, cells: []});
    shelf.columns += columns;
    shelf.rows = Math.max(shelf.rows, Math.min(tallest, LAYER_ROWS), Math.ceil(size / columns));
    return shelf.cards.at(-1);
  }

  freeCells(card) {
    const {cells, columns, shelf} = card;
    for (let i = cells.length; i < columns * shelf.rows; i++) cells.push({card, column: i % columns, row: Math.floor(i / columns)});
    return cells.filter(cell => !cell.taken);
  }

  /** Put a node to the right of its callers. A stopped node has often lost its edges, and is most likely a callee. */
  place(node, card, layer) {
    if (!this.freeCells(card).length) card.shelf.rows++;
    const callers = callersOf(node).map(each => this.cells.get(each.id)).filter(cell => cell?.card === card);
    const column = Math.max(layer ?? (["stopped", "crashed"].includes(node.status) ? card.columns : 0), ...callers.map(cell => cell.column + 1));
    const row = callers.reduce((sum, cell) => sum + cell.row / callers.length, 0);
    const distance = cell => Math.abs(cell.column - column) * card.shelf.rows + Math.abs(cell.row - row);
    const [cell] = this.freeCells(card).sort((a, b) => distance(a) - distance(b));
    this.cells.set(node.id, Object.assign(cell, {taken: true, missingSince: null}));
  }

  /** Compute the boxes of cards and cells. A shelf's cards are stretched to fill it, so it takes no further cards. */
  measure() {
    this.height = GAP_PX;
    for (const shelf of this.shelves) {
      const pitch = shelf.pitch = Math.min((this.width + GAP_PX / 2) / shelf.columns, COLUMN_PX.most);
      const width = Math.max(124, pitch * .6), height = TITLE_PX + shelf.rows * ROW_PX;
      for (const card of shelf.cards) {
        Object.assign(card, {x: GAP_PX + card.start * pitch, y: this.height, width: card.columns * pitch - GAP_PX / 2, height});
        const step = (card.width - 1.5 * GAP_PX - width) / (card.columns - 1);
        for (const cell of card.cells) {
          Object.assign(cell, {x: card.x + GAP_PX * .8 + cell.column * step, y: card.y + TITLE_PX + cell.row * ROW_PX, width, height: NODE_PX});
        }
      }
      this.height += height + GAP_PX;
    }
  }
}

/** Route a line between two cells without crossing a third, or with `toCard` only as far as the second cell's card.
    Return its path `d`, its arrowhead, and the position of its label with the `room` there. */
function route(from, to, lane, toCard) {
  const sameCard = from.card === to.card, x1 = from.x + from.width, x2 = to.x - 6;
  const arrow = y => `M${to.x} ${y}l-8 -4v8z`;
  if (sameCard && to.column === from.column + 1) {
    const tilt = Math.max(-2, Math.min(to.row - from.row, 2)) * 9, x = (x1 + x2) / 2;
    const y1 = from.y + NODE_PX / 2 + tilt, y2 = to.y + NODE_PX / 2 - tilt;
    return {d: `M${x1} ${y1}C${x} ${y1} ${x} ${y2} ${x2} ${y2}`, head: arrow(y2), x, y: (y1 + y2) / 2, room: x2 - x1 - 14};
  }
  const offset = (lane % LANES + 1.5) * LANE_PX, exit = x1 + 2 + offset, entry = x2 - 8;
  const below = sameCard && from.row > to.row, y1 = from.y + (sameCard && from.row < to.row ? NODE_PX - 10 : 10), y2 = to.y + (below ? NODE_PX - 10 : 10);
  const y = sameCard ? to.y + (NODE_PX + (below ? ROW_PX : -ROW_PX)) / 2 : to.card.y - offset;
  const points = [[x1, y1], [exit, y1]];
  if (from.card.shelf === to.card.shelf) points.push([exit, y]);
  else points.push([exit, from.card.y - offset], [GAP_PX - offset, from.card.y - offset], [GAP_PX - offset, y]);
  if (toCard) {
    const x = to.card.x + to.card.width - 48 - lane % LANES * 72;
    return {d: rounded([...points, [x, y], [x, to.card.y + 4]]), head: `M${x} ${to.card.y + 10}l-4 -8h8z`, x, y: to.card.y + 18, room: Infinity};
  }
  const x = (points.at(-1)[0] + entry) / 2;
  return {d: rounded([...points, [entry, y], [entry, y2], [x2, y2]]), head: arrow(y2), x: Math.max(x, 50), y, room: Infinity};
}

/** Return a path through `points`, with rounded corners. */
function rounded(points) {
  const near = (corner, other) => corner.map((value, axis) => value + Math.max(-8, Math.min((other[axis] - value) / 2, 8)));
  const corners = points.slice(1, -1).map((corner, i) => `L${near(corner, points[i])}Q${corner} ${near(corner, points[i + 2])}`);
  return `M${points[0]}${corners.join("")}L${points.at(-1)}`;
}
