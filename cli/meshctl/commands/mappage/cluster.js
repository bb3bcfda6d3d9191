/* --- the hosts, services, problems and paths, derived from the daemon's responses --- */
function derive() {
  const {status, members} = said.now, {networks, endpoints} = said.records;
  const hosts = new Map([...members].sort(byName).map(member =>
    [member.id, {...member, level: "ok", problems: [], endpoints: []}]));
  for (const endpoint of endpoints) hosts.get(endpoint.host_id)?.endpoints.push(endpoint);
  return {
    hosts, status, problems: problems(hosts),
    networks: new Map(networks.filter(each => each.id).sort(byName).map(each => [each.id, each])),
    services: new Map((said.records.services ?? []).map(rated).sort((a, b) => byLevel(a, b) || byName(a, b)).map(each => [each.id, each])),
    short: shortener(members.map(member => member.name)),
  };
}

/** Add a service's number of ready backends, whether `meshctl status` reports it as down, and its level. */
function rated(service) {
  const ready = service.backends.filter(each => each.state === "ready").length;
  const down = said.now.status.services_down?.includes(`${service.network}/${service.name}`);
  let level = ready ? "ok" : "idle";
  if (service.backends.some(each => backendLevel(each) === "fail")) level = "warn";
  return {...service, ready, down, level: down ? "fail" : level};
}

const backendLevel = ({state, cause}) => state === "ready" ? "ok" : ROUTINE.includes(cause) ? "idle" : "fail";

/** Collect the problems, merge those that several hosts report, and mark the hosts at fault. */
function problems(hosts) {
  const found = new Map(), all = [...hosts.values()], {status} = said.now, {doctor, paths} = said.checks;
  const note = (level, text, host, remedy, elsewhere = false) => {
    const key = `${level} ${text}`;
    if (!found.has(key)) found.set(key, {key, level, text, remedy, elsewhere, hosts: new Set()});
    if (host) found.get(key).hosts.add(host);
  };
  const failed = all.filter(host => host.state === "failed"), forgotten = failed.length === 1 ? failed[0].name : "NAME";
  const ping = host => command("", "meshctl", "ping", host?.name ?? "HOST").text;
  for (const host of all) {
    if (host.state === "failed") note("fail", `failed: its daemon is unreachable, but its containers may still run. If it stays off: meshctl forget ${forgotten} --fenced`, host, ping(host));
    if (host.state === "suspect") note("warn", "does not answer, and will count as failed soon", host, ping(host));
  }
  for (const {why, host_id} of said.records.endpoints) {
    const host = hosts.get(host_id);
    if (why && host?.state !== "failed") note("warn", `has stale endpoints: ${why}`, host, "meshctl doctor --all");
  }

  // Both ends of a bad path report it. Blame the end that has more bad paths.
  const flaws = paths?.flaws ?? all.filter(host => host.degraded).map(host => ({from: status.host.id, to: host.id, mtu: 0}));
  const ends = new Map(), worse = ({from, to}) => ends.get(from) > ends.get(to) ? from : to;
  for (const end of flaws.flatMap(({from, to}) => [from, to])) ends.set(end, (ends.get(end) ?? 0) + 1);
  const faulty = new Set(flaws.map(worse));
  for (const flaw of flaws) if (!flaw.mtu) note("warn", "loses UDP packets on paths to other hosts", hosts.get(worse(flaw)), ping(hosts.get(flaw.to === status.host.id ? flaw.from : flaw.to)));

  if (doctor) {
    const named = new Map(all.flatMap(host => [[host.id.slice(0, 8), host], [host.name, host]]));
    for (const {state, check, detail, remedy, host} of doctor) {
      if (check === "hosts" || !["fail", "warn"].includes(state)) continue;  // failed hosts are reported above
      const by = check === "services" ? undefined : named.get(host), words = detail.match(/[\w-]+(\.[\w-]+)*/g) ?? [];
      const ofOthers = words.some(word => named.has(word) && named.get(word) !== by);
      note(state, `${check}: ${detail}`, by, remedy || command("", "meshctl", "doctor", "--host", host).text, state === "warn" && ofOthers && faulty.size > 0 && !faulty.has(by?.id));
    }
  }
  if (!doctor || !found.size) {  // the status is newer than the checks
    const me = hosts.get(status.host.id);
    for (const line of status.health) note("warn", line, me, "meshctl doctor --all");
    if (!status.kernel.in_sync) note("warn", "its kernel is not as it should be", me, "meshctl diff");
  }

  const alive = all.filter(host => host.state === "alive").length;
  for (const problem of found.values()) {
    const many = problem.hosts.size > 1 && problem.hosts.size > alive * 2 / 3;  // a cluster-wide problem
    problem.elsewhere ||= many && problem.level === "warn";
    for (const host of problem.elsewhere ? [] : problem.hosts) {
      host.problems.push(problem.text);
      if (host.level !== "fail") host.level = problem.level;
    }
  }
  const rank = ({level, elsewhere, hosts}) => (level === "warn") * 1e6 + elsewhere * 1e5 + hosts.size;
  return [...found.values()].sort((a, b) => rank(a) - rank(b));
}

/** Say whether a path is direct or relayed, and why. An ordinary path gets no text. */
function routeText(relay, reason) {
  return [relay ? `relayed via ${relay}` : reason && "direct", reason].filter(Boolean).join(" because ");
}

/** Return the hosts whose paths were measured (`order`), and four functions of a pair of indices into it:
    `time` gives the round trip in ms, `lost` describes the packets that the path loses, and `via` names its relay.
    `route` says whether a path through NAT is direct or relayed, and why. */
function measured() {
  const {hosts} = cluster, {paths} = said.checks;
  if (!paths) return {order: []};
  const order = [...hosts.values()].filter(host => paths.hosts.includes(host.id)), size = order.length;
  const at = order.map(host => paths.hosts.indexOf(host.id)), place = new Map(order.map((host, i) => [host.id, i]));
  const flaws = new Map(paths.flaws.map(({from, to, mtu}) =>
    [place.get(from) * size + place.get(to), mtu ? `over ${mtu} bytes` : "UDP"]));
  for (const {from, to} of paths.broken ?? []) flaws.set(place.get(from) * size + place.get(to), "all container traffic");
  const relays = new Map((paths.relayed ?? []).map(({from, to, via}) =>
    [place.get(from) * size + place.get(to), cluster.short(hosts.get(via)?.name ?? via.slice(0, 8))]));
  const reasons = new Map([...paths.relayed ?? [], ...paths.punched ?? []].map(({from, to, reason}) => [place.get(from) * size + place.get(to), reason]));
  return {
    route: (from, to) => routeText(relays.get(from * size + to), reasons.get(from * size + to)),
    via: (from, to) => relays.get(from * size + to) ?? "",
    order, lossy: [...flaws.keys()].filter(cell => cell >= 0).map(cell => [Math.floor(cell / size), cell % size]),
    time: (from, to) => paths.rtt_ms[at[from]][at[to]],
    lost: (from, to) => flaws.get(from * size + to) ?? "",
  };
}

/** Group endpoints by a word, in alphabetical order. Endpoints without that word are left out. */
function grouped(endpoints, wordOf) {
  const groups = new Map();
  for (const each of endpoints) {
    const word = wordOf(each);
    if (word) ensure(groups, word, []).push(each);
  }
  return [...groups].sort(([a], [b]) => alphabet.compare(a, b));
}

const compose = (endpoint, key) => endpoint.labels?.[`com.docker.compose.${key}`] ?? "";
const projectOf = endpoint => compose(endpoint, "project");
const composeService = endpoint => (compose(endpoint, "service") || label(endpoint)) + (compose(endpoint, "oneoff") === "True" ? " (one-off)" : "");
const containers = endpoints => new Set(endpoints.map(each => `${each.host_id} ${label(each)}`)).size;  // one may have several endpoints
const times = (word, number) => number > 1 ? `${word} ×${number}` : word;

const label = endpoint => endpoint.name || endpoint.id.slice(0, 8);
const labels = endpoint => Object.entries(endpoint.labels ?? {}).map(pair => pair.join("="));
const notes = host => [host.state, ...["restarting", "draining"].filter(word => host[word])].join(", ");

/** Say whether a host is behind NAT, and for which hosts it relays. */
function roles({behind_nat, public_address, relays_for = []}) {
  const users = relays_for.length > 4 ? count(relays_for.length, "host") : relays_for.map(cluster.short).join(", ");
  return [behind_nat && `behind NAT${public_address ? ` at ${public_address}` : ""}`, users && `relays for ${users}`].filter(Boolean);
}
