// Most readers are operators, so the pages for developers come last among the results.
Scorer.score = ([page, , , , score]) =>
  /^(docs\/(internals|development)|bench|deploy|tests)\//.test(page) ? score - 100 : score;
