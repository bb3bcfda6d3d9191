/* --- the graph's nodes and edges, derived from the daemon's responses --- */
const HISTORY_MAX = 10000;  // flows that a live page remembers
const ENDED_S = 600;  // how long a live page remembers an endpoint that has ended
const NAMING_S = 10;  // how long it waits for a runtime to name a new container, so that its node does not change
const LEVELS = ["fail", "warn", "ok", "idle"];  // of nodes, worst first
const STATES = ["denied", "unresolved", "unanswered", "audit", "ok", "sent", "backend", "past"];  // of edges, worst first
const FAILURES = {denied: ["✕", "denied"], unresolved: ["?", "unresolved"], unanswered: ["?", "unanswered"], audit: ["!", "audited"]};
const BADGES = {guest: "VM", client: "VPN"};  // by the endpoint's kind
const EXTERNAL = {outside: "outside", unknown: "unused IP", host: "hosts"};  // node titles, by the party's kind
// A word for each readiness_cause. Any other cause means "unhealthy".
const CONDITIONS = {paused: "paused", stopping: "stopping", drained: "drained", starting: "starting", ended: "ended", "no-guest": "not running"};
const ROUTINE = ["starting", "stopping", "drained"];  // the causes that are no problem
const PROVISIONAL_NAME = /^[0-9a-f]{12}$/;  // that of a Docker container until Docker has reported its own
// The suffix that a Deployment, DaemonSet or StatefulSet gives its pods. Kubernetes generates no vowels.
const POD_SUFFIX = /(-[b-df-hj-np-tv-xz2-9]{6,10})?-[b-df-hj-np-tv-xz2-9]{5}$|-\d+$/;

const flowHistory = new Map();  // least recently seen first
const sightings = new Map();  // by endpoint id: the `endpoint`, its `host` and `services`, when the page first saw it (`since`), and when it `ended`
const dayFormat = new Intl.DateTimeFormat("en-GB", {day: "numeric", month: "short"});
const byLevel = (a, b) => LEVELS.indexOf(a.level) - LEVELS.indexOf(b.level);
const byState = (a, b) => STATES.indexOf(a.state) - STATES.indexOf(b.state);

/** Add a response to the history. External addresses share an entry, so that visitors cannot displace other flows. */
function rememberFlows({flows, time}) {
  const isLasting = party => !["name", "unknown"].includes(party.kind);  // either may yet turn out to be an endpoint's
  for (const flow of flows.filter(each => isLasting(each.from) && isLasting(each.to))) {
    const ends = [flow.from, flow.to].map(party => [party.kind, EXTERNAL[party.kind] ? "" : party.name]);
    const key = JSON.stringify([flow.network, ends, flow.port]);
    flowHistory.delete(key);
    flowHistory.set(key, {...flow, state: "past", was: flow.state, seen: time});
    if (flowHistory.size > HISTORY_MAX) flowHistory.delete(flowHistory.keys().next().value);
  }
}

/** Note which endpoints are new, and which have ended. */
function rememberEndpoints({endpoints, services = []}, {members, time}) {
  const running = new Set(endpoints.map(each => each.id)), hosts = new Map(members.map(each => [each.id, each.name]));
  for (const endpoint of endpoints) {
    Object.assign(ensure(sightings, endpoint.id, {since: time, services: []}), {endpoint, host: hosts.get(endpoint.host_id) ?? "?", ended: undefined});
  }
  for (const {id, backends} of services) {
    for (const sighting of backends.map(each => sightings.get(each.id))) if (sighting && !sighting.services.includes(id)) sighting.services.push(id);
  }
  for (const [id, sighting] of sightings) {
    if (!running.has(id)) sighting.ended ??= time;
    if (time - sighting.ended > ENDED_S) sightings.delete(id);
  }
}

const isBeingNamed = ({id, labels_pending}) => labels_pending && said.now.time - sightings.get(id)?.since < NAMING_S;

/** Format a time, with the date unless it is today. */
function clock(seconds) {
  const date = new Date(seconds * 1000), today = date.toDateString() === new Date().toDateString();
  return (today ? "" : `${dayFormat.format(date)} `) + date.toTimeString().slice(0, 5);
}
const lastRan = ({host, stopped_at}) => `last ran on ${cluster.short(host)}${stopped_at ? `, until ${clock(stopped_at)}` : ""}`;

function conditionOf({why, readiness_reason: reason, readiness_cause: cause}) {
  if (why) return "stale";
  return reason && (CONDITIONS[cause] ?? "unhealthy");
}

/** Groups (projects, namespaces, networks and hosts), their nodes (containers with their replicas), and the edges between nodes. */
class Graph {
  groups = new Map();
  nodes = new Map();
  edges = new Map();
  index = new Map();  // nodes by endpoint id, "host HOST NAME", "network NETWORK NAME", "attached NETWORK HOST" and "service NETWORK NAME"

  constructor() {
    for (const endpoint of said.records.endpoints) if (!isBeingNamed(endpoint)) this.addEndpoint(endpoint);
    for (const container of said.stopped?.containers ?? []) this.addStopped(container);
    for (const crash of said.now.status.crashed ?? []) this.addCrash(crash);
    for (const service of cluster.services.values()) this.addService(service);
    const {flows = [], time} = isPartFresh("traffic") && said.traffic || {};
    for (const flow of flows) this.addFlow(flow);
    for (const flow of flowHistory.values()) if (flow.seen !== time) this.addFlow(flow);
    for (const sighting of sightings.values()) if (sighting.ended && !sighting.endpoint.labels_pending) this.addEnded(sighting);
    for (const node of this.nodes.values()) Object.assign(node, health(node));
    for (const group of this.groups.values()) group.level = LEVELS.find(level => group.nodes.some(node => node.level === level));
  }

  group(kind, name) {
    const id = `${kind} ${name}`;
    return ensure(this.groups, id, {id, kind, name, nodes: []});
  }

  /** Return a group's node of that name. Containers that have all ended stay in the node of their service. */
  node(group, name, kind = "container") {
    const id = `${group.id}/${kind} ${name}`, service = this.nodes.get(`${group.id}/service ${name}`);
    if (kind === "container" && !this.nodes.has(id) && service) return service;
    if (!this.nodes.has(id)) {
      this.nodes.set(id, {id, group, name, kind, running: new Map(), stopped: new Map(), crashes: [], services: [], edges: [], parties: new Set()});
      group.nodes.push(this.nodes.get(id));
    }
    return this.nodes.get(id);
  }

  containerNode({name, host, network, project, service}) {
    const [, pod, namespace] = name.match(/^(.+)\.([^.]+)\.pod$/) ?? [], keys = [`host ${host} ${name}`, `network ${network} ${name}`];
    if (pod) return this.node(this.group("namespace", namespace), pod.replace(POD_SUFFIX, ""));
    const node = project ? this.node(this.group("project", project), service || name)
      : this.index.get(keys[0]) ?? this.index.get(keys[1]) ?? this.node(this.group("network", network), name);
    for (const key of keys) this.index.set(key, node);
    return node;
  }

  /** Return an endpoint's node, with the names of the endpoint, its host and its network. */
  locate(endpoint) {
    const host = cluster.hosts.get(endpoint.host_id)?.name ?? "?", name = label(endpoint);
    const network = cluster.networks.get(endpoint.network_id)?.name ?? "?";
    const node = endpoint.kind === "host" ? ensure(this.index, `attached ${network} ${host}`, this.node(this.group("network", network), `${name} (host)`))
      : this.containerNode({name, host, network, project: projectOf(endpoint), service: composeService(endpoint)});
    node.badge ??= BADGES[endpoint.kind];
    return {node, name, host, network};
  }

  /** An ended endpoint keeps its node if it has flows or was a service's backend. Jobs would otherwise fill the graph. */
  addEnded({endpoint, host, ended, services}) {
    const network = cluster.networks.get(endpoint.network_id)?.name, name = label(endpoint);
    const served = services.map(id => cluster.services.get(id)).filter(Boolean).map(each => this.index.get(`service ${each.network} ${each.name}`));
    // The node of a service with the endpoint's name already stands for it.
    const others = served.filter(each => each.name !== composeService(endpoint));
    const node = others.length ? this.locate(endpoint).node : this.index.get(`network ${network} ${name}`);
    if (node) node.ended = {host, stopped_at: ended};
    for (const service of others) if (service !== node) this.link(service, node, "past");
  }

  addEndpoint(endpoint) {
    const {node, name, host, network} = this.locate(endpoint), hostFailed = cluster.hosts.get(endpoint.host_id)?.state === "failed";
    const container = ensure(node.running, `${host} ${name}`, {id: endpoint.id, name, host, ips: [], networks: [], hostFailed});
    container.ips.push(...endpoint.ips ?? []);
    container.networks.push(network);
    container.problem ||= container.hostFailed ? "its host has failed" : endpoint.why || endpoint.readiness_reason;
    container.condition ||= conditionOf(endpoint);
    const isFault = hostFailed || endpoint.why || endpoint.readiness_reason && !ROUTINE.includes(endpoint.readiness_cause);
    if (!container.faulty && isFault) Object.assign(container, {id: endpoint.id, cause: endpoint.readiness_cause, faulty: true});
    this.index.set(endpoint.id, node);
  }

  addStopped(container) {
    const node = this.containerNode(container);
    const key = `${container.host} ${container.name}`;  // replicas on different hosts may share a name
    if (!node.running.has(key)) node.stopped.set(key, container);
  }

  /** A crashed container may be missing from the other lists, for example while its host's Docker is down. */
  addCrash(crash) {
    const {name, host} = crash, [project, service] = crash.service?.split("/") ?? [], key = `host ${host} ${name}`;
    const node = this.index.get(key) ?? (project ? this.node(this.group("project", project), service) : this.node(this.group("host", host), name));
    node.crashes.push(crash);
    this.index.set(key, node);
  }

  /** A service shares the node of its backends if they have only one, with the same name. So no change of backends hides its name. */
  addService(service) {
    const backends = unique(service.backends.map(each => this.index.get(each.id)).filter(Boolean));
    const groups = unique(backends.map(node => node.group));
    const group = groups.length === 1 ? groups[0] : this.group(service.project ? "project" : "network", service.project || service.network);
    const shared = backends.length ? backends : group.nodes.filter(node => node.name === service.name && (node.stopped.size || node.crashes.length));
    const node = shared.length === 1 && shared[0].name === service.name ? shared[0] : this.node(group, service.name, "service");
    node.services.push(service);
    this.index.set(`service ${service.network} ${service.name}`, node);
    for (const backend of backends) if (backend !== node) this.link(node, backend, "backend");
  }

  /** Return the node of a flow's caller or callee, unless that party is external. */
  partyNode({kind, name, project, hosts, network}, flowNetwork) {
    if (kind === "host") return this.index.get(`attached ${flowNetwork} ${name}`);
    if (kind === "name") return this.index.get(`network ${flowNetwork} ${name}`);
    if (EXTERNAL[kind]) return null;
    if (kind === "compose") return this.node(this.group("project", project), name.slice(project.length + 1));
    if (kind === "service") return this.index.get(`service ${network} ${name}`) ?? this.node(this.group("network", network), name, kind);
    // Each `docker compose run` has a new name, so those that have ended share a node.
    if (kind === "endpoint" && project) return this.index.get(`network ${network} ${name}`) ?? this.node(this.group("project", project), "one-off");
    if (this.isUnnamed({name, network})) return this.node(this.group("network", network), "unnamed", "unnamed");
    return this.containerNode({name, network, host: hosts[0]});
  }

  /** Return whether a party is a container that is still being named, or that has since been named or has ended. */
  isUnnamed({name, network}) {
    return PROVISIONAL_NAME.test(name) && !this.index.has(`network ${network} ${name}`);
  }

  /** Each group has its own nodes for external callers and callees, which keeps their lines short. */
  addFlow(flow) {
    const parties = [flow.from, flow.to];
    if (!FAILURES[flow.state] && parties.some(party => party.kind === "endpoint" && this.isUnnamed(party))) return;
    const known = parties.map(party => this.partyNode(party, flow.network));
    const group = known.find(Boolean)?.group ?? this.group("network", flow.network);
    const ends = parties.map((party, i) => known[i] ?? this.node(group, EXTERNAL[party.kind] ?? party.name, i ? "callee" : "caller"));
    parties.forEach((party, i) => known[i] || ends[i].parties.add(party.name));
    parties.forEach((party, i) => { if (party.stopped) ends[i].ended ??= {host: party.hosts[0]}; });
    ends[1].unresolved = flow.to.kind === "name";
    ends[1].unused ||= flow.to.kind === "unknown" && flow.state !== "past";
    this.link(...ends, flow.state).flows.push(flow);
  }

  link(from, to, state) {
    const id = `${from.id} → ${to.id}`, isNew = !this.edges.has(id), edge = ensure(this.edges, id, {id, from, to, state, flows: []});
    if (isNew) for (const node of unique([from, to])) node.edges.push(edge);
    if (byState({state}, edge) < 0) edge.state = state;
    return edge;
  }
}

/** Return a node's level, its `status` in a few words, and `where` it runs. The daemon decides which stops are problems. */
function health(node) {
  const running = [...node.running.values()], parties = [...node.parties], [service] = node.services;
  const stopped = [...node.stopped.values()].sort((a, b) => a.finished - b.finished || b.stopped_at - a.stopped_at);
  const list = words => words.length > 3 ? `${words.length} hosts` : words.sort(alphabet.compare).join(", ");
  const {crashes} = node, down = node.services.some(each => each.down);
  if (crashes.length) {
    const [{restarting, host, reason}] = crashes, what = restarting ? "crashing" : "crashed";
    const serves = running.some(each => !each.problem && !crashes.some(crash => crash.name === each.name && crash.host === each.host));
    const status = serves ? `${crashes.length} ${what}` : what;
    return {level: serves ? "warn" : "fail", status, where: `${cluster.short(host)}, ${reason}`, since: stopped[0]?.stopped_at};
  }
  if (running.length) {
    const ready = running.filter(each => !each.problem).length, total = running.length;
    let status = total > 1 ? `${ready} of ${total} ready` : running[0].condition || "ready", level = ready ? "ok" : "idle";
    if (running.some(each => each.faulty)) level = ready ? "warn" : "fail";
    if (down && ready === total) status = "no ready backend";
    const failed = running.filter(each => each.hostFailed);
    if (failed.length === total) status = "state unknown";  // containers outlive their host's daemon
    const hosts = list(unique((failed.length ? failed : running).map(each => cluster.short(each.host))));
    return {level: down ? "fail" : level, status, where: failed.length ? `${hosts} failed` : hosts};
  }
  if (stopped.length && !down) return {level: "idle", status: stopped[0].finished ? "finished" : "stopped", where: lastRan(stopped[0])};
  if (service?.backends.length) return {level: service.level, status: `${service.ready} of ${service.backends.length} ready`, where: "service"};
  if (service) return {level: down ? "fail" : "idle", status: "no backends", where: "service"};
  const several = parties.length > 10 ? "10+ addresses" : `${parties.length} addresses`;  // the daemon names only ten per port
  const where = parties.length > 1 ? several : parties.join();
  if (node.kind === "container") return {level: endedLevel(node), status: "ended", where: node.ended ? cluster.short(node.ended.host) : ""};
  if (node.unresolved) return {level: "idle", status: "not found", where: "DNS name"};
  if (node.unused) return {level: "warn", status: "still called", where};
  return {level: "idle", status: node.kind === "service" ? "removed" : "", where};
}

/** Only Docker says whether a stop was deliberate. Any other end is a problem if callers still need the endpoint.
    Their calls to its address vanish within a minute, because no packet is sent, so the last failure stays a warning. */
function endedLevel(node) {
  const isFailure = state => ["unanswered", "unresolved"].includes(state);
  const calls = node.edges.filter(({from, to}) => to === node && from.running.size).flatMap(edge => edge.flows);
  if (calls.some(flow => isFailure(flow.state))) return "fail";
  return calls.some(flow => isFailure(flow.was) && said.now.time - flow.seen < ENDED_S) ? "warn" : "idle";
}

const fullName = node => node.parties.size && !node.unused ? node.name : `${node.group.name}/${node.name}`;

/** List the broken nodes, worst and latest first, and then the failing calls. Denying a stranger is no problem. */
function graphProblems({nodes, edges}) {
  const broken = [...nodes.values()].filter(node => ["fail", "warn"].includes(node.level));
  const failing = [...edges.values()].filter(({state, from}) => ["unanswered", "unresolved"].includes(state) || state === "denied" && from.kind !== "caller");
  broken.sort((a, b) => byLevel(a, b) || (b.since ?? 0) - (a.since ?? 0) || byName(a, b));
  return [
    ...broken.map(node => ({id: node.id, level: node.level, text: `${fullName(node)}: ${node.status}`, where: node.where})),
    ...failing.map(({id, from, to, state}) => ({id, level: "warn", text: `${fullName(from)} → ${fullName(to)}: ${state}`})),
  ];
}
