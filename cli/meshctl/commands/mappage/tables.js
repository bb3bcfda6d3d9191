/* --- the view of tables --- */
/** Show a row for each Compose service among the endpoints that were found. */
function showProjects({endpoints}) {
  const {hosts, networks, services, short} = cluster, serving = new Map();
  for (const service of services.values()) {
    for (const {id} of service.backends) serving.set(id, [...serving.get(id) ?? [], `${service.network}/${service.name}`]);
  }
  const all = grouped(endpoints, projectOf).flatMap(([project, own]) => grouped(own, composeService).map(each => [project, ...each]));
  const list = words => name(words.slice(0, BACKENDS).join(", ") + (words.length > BACKENDS ? ` +${words.length - BACKENDS}` : ""));
  const distinct = words => list([...new Set(words)].sort(alphabet.compare));
  byId("projects").hidden = !all.length;
  byId("projects-shown").hidden = all.length <= ROWS;
  byId("projects-shown").textContent = `${count(ROWS, "Compose service")} of ${all.length.toLocaleString("en")}. Search to find the others.`;
  fill(byId("project-rows"), all.slice(0, ROWS).map(([project, service, own]) => {
    const out = containers(own.filter(each => each.why || each.readiness_reason));
    return row(`${project} ${service}`, el("strong", {}, name(project)), name(service), containers(own) + (out ? `, ${out} not ready` : ""),
      list(grouped(own, each => hosts.get(each.host_id)?.name).map(([host, there]) => times(short(host), containers(there)))),
      distinct(own.map(each => networks.get(each.network_id)?.name ?? each.network_id)), distinct(own.flatMap(each => serving.get(each.id) ?? [])));
  }));
}

function showTables({lit, endpoints}) {
  const {hosts, networks} = cluster;
  fill(byId("host-rows"), [...hosts.values()].filter(host => lit.has(host.id)).map(host => row(
    host.id, name(host.name), [notes(host), ...roles(host)].join("; "), host.address, rtt(host).join(), host.path_mtu ? String(host.path_mtu) : "",
    host.endpoints.length.toLocaleString("en"), host.version, name(host.problems.join("; ")))));
  fill(byId("endpoint-rows"), endpoints.slice(0, view.rows).map(each => row(
    each.id, name(label(each) + (BADGES[each.kind] ? ` (${BADGES[each.kind]})` : "")), (each.ips ?? []).join(", "), name(networks.get(each.network_id)?.name ?? each.network_id),
    name(hosts.get(each.host_id)?.name ?? each.host_id), each.why ? `stale: ${each.why}` : each.readiness_reason ? `up, but ${each.readiness_reason}` : "up",
    name(labels(each).join(", ")))));
  byId("shown").textContent = `${count(Math.min(view.rows, endpoints.length), "endpoint")} of ${endpoints.length.toLocaleString("en")}`;
  byId("more").hidden = endpoints.length <= view.rows;
}
