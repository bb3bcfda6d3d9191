/* --- the commands that examine a problem --- */

/** Return a command, quoted for a shell, and the host on which to run it. Any host will do if that is empty. */
function command(host, ...words) {
  const quote = word => /^[\w./:-]+$/.test(word) ? word : `'${word.replaceAll("'", `'"'"'`)}'`;
  return {host, text: words.map(quote).join(" ")};
}

/** Return a container's name, or its endpoint's id if another endpoint has that name too. */
function argumentFor({id, name}) {
  const holders = said.records.endpoints.filter(each => each.name === name || each.aliases?.includes(name));
  return holders.length === 1 ? name : id.slice(0, 12);
}

const traceFrom = (container, ...words) => command(container.host, "meshctl", "trace", argumentFor(container), ...words);

/** Return the commands for a node's crashed, faulty and stopped containers, and for its services that lack backends. */
function nodeCommands(node) {
  const {crashes, running, services, status} = node;
  return [
    ...crashes.map(({host, name, exited}) => exited ? command(host, "docker", "logs", name) : command(host, "meshctl", "status")),
    ...[...running.values()].filter(each => each.faulty).slice(0, BACKENDS).map(faultCommand),
    ...services.filter(each => each.down || each.level === "warn").map(each => command("", "meshctl", "service", "inspect", `${each.network}/${each.name}`)),
    !running.size && status !== "finished" && traceToStopped(node),
  ].filter(Boolean);
}

function faultCommand(container) {
  const {id, name, host, hostFailed, cause, condition} = container;
  if (hostFailed) return command("", "meshctl", "ping", host);
  if (condition === "stale") return command(host, "meshctl", "doctor");
  if (["paused", "runtime-check"].includes(cause)) return command(host, "docker", "inspect", "--format", "{{json .State}}", name);
  const service = [...cluster.services.values()].find(({backends}) => backends.some(each => each.id === id && each.cause === "service-check"));
  return service ? traceFrom(container, service.name) : command(host, "meshctl", "endpoint", "inspect", argumentFor(container));
}

/** A stopped container often has no flow to supply the command, so trace from a neighbour. */
function traceToStopped({stopped, group}) {
  const [target] = stopped.values();
  const source = target && group.nodes.flatMap(node => [...node.running.values()]).find(each => each.networks.includes(target.network));
  return source && traceFrom(source, target.name);
}

/** Return a flow's command. No trace can start at a caller that has ended or is outside, so examine the other side then. */
function flowCommand(flow, {from: caller, to: callee}) {
  if (flow.trace && (caller.running.size || !flow.seen)) return {host: flow.trace_host, text: flow.trace};
  if (["denied", "audit"].includes(flow.state)) return command("", "meshctl", "policy", "denied", "--network", flow.network);
  if (flow.state !== "unanswered") return null;
  const [container] = callee.running.values();
  if (container) return traceFrom(container, argumentFor(container), "--port", flow.port.split("/")[0]);
  return command("", "meshctl", "flows", "--endpoint", flow.to.name, "--expand");
}

function commandLine({host, text}, introduction = host ? `On ${host}: ` : "") {
  return el("div", {}, name(introduction), el("code", {tabindex: 0}, text));
}
