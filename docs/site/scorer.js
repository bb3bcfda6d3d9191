// Ranks the search results, and makes each one open the section that fits the query best. conf.py writes SECTIONS.
var Scorer = {
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,

  // The manual comes before the changelog and the pages for maintainers, and its guides before its reference.
  score(result) {
    const [page, title, anchor, , score] = result;
    const section = anchor ? undefined : bestSection(page);
    if (section && section.heading !== title) {
      result[1] = `${title} > ${section.heading}`;
      result[2] = `#${section.id}`;
    }
    let rank = 0;
    if (/^docs\/(start|runtimes|guides|operation)\//.test(page)) rank = 102;
    if (/^(README|docs\/index|docs\/reference\/.*)$/.test(page)) rank = 100;
    return rank + score + Math.min(section?.mentions ?? 0, 99) / 100;
  },
};

/** Return the page's section that has most words of the query. Among equals, prefer the one that has them more often. */
function bestSection(page) {
  const query = new URLSearchParams(location.search).get("q").toLowerCase();
  const stems = splitQuery(query).map(word => new Stemmer().stemWord(word));
  const hasStem = (word, stem) => word.replace(/y$/, "i").startsWith(stem) || word === stem;  // that of "policy" is "polici"
  const count = (text, stem) => splitQuery(text.toLowerCase()).filter(word => hasStem(word, stem)).length;
  const rated = (SECTIONS[page] ?? []).map(([id, heading, text], number) => {
    const headingWeight = number === 0 ? 50 : 10;  // the first heading is the page's title
    const counts = stems.map(stem => headingWeight * count(heading, stem) + count(text, stem));
    return {id, heading, found: counts.filter(Boolean).length, mentions: counts.reduce((sum, each) => sum + each, 0)};
  });
  return rated.filter(each => each.found).sort((a, b) => b.found - a.found || b.mentions - a.mentions)[0];
}
