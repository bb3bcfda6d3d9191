/* --- the user's search and selection, and the panel that describes them --- */
const UNPICKED = {host: "", network: "", service: "", item: ""};  // `item` is a node or edge of the graph
const view = {tab: "graph", words: "", ...UNPICKED, path: null, rows: ROWS};
let cluster = null;  // computed from `said` by derive()

/** Return the endpoints that match the search field and the selection, and the ids of their hosts. */
function search() {
  const {hosts, networks} = cluster;
  const words = view.words.trim().toLowerCase();
  const has = (id, ...texts) => id.startsWith(words) || texts.some(text => text.toLowerCase().includes(words));
  const named = new Set([...hosts.values()].filter(each => has(each.id, each.name, each.address)).map(each => each.id));
  const meant = new Set([...networks.values()].filter(each => has(each.id, each.name, ...each.subnets)).map(each => each.id));
  const backendsOf = service => service.backends.map(each => each.id), picked = cluster.services.get(view.service);
  const selected = picked && new Set(backendsOf(picked));
  const services = [...cluster.services.values()].filter(each => words && has(each.id, each.name, ...each.ips));
  const behind = new Set(services.flatMap(backendsOf));
  const matching = said.records.endpoints.filter(each => (!selected || selected.has(each.id)) &&
    (!view.host || each.host_id === view.host) && (!view.network || each.network_id === view.network) &&
    (!words || named.has(each.host_id) || meant.has(each.network_id) || behind.has(each.id) ||
      has(each.id, each.name ?? "", each.mac ?? "", ...each.aliases ?? [], ...each.ips ?? [], ...labels(each))));
  const exact = !words ? [] : matching.filter(({name = "", ips = []}) => name.toLowerCase() === words || ips.some(ip => ip.split("/")[0] === words));
  const found = exact.length ? exact : matching;
  const lit = new Set(found.map(each => each.host_id));
  if (words && !view.network) named.forEach(id => lit.add(id));
  return {endpoints: found, lit: words || view.network || picked ? lit : new Set(hosts.keys()), words, services};
}

function render() {
  cluster = said.now && said.records ? derive() : null;
  if (cluster) {
    cluster.graph = new Graph();
    cluster.alerts = graphProblems(cluster.graph);
  }
  showView();
}

function showView() {
  showBanner();
  for (const tab of document.querySelectorAll("[data-tab]")) tab.setAttribute("aria-current", tab.dataset.tab === view.tab);
  for (const panel of document.querySelectorAll("[data-view]")) panel.hidden = panel.dataset.view !== view.tab;
  if (!cluster) return;
  const found = search(), parts = {
    graph: [showGraph],
    hosts: [showProblems, showHosts, showRing, showNetworks, showServices],
    policy: [showFlows],
    tables: [showProjects, showTables],
  };
  for (const show of [showAlerts, ...parts[view.tab], showPicked]) show(found);
}

function renderAll() {
  render();
  if (cluster && view.tab === "hosts") showPaths();  // 300 hosts have 90,000 paths
}
function showPicked(found) {
  const item = view.tab === "graph" && itemOf(view.item), lines = item ? itemDetails(item) : foundDetails(found);
  lines.forEach((line, i) => { line.dataset.key = `${line.tagName} ${i}`; });
  byId("picked").hidden = !lines.length;
  fill(byId("found"), lines);
}

function foundDetails({endpoints, lit, words}) {
  const {hosts, networks} = cluster;
  const host = hosts.get(view.host), network = networks.get(view.network), lines = [];
  const line = (...parts) => lines.push(el("div", {}, ...parts));
  if (host) {
    line(el("strong", {}, name(host.name)), ` ${host.address}, ${[notes(host), ...roles(host)].join(", ")}`, host.via || host.path_reason ? `, ${routeText(host.via, host.path_reason)}` : "", ...rtt(host).map(time => `, round trip ${time}`), host.path_mtu ? `, packets up to ${host.path_mtu} bytes` : "");
    host.problems.forEach(problem => line("! ", name(problem)));
  }
  if (network) line(el("strong", {}, name(network.name)), ` ${network.driver} ${network.subnets.join(", ")}, MTU ${network.mtu}`);
  const service = cluster.services.get(view.service);
  if (service) {
    line(el("strong", {}, name(service.name)), ` ${service.ips.join(", ")}, selects `, name(service.selector.join(",") || (service.label ? "the containers that declare it" : "its own name")), service.check ? `, check ${service.check}` : "");
    for (const each of service.backends.filter(backend => backend.reason).slice(0, 4)) line("! ", name(each.endpoint), " on ", name(each.host), `: ${each.reason}`);
  }
  if (host || network || service || words) line(count(endpoints.length, "endpoint"), host ? "" : ` on ${count(lit.size, "host")}`);
  if (host || words) {
    for (const each of endpoints.slice(0, 4)) {
      const there = hosts.get(each.host_id);
      line(name(label(each)), ` ${(each.ips ?? []).join(", ")} on `, name(networks.get(each.network_id)?.name ?? "?"), ...there && !host ? [" at ", hostLink(there)] : []);
    }
  }
  return lines;
}
