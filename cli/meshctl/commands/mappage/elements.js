/* --- elements and text --- */
const byId = id => document.getElementById(id);
const MARKS = {ok: "✓", warn: "!", fail: "✕"};
const ROWS = 100, BACKENDS = 8;  // maximum items shown per list

function el(tag, attributes, ...children) {
  const like = byId(["svg", "g", "line", "path", "polygon", "rect", "text", "title"].includes(tag) ? "lines" : "hosts");  // SVG or HTML
  const made = document.createElementNS(like.namespaceURI, tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  made.append(...children);  // strings become text
  return made;
}
const name = text => el("bdi", {}, text);  // user-supplied text may be right-to-left
const row = (key, ...cells) => el("tr", {"data-key": key}, ...cells.map((cell, i) => el("td", {"data-key": i}, cell)));

/** Make a table row whose cells name their columns, so that a phone can stack them. */
function stackableRow(key, headings, cells) {
  const made = row(key, ...cells);
  headings.forEach((heading, i) => { made.children[i].dataset.heading = heading; });
  return made;
}
const headingRow = headings => el("tr", {class: "headings"}, ...headings.map(word => el("th", {}, word)));

/** Set an element's text only if it differs: screen readers announce every change, and a selection would be lost. */
function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** Replace the children of `parent`. A child with the same `data-key` is reused, so it keeps the focus. */
function fill(parent, fresh) {
  const focused = document.activeElement;
  const before = new Map([...parent.children].map(child => [child.dataset.key, child]));
  const children = fresh.map(child => {
    const old = before.get(child.dataset.key);
    if (!old) return child;
    if (!old.isEqualNode(child)) {
      for (const {name, value} of child.attributes) {
        if (name === "style") old.style.cssText = value;  // the Content-Security-Policy forbids the attribute
        else old.setAttribute(name, value);
      }
      if (child.matches("table, tr")) fill(old, [...child.children]);  // keeps the selected text of unchanged cells
      else old.replaceChildren(...child.childNodes);
    }
    return old;
  });
  if (children.length !== parent.children.length || children.some((child, i) => child !== parent.children[i])) {
    parent.replaceChildren(...children);
    if (focused.isConnected) focused.focus({preventScroll: true});
  }
}

const unique = items => [...new Set(items)];
const ensure = (map, key, initial) => map.get(key) ?? map.set(key, initial).get(key);
const count = (number, one, many = one + "s") => `${number.toLocaleString("en")} ${number === 1 ? one : many}`;
const alphabet = new Intl.Collator("en", {numeric: true});
const byName = (a, b) => alphabet.compare(a.name, b.name) || (a.id < b.id ? -1 : 1);
const brief = number => String(Number(number.toPrecision(2)));
const rtt = member => member.rtt_ms == null || member.state !== "alive" ? [] : [`${brief(member.rtt_ms)} ms`];

/** Shorten a long word by cutting out the middle, since host names differ at their ends. */
const cut = (word, most) => word.length > most ? `${word.slice(0, Math.ceil(most / 2) - 1)}…${word.slice(-Math.floor(most / 2))}` : word;

const ruler = document.createElement("canvas").getContext("2d");

/** Shorten names to a width in pixels. Those that would look alike show the part that differs. Return a map from name to label. */
function abbreviate(names, font, width) {
  const labels = new Map(), alike = new Map();
  ruler.font = `${font} system-ui, sans-serif`;
  for (const each of unique(names)) {
    let most = Math.min(each.length, 80);
    while (most > 8 && ruler.measureText(cut(each, most)).width > width) most--;
    labels.set(each, cut(each, most));
    ensure(alike, cut(each, most), []).push(each);
  }
  for (const group of [...alike.values()].filter(each => each.length > 1)) {
    const cores = withoutCommonEnds(group);
    if (cores.join("").length >= group.join("").length) continue;
    const inner = abbreviate(cores, font, width);
    group.forEach((each, i) => labels.set(each, inner.get(cores[i])));
  }
  return labels;
}

/** Replace the words that all names have at their start, and those at their end, with "…". A long word counts as several. */
function withoutCommonEnds(names) {
  const words = names.map(each => each.match(/[^-_./]{1,8}|./gs));
  const isShared = at => words.every(each => each.length > 1 && each.at(at) === words[0].at(at));
  const [start, end] = [0, -1].map(at => {
    const mark = isShared(at) ? "…" : "";
    while (isShared(at)) for (const each of words) each.splice(at, 1);
    return mark;
  });
  return words.map(each => start + each.join("") + end);
}

/** Return a function that strips the domain from host names, if they remain unique without it. */
function shortener(names) {
  const short = each => each.split(".")[0];
  return new Set(names.map(short)).size === names.length ? short : each => each;
}
