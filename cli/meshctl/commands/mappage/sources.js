/* --- the daemon's data (map.py): when to ask for it, and whether it can still be believed --- */
const TICK_S = .25;
const RETRY_S = 1, RETRIES = 3;  // a source that keeps failing while the daemon answers returns to its own pace
const ABORT_S = 35;  // longer than map.py waits for the daemon, so that its error arrives

/* Each source is asked `every` so many seconds, and at once when its `version` changes. It has failed if it answers with an error, or
   not within `patience` seconds. The page shows nothing that is current without the `vital` sources. */
const SOURCES = [
  {parts: ["now"], subject: "the cluster's state", vital: true, every: 3, patience: 5},
  {parts: ["records"], subject: "the endpoints", vital: true, every: 30, patience: 15, version: recordsVersion},
  {parts: ["checks"], subject: "the hosts' checks", every: 30, patience: 30, version: healthVersion},
  // In this order, a container that was stopped on purpose is known as such when the calls to it fail.
  {parts: ["traffic", "stopped"], subject: "the connections", every: 5, patience: 20},
  {parts: ["flows"], subject: "the denied flows", every: 10, patience: 20},
];

const said = JSON.parse(byId("data").textContent);  // the latest answer for each part
const isLive = !said.now;
const secondsSince = ms => Math.abs(Date.now() - ms) / 1000;  // unlike performance.now(), this counts a laptop's sleep
const pause = seconds => new Promise(done => setTimeout(done, seconds * 1000));

function recordsVersion({status}) {
  return [status.digest, status.networks, status.endpoints].join();
}

function healthVersion({status, members}) {
  return [status.health.length, status.kernel.in_sync, members.filter(each => each.state === "alive").length].join();
}

/** Return why a source has failed, or "" if it has not. */
function failureOf({parts, patience, error, askedAt}) {
  const isLate = askedAt && secondsSince(askedAt) > patience;
  return error || parts.map(part => said[part]?.error).find(Boolean) || (isLate ? `meshd has not answered for more than ${patience} s` : "");
}

/** Return whether a source's answer can be believed. A saved page states its time, and so does not age. */
function isFresh(source) {
  const {every, patience, answeredAt = 0} = source;
  return !failureOf(source) && (!isLive || !document.hidden && secondsSince(answeredAt) <= every + patience + 1);
}

const isPartFresh = part => isFresh(SOURCES.find(each => each.parts.includes(part)));

async function fetchPart(part) {
  const response = await fetch(part, {signal: AbortSignal.timeout(ABORT_S * 1000)})
    .catch(() => { throw new Error("meshctl map --serve has ended, or cannot be reached"); });
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}

/** Ask a source, and show its answer or its error. */
async function poll(source) {
  source.askedAt = Date.now();
  try {
    const answers = {};
    for (const part of source.parts) answers[part] = await fetchPart(part);
    accept(answers);
    Object.assign(source, {error: "", answeredAt: Date.now()});
  } catch (error) {
    source.error = error.message;
  }
  source.askedAt = null;
  if (source.version) renderAll();
  else render();
}

function accept(answers) {
  Object.assign(said, answers);
  if (answers.records) rememberEndpoints(answers.records, said.now);
  if (answers.traffic) rememberFlows(answers.traffic);
}

/** Poll a source whenever it is due, except while the page is hidden. */
async function follow(source) {
  for (let polledAt = 0, polledVersion, failures = 0; ; await pause(TICK_S)) {
    if (document.hidden || source.version && !said.now) continue;
    const version = source.version?.(said.now);
    if (SOURCES.some(each => each.vital && failureOf(each))) failures = Math.min(failures, 1);
    if (version === polledVersion && secondsSince(polledAt) < (failures && failures <= RETRIES ? RETRY_S : source.every)) continue;
    await poll(source).catch(error => {
      source.error = `the page cannot show the answer (${error.message})`;
      console.error(error);
    });
    [polledAt, polledVersion, failures] = [Date.now(), version, failureOf(source) ? failures + 1 : 0];
  }
}

if (isLive) {
  said.checks = {};
  SOURCES.forEach(follow);
  setInterval(showBanner, 2 * TICK_S * 1000);  // answers age even if none arrives
  document.addEventListener("visibilitychange", showBanner);
} else {
  renderAll();
}
