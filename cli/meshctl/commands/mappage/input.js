/* --- user input --- */
let opener = null;  // the element that had the focus before the panel

function look(changed) {
  Object.assign(view, {rows: ROWS}, changed);
  if ("words" in changed) delete layouts.found;
  if (changed.tab) renderAll();
  else showView();
  if (changed.item) byId("graph").querySelector("[aria-pressed=true]")?.scrollIntoView({block: "nearest"});
  const first = view.host ? "[aria-pressed=true]" : "button:not(.other)";
  if (view.words || view.host) byId("hosts").querySelector(first)?.scrollIntoView({block: "nearest"});
}

byId("search").addEventListener("input", event => look({words: event.target.value, ...UNPICKED}));
byId("more").addEventListener("click", () => { view.rows += 1000; render(); });
document.addEventListener("click", event => {
  const {host, network, service, item, tab} = event.target.closest("[data-host], [data-network], [data-service], [data-item], [data-tab]")?.dataset ?? {};
  const inGraph = event.target.closest("#graph");
  if (inGraph) look({item: item === view.item ? "" : item});
  else if (item) {
    close();  // a search may hide the item
    look({tab: "graph", item});
  }
  if (item && !event.detail) focusPanel();  // a key has caused this click
  if (tab) {
    scrollTo(0, 0);
    look({tab});
  }
  if (host) {
    event.preventDefault();
    look({tab: "hosts", host: host === view.host ? "" : host});
  }
  if (network) look({network: network === view.network ? "" : network});
  if (service) look({service: service === view.service ? "" : service});
});

/** Move the focus to the panel, which Tab would reach only after every node and line. */
function focusPanel() {
  if (!byId("picked").hidden) byId("picked").focus();
}

function close() {
  const hasFocus = !byId("picked").hidden && document.activeElement.matches("#picked, #picked *, body");
  byId("search").value = "";
  look({words: "", ...UNPICKED});
  if (hasFocus) (opener?.isConnected ? opener : document.querySelector("[aria-current=true]")).focus();
}
document.addEventListener("focusin", ({target}) => {
  if (!byId("picked").contains(target)) opener = target;
  if (target.matches("code")) getSelection().selectAllChildren(target);  // ready for Ctrl-C
});
byId("close").addEventListener("click", close);
document.addEventListener("keydown", event => {
  if (event.key === "Escape") close();
  else if (event.key === "/" && event.target !== byId("search")) {
    event.preventDefault();
    byId("search").focus();
  }
});
for (const grid of document.querySelectorAll(".tiles")) {
  grid.addEventListener("keydown", event => {
    const tiles = [...grid.children], columns = getComputedStyle(grid).gridTemplateColumns.split(" ").length;
    const step = {ArrowRight: 1, ArrowLeft: -1, ArrowDown: columns, ArrowUp: -columns}[event.key];
    const next = tiles[tiles.indexOf(event.target) + step];
    if (!next) return;
    event.preventDefault();
    event.target.tabIndex = -1;
    next.tabIndex = 0;
    grid.dataset.at = next.dataset.key;
    next.focus();
  });
}

function pickPath(row, column) {
  view.path = [row, column];
  showPaths();
}
byId("matrix").addEventListener("click", event => {
  const {width, height} = event.target.getBoundingClientRect(), size = measured().order.length;
  if (event.target.matches("canvas")) pickPath(Math.floor(event.offsetY / height * size), Math.floor(event.offsetX / width * size));
});
byId("matrix").addEventListener("keydown", event => {
  const step = {ArrowDown: [1, 0], ArrowUp: [-1, 0], ArrowRight: [0, 1], ArrowLeft: [0, -1]}[event.key];
  if (!step) return;
  event.preventDefault();
  const [row, column] = view.path ?? [0, 0];
  pickPath(row + step[0], column + step[1]);
});
byId("edges").addEventListener("keydown", event => {
  if (!["Enter", " "].includes(event.key)) return;
  event.preventDefault();
  look({item: event.target.dataset.item});
  focusPanel();
});
function rearrange() {
  layouts = {width: innerWidth};
  renderAll();
}
byId("all-alerts").addEventListener("click", event => event.target.setAttribute("aria-expanded", byId("alerts").classList.toggle("expanded")));
byId("rearrange").addEventListener("click", rearrange);
addEventListener("resize", () => layouts.width === innerWidth ? renderAll() : rearrange());
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", renderAll);
