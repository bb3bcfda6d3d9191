// Sphinx sorts equal matches by title. List the user's pages before the reference, the internals and the changelog.
var Scorer = {
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,
  score: ([page, , , , score]) => score + (/^docs\/(start|runtimes|guides|operation)\//.test(page) ? 2 : 0),
};
