// The order of search results. The numbers are those of Sphinx; `score` is ours.
var Scorer = {
  // Most people search for how to do something. So guides come first, references next, and decisions last.
  score: ([page, , , , score]) => {
    if (/^(adr\/|CHANGELOG)/.test(page)) return score / 100;
    if (/^(files\/|(api|api-messages|architecture|benchmarks|cli|configuration|index|limits|options)$)/.test(page)) return score / 4;
    // Pages with a word in a heading have equal scores, and then a guide comes first.
    if (/^(guides|sandboxes|integrations|operations)\//.test(page)) return score + 0.5;
    return page.startsWith("reference/") ? score / 2 : score;
  },
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: { 0: 15, 1: 5, 2: -5 },
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,
};

// Excerpts come from the pages, and browsers do not let a file read other files.
if (location.protocol === "file:") DOCUMENTATION_OPTIONS.SHOW_SEARCH_SUMMARY = false;
