// Ranks the results of the site's search. Sphinx's own scores treat a page with one of the words in any heading like
// a page that is about all of them, and order such ties alphabetically. `make test-search` checks the ranking.
var Scorer = {
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: {},
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,

  // The share of a heading's words that are words of the query; 0 unless it has all of them.
  coverage(heading, query) {
    const stemmer = new Stemmer();
    const stems = (text) =>
      splitQuery(text.toLowerCase()).filter((word) => !stopwords.has(word)).map((word) => stemmer.stemWord(word));
    const [words, wanted] = [stems(heading), stems(query)];
    if (!wanted.length || !wanted.every((word) => words.includes(word))) return 0;
    return words.filter((word) => wanted.includes(word)).length / words.length;
  },

  // Whether the query is a phrase of a message, or contains one. _ext/search_terms.py defines MESSAGE_PHRASES.
  quotesMessage(query) {
    const words = (text) => ` ${splitQuery(text.toLowerCase()).join(" ")} `;
    const contains = (text, phrase, wordsMin) =>
      splitQuery(phrase).length >= wordsMin && words(text).includes(words(phrase));
    return MESSAGE_PHRASES.some((phrase) => contains(phrase, query, 2) || contains(query, phrase, 3));
  },

  score(result) {
    const [page, title, anchor, , score, , kind] = result;
    const query = new URLSearchParams(location.search).get("q").trim().replace(/\(\)$/, "");
    const index = Search._index;
    const file = index.docnames.indexOf(page);
    const isReference = page.startsWith("reference/");
    const isApiEntry = /^#(module-)?(recipes|kvserver)\./.test(anchor);

    // The entries of _ext/search_terms.py count only as the whole query. Sphinx gives them the title of their page.
    if (kind === "index") {
      const heading = Object.keys(index.alltitles).find((heading) =>
        index.alltitles[heading].some(([each, id]) => each === file && `#${id}` === anchor),
      );
      result[1] = `${title} > ${heading ?? anchor.slice(1)}`;
      return score === 100 ? 2000 : 0;
    }

    // One table has all environment variables, which every tutorial mentions.
    if (page === "kvctl" && /^(KVCTL|ETCDCTL)_/i.test(query)) return 1000;

    // A name as the code spells it, such as Lock.acquire or HotConfig, leads to its entry.
    if ((isReference || isApiEntry) && anchor && /[._]|[a-z][A-Z]/.test(query)) {
      const name = title.split(" > ").pop().toLowerCase();
      if (`.${name}`.endsWith(`.${query.toLowerCase()}`)) return 1000;
    }

    // Otherwise, the API's entries come after the guides' sections.
    if (isApiEntry) return score / 2;

    // The index of messages has almost every word, so it comes last unless the query quotes a message. It then ranks
    // below the guides' sections about those words, but above mere mentions.
    if (page === "reference/messages" && !anchor) return Scorer.quotesMessage(query) ? 30 : 0.5;

    // The pages for contributors come after those for users, unless the query is their title or one of their headings.
    const isForContributors = page === "architecture" || page === "contributing";
    if (isForContributors && !anchor && !Scorer.coverage(index.titles[file], query)) return 1.5;

    // The changelog mentions everything, so it comes last.
    if (page === "changelog" && !Scorer.coverage(index.titles[file], query)) return 1;

    // Then pages about the subject, then sections about it, then mentions. Guides come before the reference.
    const weight = isReference ? 0.4 : /^(how-to|tutorials|explanation)\//.test(page) ? 1 : 0.85;
    if (anchor) return weight * (40 + 20 * Scorer.coverage(title.split(" > ").pop(), query));
    const inTitle = Scorer.coverage(index.titles[file], query);
    if (inTitle === 1 && !isReference) return 120;
    if (inTitle) return weight * (100 + 20 * inTitle);

    // A page that is found for one of its sections links to it. Sphinx then drops its own hit for that section.
    let best = 0;
    for (const [heading, places] of Object.entries(index.alltitles)) {
      const id = places.find(([each]) => each === file)?.[1];
      const coverage = id ? Scorer.coverage(heading, query) : 0;
      if (coverage > best) [best, result[1], result[2]] = [coverage, `${title} > ${heading}`, `#${id}`];
    }
    return weight * (best ? 40 + 20 * best : score);
  },
};
