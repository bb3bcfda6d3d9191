/* --- the graph's view --- */
const GROUP_NODES = 64, NODES_MAX = 1200, EDGES_MAX = 2000, ALERTS = 12;  // maximum items drawn
let layouts = {width: innerWidth};  // and for that width, `all` for the whole graph and `found` for the search

const NODE_MARGINS_PX = 29;  // a node's padding and its mark
const FLOW_HEADINGS = ["From", "To", "Port", "State", "Command"];

const endsOf = item => item.edges ? [item] : [item.from, item.to];
const itemOf = id => cluster.graph.nodes.get(id) ?? cluster.graph.edges.get(id);
const pickable = id => ({"data-key": id, "data-item": id, "aria-pressed": view.item === id});

function positioned({x, y, width, height}, element) {
  element.style.cssText = `left: ${x}px; top: ${y}px; width: ${width}px; height: ${height}px`;
  return element;
}

/** Return the nodes that match the search, and their peers. */
function matchingNodes({words, endpoints}) {
  const {nodes, index} = cluster.graph;
  if (!words) return [...nodes.values()];
  const texts = node => [fullName(node), ...node.parties, ...node.stopped.keys(), ...node.crashes.map(each => each.name)];
  const named = [...nodes.values()].filter(node => texts(node).some(text => text.toLowerCase().includes(words)));
  const matching = unique([...endpoints.map(each => index.get(each.id)).filter(Boolean), ...named]);  // a new endpoint may have no node yet
  return unique([...matching, ...matching.flatMap(node => node.edges.flatMap(endsOf))]);
}

/** Choose the nodes to draw: those that are `needed` or drawn already, and then the most telling, up to the limits. Ended ones give way. */
function drawnNodes(matching, layout, needed) {
  const chosen = new Set(), sizes = new Map(), isGone = node => node.status === "ended";
  const kept = node => layout.cells.has(node.id) && !isGone(node) || needed.includes(node);
  const others = matching.filter(node => !kept(node)).sort((a, b) => isGone(a) - isGone(b) || !a.edges.length - !b.edges.length || byLevel(a, b));
  for (const node of [...matching.filter(kept), ...others]) {
    const size = sizes.get(node.group) ?? 0;
    if ((size >= GROUP_NODES || chosen.size >= NODES_MAX) && !kept(node)) continue;
    sizes.set(node.group, size + 1);
    chosen.add(node);
  }
  return [...chosen];
}

/** Sort nodes by group: those of `troubled` nodes first, then shared ones such as a proxy's, and stopped ones last. */
function byGroup(troubled) {
  const isShared = group => unique(group.nodes.flatMap(node => node.edges.map(edge => edge.to.group))).length > 2;
  const groups = [...cluster.graph.groups.values()].sort((a, b) => byLevel(a, b) || byName(a, b));
  const ranks = new Map(unique([...troubled.map(node => node.group), ...groups.filter(isShared), ...groups]).map((group, i) => [group, i]));
  return (a, b) => ranks.get(a.group) - ranks.get(b.group);
}

function showGraph(found) {
  if (!said.traffic) return;  // the first layout needs the edges
  const {graph, alerts} = cluster, picked = itemOf(view.item), matching = matchingNodes(found);
  const layout = layouts[found.words ? "found" : "all"] ??= new Layout(byId("graph").clientWidth);
  const troubled = alerts.slice(0, ALERTS).flatMap(({id}) => endsOf(itemOf(id)));
  const nodes = drawnNodes(matching, layout, picked ? [...troubled, ...endsOf(picked)] : troubled).sort(byGroup(troubled));
  layout.update(nodes, said.now.time);
  const drawn = new Set(nodes), edges = [...graph.edges.values()].filter(edge => endsOf(edge).every(node => drawn.has(node))).sort(byState);
  const related = new Set(picked ? [picked, ...(picked.edges ?? [picked]).flatMap(edge => [edge, ...endsOf(edge)])] : []);
  const emphasis = item => !picked ? "" : related.has(item) ? "related" : "other";
  byId("graph").style.height = `${layout.height}px`;
  fill(byId("cards"), layout.cards.filter(card => graph.groups.has(card.group) && card.cells.some(cell => cell.taken)).map(drawCard));
  const titles = nodeTitles(nodes, layout);
  fill(byId("nodes"), nodes.map(node => positioned(layout.cells.get(node.id), drawNode(node, titles.get(node.group).get(node.name), emphasis))));
  fill(byId("edges"), edges.slice(0, EDGES_MAX).reverse().map(edge => drawEdge(edge, layout, emphasis(edge))));
  showGraphNotes([
    !nodes.length && (found.words ? "Nothing matches the search" : "No container is attached yet"),
    nodes.length < matching.length && `${nodes.length} of ${count(matching.length, "node")} are drawn. Search to find the others`,
    edges.length > EDGES_MAX && `${EDGES_MAX} of ${count(edges.length, "line")} are drawn. Search to find the others`,
  ]);
}

function showGraphNotes(limits) {
  const {warnings, cut, look_back_s: back} = said.traffic;
  const notes = [...limits, cut && "The list of flows is cut, so some lines are missing", ...warnings, ...said.stopped?.warnings ?? []];
  fill(byId("graph-notes"), unique(notes.filter(Boolean)).map(note => el("li", {"data-key": note}, name(note))));
  byId("look-back").textContent = back ? `Looks back: TCP ${back.tcp} s, UDP and DNS ${back.datagrams} s, denials ${back.denied} s` : "";
}

function drawCard(card) {
  const group = cluster.graph.groups.get(card.group);
  return positioned(card, el("div", {"data-key": `${card.x} ${card.y}`, "data-level": group.level},
    el("strong", {}, name(group.name)), el("span", {class: "faint"}, group.kind === "project" ? "" : ` ${group.kind}`)));
}

/** Return each group's names, shortened to fit their nodes. */
function nodeTitles(nodes, {cells}) {
  const groups = new Map();
  for (const node of nodes) ensure(groups, node.group, []).push(node);
  return new Map([...groups].map(([group, own]) =>
    [group, abbreviate(own.map(node => node.name), "bold 13px", cells.get(own[0].id).width - NODE_MARGINS_PX)]));
}

function drawNode(node, title, emphasis) {
  const {id, kind, level, status, where, badge} = node, words = `${fullName(node)}: ${[badge, status, where].filter(Boolean).join(", ")}`;
  const lines = ["stopped", "finished"].includes(status) ? where.split(/ (?=until )/) : [where, status];
  const mark = MARKS[level] ?? {finished: "✓", stopped: "■"}[status] ?? "";
  const classes = `${kind} ${node.running.size > 1 ? "replicas" : ""} ${emphasis(node)}`;
  return el("button", {...pickable(id), class: classes, "data-level": level, title: words, "aria-label": words},
    el("strong", {}, el("i", {}, mark), name(title)),
    ...lines.map((line, i) => el("span", {}, i === 1 && badge ? el("b", {}, badge) : "", name(line))));
}

/** Draw an edge. A node that calls much of another group, as Prometheus does, has one line to that card until it is picked. */
function drawEdge(edge, {cells, lanes}, emphasis) {
  const {id, from, to, state, flows} = edge, far = from.group !== to.group, failure = FAILURES[state];
  const bundled = far && !failure && emphasis !== "related" && from.edges.filter(each => each.to.group === to.group).length > 2;
  const hub = bundled || from.edges.length >= to.edges.length ? from : to;  // its lines share a lane
  const lane = far ? ensure(lanes, cells.get(hub.id), lanes.size) : 0;
  const {d, head, x, y, room} = route(cells.get(from.id), cells.get(to.id), lane, bundled);
  const ports = unique(flows.filter(flow => flow.state === state).map(flow => flow.port.replace("/tcp", "") || "DNS"));
  const seen = state === "past" && flows.length > 0 && clock(flows.at(-1).seen), width = text => 10 + 6 * text.length;
  let choices = seen ? [`seen ${seen}`, seen] : [ports.join(", ")];  // the first that fits is the label
  if (failure) choices = [failure.join(" "), failure[0]];
  else if (bundled) choices = [cut(from.name, 10)];
  else if (far && emphasis !== "related") choices = [];
  const text = choices.find(each => width(each) <= Math.min(room, 100)) ?? failure?.[0];
  const words = `${[fullName(from), "→", fullName(to), ...ports.slice(0, 4)].join(" ")}: ${seen ? `last seen ${seen}` : state}`;
  const classes = `${far ? `far lane${lane % LANES}` : ""} ${emphasis}`;
  return el("g", {...pickable(id), "data-item": bundled ? from.id : id, "data-state": state, class: classes, role: "button", tabindex: bundled ? -1 : 0},
    el("title", {}, bundled ? `${fullName(from)} → ${to.group.name}` : words),
    el("path", {class: "target", d}), el("path", {class: "wire", d}), el("path", {class: "head", d: head}),
    ...text ? [el("rect", {x: x - width(text) / 2, y: y - 7, width: width(text), height: 14, rx: 7}), el("text", {x, y}, text)] : []);
}

/** List the problems in the header, where they are visible however far the page is scrolled. */
function showAlerts() {
  const {alerts, problems} = cluster;
  const items = alerts.slice(0, ALERTS).map(({id, level, text, where}) =>
    el("button", {...pickable(id), class: level}, `${MARKS[level]} `, name(where ? `${text} · ${where}` : text)));
  if (alerts.length > ALERTS) items.push(el("span", {"data-key": "more"}, `and ${alerts.length - ALERTS} more`));
  fill(byId("alerts"), items);
  byId("all-alerts").hidden = byId("alerts").firstChild?.offsetTop === byId("alerts").lastChild?.offsetTop;
  Object.assign(byId("host-problems"), {className: problems[0]?.level ?? "", textContent: problems.length || ""});
}

/** Describe a node or an edge: its containers and services, and its flows with their commands. */
function itemDetails(item) {
  const flows = (item.edges ?? [item]).flatMap(edge => edge.flows.map(flow => ({...flow, edge}))).sort(byState);
  const lines = [el("strong", {}, name(endsOf(item).map(fullName).join(" → ")), item.status ? `: ${item.status}` : "")];
  if (item.edges) lines.push(...nodeDetails(item));
  if (item.state === "backend") lines.push("This is a backend of the service. Calls to the service end at the service's node.");
  if (item.state === "past" && !flows.length) lines.push("This was a backend of the service.");
  if (flows.length > ROWS) lines.push(`${ROWS} of ${count(flows.length, "flow")}. meshctl flows lists the others.`);
  return [...lines.map(line => el("div", {}, line)), ...flows.length ? [el("table", {class: "stackable"}, headingRow(FLOW_HEADINGS), ...flows.slice(0, ROWS).map(flowRow))] : []];
}

function nodeDetails(node) {
  const {running, stopped, crashes, services, ended} = node;
  const lines = [
    ...crashes.map(each => `${each.name} on ${each.host}: ${each.reason}`),
    ...[...stopped.values()].map(each => `${each.name} ${lastRan(each)}${each.exit_code == null ? "" : ` (exit code ${each.exit_code})`}`),
    ...[...running.values()].sort((a, b) => !a.problem - !b.problem).map(each => `${each.name} on ${each.host}, ${each.ips.join(", ")}: ${each.problem || "ready"}`),
  ];
  if (ended && !lines.length) lines.push(`It ${lastRan(ended)}`);
  if (node.status === "ended" && node.level === "warn") lines.push("The last calls to it failed. Calls to its address may still fail unseen, because no packet is sent.");
  if (lines.length > BACKENDS) lines.splice(BACKENDS, Infinity, `and ${lines.length - BACKENDS} more`);
  lines.push(...services.map(each => `Service ${each.name} on ${each.network}: ${[...each.ips, ...each.ports].join(", ")}`));
  return [...lines.map(name), ...nodeCommands(node).slice(0, BACKENDS).map(each => commandLine(each))];
}

function flowRow(flow, i) {
  const counts = [
    ...["open", "closed", "unanswered"].filter(key => flow[key]).map(key => `${flow[key]} ${key}`),
    ...[[flow.denied_packets, "dropped"], [flow.audited_packets, "audited"]].filter(([packets]) => packets).map(([packets, verb]) => `${count(packets, "packet")} ${verb}`),
  ];
  const state = flow.seen ? `last seen ${clock(flow.seen)} (${flow.was} then)` : [FAILURES[flow.state]?.join(" ") ?? flow.state, counts.join(", ")].filter(Boolean).join(": ");
  const examine = flowCommand(flow, flow.edge);
  const commands = el("div", {}, examine ? commandLine(examine) : "", flow.remedy && !flow.seen ? commandLine({text: flow.remedy}, "To allow it: ") : "");
  const ends = ["from", "to"].map(end => name(flow[end].name + (flow[end].stopped && flow.edge[end].running.size ? " (a former container)" : "")));
  return stackableRow(i, FLOW_HEADINGS, [...ends, name(flow.via ? `${flow.port} via ${flow.via}` : flow.port), state, commands]);
}
