/* --- the daemon's data (map.py), and its live updates --- */
const NOW_S = 3, TRAFFIC_S = 5, FLOWS_S = 10, CHECKS_S = 30;  // polling intervals
const said = JSON.parse(byId("data").textContent);
let trouble = "";  // the error of the last poll, if it failed

const pause = seconds => new Promise(done => setTimeout(done, seconds * 1000));

async function ask(part) {
  const response = await fetch(part).catch(() => { throw new Error("meshctl map --serve has ended"); });
  const answer = await response.json();
  if (!response.ok) throw new Error(answer.error);
  said[part] = answer;
}

/** Poll repeatedly, except while the page is hidden. */
async function follow(seconds, question) {
  for (;;) {
    if (!document.hidden) {
      try {
        await question();
        trouble = "";
      } catch (error) {
        trouble = error.message;
      }
      render();
    }
    await pause(seconds);
  }
}

if (said.now) {
  renderAll();
} else {
  let records = "";
  said.checks = {};
  follow(NOW_S, async () => {
    await ask("now");
    const {digest, networks, endpoints} = said.now.status, version = [digest, networks, endpoints].join();
    if (version === records) return;
    await ask("records");
    records = version;
    renderAll();
  });
  follow(TRAFFIC_S, async () => {
    await ask("stopped");
    await ask("traffic");
    remember(said.traffic);
  });
  follow(FLOWS_S, () => ask("flows"));
  follow(CHECKS_S, () => ask("checks").then(renderAll));
}
