/* --- the banner at the top --- */
/** Show a short headline that says whether there are problems, and where. */
function verdict() {
  const {hosts, problems, alerts, short} = cluster;
  const at = (level, word) => {
    const there = [...hosts.values()].filter(host => host.level === level);
    if (!there.length) return [];
    return `${word} at ${there.length > 2 ? count(there.length, "host") : there.map(host => cut(short(host.name), 20)).join(" and ")}`;
  };
  const worst = alerts.slice(0, 1).map(({text}) => text + (alerts.length > 1 ? `, and ${count(alerts.length - 1, "more problem")}` : ""));
  const failed = at("fail", "Trouble");  // most likely the cause of the applications' problems
  const words = [failed.length ? failed : worst, at("warn", "Warnings")].flat().join(". ");
  return words || (problems.length ? "Warnings for the cluster" : "All is well");
}

function showVerdict() {
  const title = byId("title"), texts = [];
  let level = "", words = title.textContent;
  if (cluster) {
    const {hosts, networks, status, problems, alerts, short} = cluster;
    level = [...problems, ...alerts].sort(byLevel)[0]?.level ?? "ok";
    words = `${MARKS[level]} ${verdict()}`;
    const there = [count(hosts.size, "host"), count(networks.size, "network"), ...cluster.services.size ? [count(cluster.services.size, "service")] : [], count(said.records.endpoints.length, "endpoint")];
    const at = new Date(said.now.time * 1000).toLocaleString([], {dateStyle: "medium", timeStyle: "medium", hourCycle: "h23"});
    texts.push(`${there.join(", ")}, as ${short(status.host.name)} saw them on ${at}.`);
    if (said.checks.error) texts.push(`Not all hosts could be examined: ${said.checks.error}.`);
    else if (!said.checks.doctor) texts.push("The hosts are still being examined.");
  }
  if (trouble) {
    [level, words] = ["fail", `${MARKS.fail} No news from the cluster`];
    texts.unshift(`${trouble}.`);
  }
  byId("verdict").className = level;
  if (title.textContent !== words) title.textContent = words;  // screen readers announce every change
  byId("detail").textContent = texts.join(" ");
  document.title = `${words} – meshd`;
}
