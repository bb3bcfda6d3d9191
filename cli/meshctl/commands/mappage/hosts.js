/* --- the view of hosts, networks, services and paths --- */
const PROBLEMS = 20, PATHS = 20, SERVICES = 60;  // maximum items shown per list
const RING_MOST = 6, RING_PX = 900;  // with more hosts or a smaller window, use a grid and a path matrix
const SHORT = {some: 17, many: 9};  // characters that fit

function showProblems() {
  const {problems} = cluster, more = problems.length - PROBLEMS;
  const items = problems.slice(0, PROBLEMS).map(problemItem);
  if (more > 0) items.push(el("li", {"data-key": "more"}, `and ${count(more, "more problem")}: see the table of hosts`));
  fill(byId("problems"), items);
}

function problemItem({key, level, text, remedy, hosts}) {
  const line = el("div", {}), more = hosts.size - 5, repeated = remedy && text.endsWith(`: ${remedy}`);
  [...hosts].slice(0, 5).forEach((host, i) => line.append(i ? ", " : "", hostLink(host)));
  line.append(more > 0 ? ` and ${count(more, "other")}` : "", hosts.size ? ": " : "", name(repeated ? text.slice(0, -remedy.length - 2) : text));
  if (remedy) line.append(" → ", el("code", {tabindex: 0}, remedy));
  return el("li", {"data-key": key}, el("span", {class: `mark ${level}`, role: "img", "aria-label": level === "fail" ? "Failure" : "Warning"}, MARKS[level]), line);
}

const hostLink = host => el("a", {href: "#hosts", "data-host": host.id}, name(host.name));

function showHosts({lit}) {
  const {hosts, short, status} = cluster;
  const grid = byId("hosts"), size = hosts.size > 80 ? "many" : hosts.size > 12 ? "some" : "few", legend = byId("legend");
  legend.hidden = size !== "some";
  legend.querySelector("bdi").textContent = short(status.host.name);
  grid.className = `tiles ${size}`;
  fill(grid, [...hosts.values()].map(host => {
    const endpoints = host.endpoints.filter(each => !view.network || each.network_id === view.network).length.toLocaleString("en");
    const mark = host.level === "ok" ? "" : `${MARKS[host.level]} `, title = cut(short(host.name), SHORT[size]);
    const lines = {
      few: () => [name(host.name), `${mark}${notes(host)} · ${host.address}`, ...roles(host), ...contents(host)],
      some: () => [name(title), mark + [endpoints, ...rtt(host)].join(" · ")],
      many: () => [name(mark + title)],
    }[size]();
    return el("button", {
      class: `${host.level} ${lit.has(host.id) ? "" : "other"}`, title: host.name, "data-key": host.id, "data-host": host.id,
      "aria-pressed": view.host === host.id, tabindex: tabStop(grid, hosts, host.id),
      "aria-label": `${host.name}: ${[notes(host), ...roles(host), ...host.problems].join("; ")}. ${endpoints} endpoints`,
    }, lines[0], ...lines.slice(1).map(line => el("span", {class: "faint"}, line)));
  }));
}

/** Lay out a small cluster as a ring, with a line for each path between two hosts. */
function showRing() {
  const {hosts} = cluster;
  const size = hosts.size, grid = byId("hosts"), {order, time, lost, via, route} = measured(), lines = [], texts = [];
  const fits = size > 1 && size <= RING_MOST && innerWidth >= RING_PX && order.length > 0;
  const places = new Map([...hosts.keys()].map((id, i) => {
    const angle = 2 * Math.PI * i / size + (size % 2 ? -Math.PI / 2 : Math.PI);
    return [id, [50 + 38 * Math.cos(angle), 50 + (size > 2) * 36 * Math.sin(angle)]];
  }));
  grid.classList.toggle("ring", fits);
  grid.style.height = fits ? `${4 + 5 * size}rem` : "";
  if (fits) {
    for (const tile of grid.children) [tile.style.left, tile.style.top] = places.get(tile.dataset.host).map(each => `${each}%`);
    order.forEach((to, j) => order.slice(0, j).forEach((from, i) => {
      const [[x1, y1], [x2, y2]] = [places.get(from.id), places.get(to.id)], loss = lost(i, j) || lost(j, i);
      const ends = lost(i, j) ? [from, to] : [to, from];
      const way = lost(i, j) && lost(j, i) ? "" : ` ${ends.map(each => cluster.short(each.name)).join(" → ")}`;
      const ms = Math.max(time(i, j) ?? 0, time(j, i) ?? 0), relay = [...new Set([via(i, j), via(j, i)])].filter(Boolean).join(" and ");
      const words = [loss && `! lost${way}: ${loss}`, relay ? `via ${relay}` : route(i, j) && "direct", ms && `${brief(ms)} ms`];
      lines.push(el("line", {x1: `${x1}%`, y1: `${y1}%`, x2: `${x2}%`, y2: `${y2}%`, class: loss ? "warn" : relay ? "relayed" : ""}));
      const at = size > 2 && 2 * (j - i) === size ? .35 : .45;  // keeps labels off the centre, where lines cross
      texts.push(el("text", {x: `${x1 + (x2 - x1) * at}%`, y: `${y1 + (y2 - y1) * at}%`}, words.filter(Boolean).join(", ")));
    }));
  }
  byId("lines").replaceChildren(...lines, ...texts);
}

/** List what a host runs: a line for each Compose project, then the other endpoints with a line per network. */
function contents(host) {
  const line = (title, words, most) => {
    const made = el("span", {}, el("strong", {}, name(title)));
    words.slice(0, most).forEach((each, i) => made.append(i ? ", " : " ", name(each)));
    if (words.length > most) made.append(` +${words.length - most}`);
    return made;
  };
  const projects = grouped(host.endpoints, projectOf).map(([project, endpoints]) =>
    line(`${project}:`, grouped(endpoints, composeService).map(([service, own]) => times(service, containers(own))), 8));
  const others = host.endpoints.filter(each => !projectOf(each));
  const networks = [...cluster.networks.values()].map(network => [network.name, others.filter(each => each.network_id === network.id).map(label)])
    .filter(([, names]) => names.length).map(([network, names]) => line(network, names, 3));
  const lines = [...projects, ...networks];
  return lines.length > 5 ? [...lines.slice(0, 4), `+${lines.length - 4} more`] : lines;
}

/** Return a tile's tabindex. Tab stops once per group of tiles, and the arrow keys move within it. */
function tabStop(grid, all, id) {
  const current = all.has(grid.dataset.at) ? grid.dataset.at : all.keys().next().value;
  return id === current ? 0 : -1;
}

function showNetworks() {
  const grid = byId("networks"), {networks} = cluster;
  fill(grid, [...networks.values()].map(network => el("button", {
    title: network.name, "data-key": network.id, "data-network": network.id, "aria-pressed": view.network === network.id,
    tabindex: tabStop(grid, networks, network.id),
  }, name(network.name), ...[`${network.driver} · ${count(network.endpoints, "endpoint")}`, network.subnets.join(", ")].map(line => el("span", {class: "faint"}, line)))));
}

/** Show a tile for each service, with its backends. Services with backends that are not ready come first. */
function showServices(found) {
  const grid = byId("service-tiles"), {services, networks, short} = cluster, network = networks.get(view.network);
  const matching = (found.services.length ? found.services : [...services.values()]).filter(each => !network || each.network === network.name);
  const shown = new Map(matching.slice(0, SERVICES).map(each => [each.id, each]));
  const backend = ({endpoint, host, state, reason}) => {
    const level = backendLevel({state, reason});
    return el("span", {class: level, title: reason}, `${MARKS[level] ?? "■"} `, name(endpoint), " on ", name(short(host)), state === "ready" ? "" : `: ${state}`);
  };
  byId("services").hidden = !matching.length;
  byId("services-shown").hidden = matching.length <= SERVICES;
  byId("services-shown").textContent = `${count(shown.size, "service")} of ${matching.length.toLocaleString("en")}. Search to find the others.`;
  fill(grid, [...shown.values()].map(service => {
    const {id, level, ready, published, backends} = service, more = backends.length - BACKENDS;
    const outFirst = [...backends].sort((a, b) => (a.state === "ready") - (b.state === "ready"));
    const ports = [service.ports.join(", "), ...published.length ? [`published: ${published.join(", ")}`] : []];
    return el("button", {class: level, "data-key": id, "data-service": id, "aria-pressed": view.service === id, tabindex: tabStop(grid, shown, id)},
      el("span", {}, el("strong", {}, name(service.name)), " on ", name(service.network), backends.length ? ` · ${ready} of ${count(backends.length, "backend")} ready` : " · no backends"),
      ...[service.ips.join(", "), ports.join(" · ")].map(line => el("span", {class: "faint"}, line)),
      el("span", {class: "backends"}, ...outFirst.slice(0, BACKENDS).map(backend), more > 0 ? `+${more}` : ""));
  }));
}

/** Show the paths that lose packets, then the slowest. */
function showPaths() {
  const {short} = cluster, paths = measured(), {order, time, lost, lossy, route} = paths;
  byId("paths").hidden = order.length < 2;
  if (order.length < 2) return;
  const slowest = order.flatMap((_, from) => order.map((_, to) => [from, to, time(from, to) ?? 0]))
    .filter(([from, to]) => from !== to && !lost(from, to)).sort((a, b) => b[2] - a[2]);
  const shown = [...lossy, ...slowest].slice(0, PATHS);
  const words = ([from, to]) => [short(order[from].name), short(order[to].name), time(from, to) == null ? "not measured" : `${brief(time(from, to))} ms`, lost(from, to), route(from, to)];
  fill(byId("path-rows"), shown.map(pair => row(pair.slice(0, 2).join(), ...words(pair).map(name))));
  byId("matrix").hidden = byId("hosts").matches(".ring");
  if (byId("matrix").hidden) return;
  view.path = view.path?.map(each => Math.min(Math.max(each, 0), order.length - 1));
  drawMatrix(paths);
  const [from, to, ms, loss, way] = view.path ? words(view.path) : [];
  byId("path").textContent = !from ? "Round trips in ms: the stronger the colour, the slower. Click a cell to see its hosts."
    : `${from} → ${to}: ${ms}${way && `, ${way}`}${loss && `, lost: ${loss}`}`;
}

/** Draw a cell for each path, from the row's host to the column's. Names are on the diagonal. */
function drawMatrix({order, time, lossy}) {
  const canvas = byId("matrix").querySelector("canvas"), pen = canvas.getContext("2d"), size = order.length;
  const width = Math.min(canvas.parentElement.clientWidth / size, 160), height = Math.min(width, 32, Math.max(800 / size, 1));
  canvas.width = width * size * devicePixelRatio;
  canvas.height = height * size * devicePixelRatio;
  canvas.style.width = `${width * size}px`;
  pen.scale(devicePixelRatio, devicePixelRatio);
  Object.assign(pen, {font: "12px system-ui, sans-serif", textAlign: "center", textBaseline: "middle"});
  const style = getComputedStyle(document.documentElement), gap = width > 8 ? 1 : 0;
  const [link, line, text, warn, onWarn] = ["link", "line", "text", "warn", "on-warn"].map(word => style.getPropertyValue(`--${word}`));
  const cell = (row, column, fill, strength, words, ink) => {
    pen.fillStyle = fill;
    pen.globalAlpha = strength;
    const least = fill === warn ? 4 : 0;  // keeps a bad path visible among 90,000
    pen.fillRect(column * width, row * height, Math.max(width - gap, least), Math.max(height - gap, least));
    pen.globalAlpha = 1;
    if (width < 24 || pen.measureText(words).width > width - 4) return;
    pen.fillStyle = ink;
    pen.fillText(words, (column + .5) * width, (row + .5) * height);
  };
  for (let row = 0; row < size; row++) {
    for (let column = 0; column < size; column++) {
      const ms = time(row, column), strength = Math.min(Math.max(.1 + Math.log10(ms / .05) / 5, .05), .7);  // .05 to 50 ms
      if (row === column) cell(row, column, line, 1, cut(cluster.short(order[row].name), 20), text);
      else if (ms != null) cell(row, column, link, strength, brief(ms), text);
    }
  }
  for (const [row, column] of lossy) cell(row, column, warn, 1, "!", onWarn);
  if (view.path) {
    const [row, column] = view.path;
    Object.assign(pen, {strokeStyle: text, lineWidth: 2});
    pen.strokeRect(column * width - 1, row * height - 1, width + 1, height + 1);
  }
}
