/* --- the banner at the top --- */

/** Derive the banner's level and words. It is green only if all sources are fresh and none shows a problem. */
function banner() {
  const failed = SOURCES.filter(failureOf), awaited = SOURCES.filter(source => !isFresh(source));
  if (failed.some(source => source.vital)) return {level: "fail", words: "No news from the cluster", isStale: true};
  if (awaited.some(source => source.vital)) return {words: document.hidden ? "Paused" : "Reading the cluster's state", isStale: true};
  const [worst] = [...cluster.problems, ...cluster.alerts].sort(byLevel);
  if (worst) return {level: worst.level, words: describeProblems()};
  if (failed.length) return {level: "warn", words: `Cannot read ${failed[0].subject}`};
  if (awaited.length) return {words: `Waiting for ${awaited[0].subject}`};
  return {level: "ok", words: "All is well"};
}

/** Say in a few words where the problems are. */
function describeProblems() {
  const {hosts, alerts, short} = cluster;
  const at = (level, word) => {
    const there = [...hosts.values()].filter(host => host.level === level);
    if (!there.length) return [];
    return `${word} at ${there.length > 2 ? count(there.length, "host") : there.map(host => cut(short(host.name), 20)).join(" and ")}`;
  };
  const worst = alerts.slice(0, 1).map(({text}) => text + (alerts.length > 1 ? `, and ${count(alerts.length - 1, "more problem")}` : ""));
  const failed = at("fail", "Trouble");  // most likely the cause of the applications' problems
  return [failed.length ? failed : worst, at("warn", "Warnings")].flat().join(". ") || "Warnings for the cluster";
}

/** Say why sources have failed, and what the page shows as of when. */
function describeEvidence() {
  const failed = SOURCES.filter(failureOf), vital = failed.find(source => source.vital);
  const texts = (vital ? [vital] : failed).map(source => `Cannot read ${source.subject}: ${failureOf(source)}.`);
  if (cluster) {
    const {hosts, networks, services, status, short} = cluster;
    const there = [count(hosts.size, "host"), count(networks.size, "network"), ...services.size ? [count(services.size, "service")] : [], count(said.records.endpoints.length, "endpoint")];
    const at = new Date(said.now.time * 1000).toLocaleString([], {dateStyle: "medium", timeStyle: "medium", hourCycle: "h23"});
    texts.push(`${there.join(", ")}, as ${short(status.host.name)} saw them on ${at}.`);
  }
  return texts.join(" ");
}

function showBanner() {
  const {level = "", words, isStale = false} = banner(), title = level ? `${MARKS[level]} ${words}` : words;
  byId("verdict").className = level;
  document.body.classList.toggle("stale", isStale);
  setText(byId("title"), title);
  setText(byId("detail"), describeEvidence());
  document.title = `${title} – meshd`;
}
