/* --- the view of the policy --- */
const POLICY_HEADINGS = ["From", "To", "Ports", "Verdict", "Packets", "Last packet", "To allow it"];

/** Show each isolated network: the flows that its rules allow, and those that were denied. */
function showFlows() {
  const picked = cluster.networks.get(view.network), {networks = [], warnings = []} = said.flows ?? {};
  const shown = networks.filter(each => !picked || each.name === picked.name);
  byId("no-policy").hidden = shown.length > 0;
  fill(byId("flows"), shown.map(({name: network, isolated, flows: given, total}) => {
    const flows = given.map(flow => ({...flow, from: partyName(network, flow.from), to: partyName(network, flow.to)}));
    const first = Math.min(...flows.map(flow => flow.first_seen ?? Infinity));
    const notes = [`Isolated: ${isolated.join(", ")}`, ...warnings];
    if (total > flows.length) notes.push(`${flows.length} of ${count(total, "flow")} are drawn`);
    if (first < Infinity) notes.push(`Packets are counted since ${clock(first)}`);
    if (!total) notes.push("No rule allows anything, and nothing has been denied");
    return el("div", {"data-key": network}, el("h3", {}, name(network)), el("p", {class: "faint"}, name(`${notes.join(". ")}.`)),
      el("div", {class: "scroll", tabindex: 0, role: "region", "aria-label": `Flows on ${network}`},
        ...total ? [drawFlows(flows), el("table", {class: "stackable"}, headingRow(POLICY_HEADINGS), ...flows.map(policyRow))] : []));
  }));
}

/** Complete the name of a Compose service to PROJECT/SERVICE, because a rule may use either for the same containers. */
function partyName(network, word) {
  const isThere = ({running, stopped}) => [...running.values()].some(each => each.networks.includes(network)) || [...stopped.values()].some(each => each.network === network);
  const [node, other] = [...cluster.graph.nodes.values()].filter(each => each.name === word && isThere(each));
  return node?.group.kind === "project" && !other ? fullName(node) : word;
}

function policyRow({from, to, ports, verdict, packets, last_seen: last, remedy}, i) {
  const counted = [packets ? packets.toLocaleString("en") : "", last ? clock(last) : ""];
  return stackableRow(i, POLICY_HEADINGS, [name(from), name(to), ports, verdict, ...counted, remedy ? commandLine({text: remedy}) : ""]);
}

/** Draw callers on the left and callees on the right. Each flow has its own row in between, for its label. */
function drawFlows(given) {
  const WIDTH = 900, NODE = 170, LABEL = 250, ROW = 34;
  const flows = [...given].sort((a, b) => alphabet.compare(a.to, b.to) || alphabet.compare(a.from, b.from));
  const height = ROW * flows.length + 8, rowAt = i => 4 + ROW * (i + .5);
  const column = end => {  // each node sits level with its flows, as far as the other nodes leave room
    const level = word => { const own = flows.flatMap((flow, i) => flow[end] === word ? [i] : []); return own.reduce((a, b) => a + b) / own.length; };
    const words = [...new Set(flows.map(flow => flow[end]))].sort((a, b) => level(a) - level(b));
    let last = -1;
    return new Map(words.map((word, i) => [word, rowAt(last = Math.min(Math.max(level(word), last + 1), flows.length - words.length + i))]));
  };
  const box = (x, y, width, tall, words) =>
    [el("rect", {x, y: y - tall / 2, width, height: tall, rx: 6}), el("text", {x: x + width / 2, y}, words)];
  const left = column("from"), right = column("to"), start = (WIDTH - LABEL) / 2, end = WIDTH - NODE - 1;
  const curve = (x1, y1, x2, y2) => `M${x1} ${y1}C${(x1 + x2) / 2} ${y1} ${(x1 + x2) / 2} ${y2} ${x2} ${y2}`;
  const lines = flows.map(({from, to, verdict, ports, packets}, i) => {
    const y = rowAt(i), own = flows.filter(flow => flow.to === to), mark = MARKS[{allowed: "ok", audit: "warn", dropped: "fail"}[verdict]];
    const tip = right.get(to) + (own.indexOf(flows[i]) - (own.length - 1) / 2) * Math.min(9, 24 / own.length);
    return el("g", {class: `flow ${verdict}`},
      el("path", {d: curve(NODE + 1, left.get(from), start, y) + curve(start + LABEL, y, end - 9, tip)}),
      el("polygon", {points: `${end},${tip} ${end - 10},${tip - 4} ${end - 10},${tip + 4}`}),
      ...box(start, y, LABEL, 22, cut(`${mark} ${ports}${packets ? `: ${packets.toLocaleString("en")} ${verdict === "audit" ? "audited" : verdict}` : ""}`, 38)));
  });
  const titles = abbreviate([...left.keys(), ...right.keys()], "14px", NODE - 10);
  const nodes = [[left, 1], [right, end]].flatMap(([places, x]) => [...places].map(([word, y]) =>
    el("g", {class: "node"}, el("title", {}, word), ...box(x, y, NODE, 30, word === "*" ? "anything" : titles.get(word)))));
  const words = flows.map(({from, to, verdict, ports}) => `${from} to ${to}, ${ports}: ${verdict}`).join("; ");
  return el("svg", {viewBox: `0 0 ${WIDTH} ${height}`, role: "img", "aria-label": words}, ...lines, ...nodes);
}
