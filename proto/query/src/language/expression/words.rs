//! The word searches of a condition: `WORDS(subject, body) MATCH "text"`. Data format 6.

use borough_proto::cluster::format::{self, Feature};
use borough_proto::data::work::Work;
use borough_proto::wire::{Tokenizer, WordRows};

use super::{Expression, Found, Node, Source, Subject};
use crate::language::path::{Lookup, PerPath};
use crate::language::words::{Query, Ranking, add_field};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WordSearch {
    /// Their positions among the condition's fields.
    pub fields: Vec<usize>,
    pub query: Query,
}

/// A word search as it occurs in a condition.
pub(crate) struct SearchUse<'a> {
    pub search: &'a WordSearch,
    /// It is within an odd number of `NOT`s.
    pub is_negated: bool,
}

impl WordSearch {
    /// `None` unless the document matches.
    pub(super) fn score(&self, found: &[Found<'_, '_>]) -> Option<u64> {
        let fields = self.fields.iter().filter_map(|&field| found.get(field));
        let first = found.first()?;
        self.query.score(first.tokenizer(), fields.map(|field| field.words()), first.work())
    }
}

impl Found<'_, '_> {
    fn tokenizer(&self) -> Tokenizer {
        self.field.tokenizer.unwrap_or(Tokenizer::of_format(self.subject.format))
    }

    /// The words of the field, with a space before and after each.
    fn words(&self) -> &str {
        self.words.get_or_init(|| {
            let mut words = " ".to_owned();
            let mut room = usize::MAX;
            let document = self.subject.document;
            let lookup = self.subject.lookup;
            add_field(
                self.tokenizer(),
                document,
                lookup,
                &self.field.path,
                self.stored,
                &mut room,
                &mut words,
            );
            words
        })
    }
}

impl Expression {
    pub(crate) fn with_tokenizer(mut self, tokenizer: Tokenizer) -> Self {
        self.fields.iter_mut().for_each(|field| field.tokenizer = Some(tokenizer));
        self
    }

    /// The greatest [`Self::score`] that a document can have.
    pub fn score_max(&self, tokenizer: Tokenizer) -> u64 {
        let wanted = self.searches().into_iter().filter(|used| !used.is_negated);
        wanted.map(|used| used.search.query.score_max(tokenizer)).sum()
    }

    /// Divides it into the searches that `rows` can answer, and what a match must meet besides.
    pub(crate) fn by_rows(&self, rows: &WordRows, tokenizer: Tokenizer) -> (Ranking, Option<Self>) {
        let (mut ranking, mut others) = (Ranking::new(rows), Vec::new());
        for term in self.root.terms() {
            match term {
                Node::Words(search)
                    if ranking.add(rows, tokenizer, &self.paths_of(search), &search.query) => {}
                _ => others.push(term.clone()),
            }
        }
        let rest =
            (!others.is_empty()).then(|| Self { root: Node::All(others), fields: self.fields.clone() });
        ranking.others_max += rest.as_ref().map_or(0, |rest| rest.score_max(tokenizer));
        (ranking, rest)
    }

    pub(crate) fn searches(&self) -> Vec<SearchUse<'_>> {
        let mut searches = Vec::new();
        collect(&self.root, false, &mut searches);
        searches
    }

    pub(crate) fn has_search(&self) -> bool {
        !self.searches().is_empty()
    }

    /// Whether it has a word search, which older nodes in this data format cannot parse.
    pub(super) fn searches_too_early(&self, format: u32) -> bool {
        !Feature::Words.is_in(format) && self.has_search()
    }

    /// Whether a negated search has the field at this position, so that lacking the field helps a document to pass.
    pub(super) fn excludes_words(&self, field: usize) -> bool {
        self.searches().iter().any(|used| used.is_negated && used.search.fields.contains(&field))
    }

    /// The paths of one of its searches.
    pub(crate) fn paths_of(&self, search: &WordSearch) -> Vec<&str> {
        let fields = search.fields.iter().filter_map(|&field| self.fields.get(field));
        fields.map(|field| field.path.as_str()).collect()
    }

    /// How well the document matches its searches. Greater is better.
    pub(crate) fn score(&self, document: Source<'_>, work: &Work) -> u64 {
        let lookup = Lookup::new(document.body, work);
        let paths: PerPath<&str> = self.fields.iter().map(|field| field.path.as_str()).collect();
        let subject = Subject { root: &self.root, document, lookup: &lookup, format: format::CURRENT };
        let stored = self.fields.iter().zip(lookup.find_all(&paths)).enumerate();
        let found: Vec<_> =
            stored.map(|(position, (field, stored))| Found::new(&subject, position, field, stored)).collect();
        let wanted = self.searches().into_iter().filter(|used| !used.is_negated);
        wanted.filter_map(|used| used.search.score(&found)).sum()
    }
}

fn collect<'a>(node: &'a Node, is_negated: bool, searches: &mut Vec<SearchUse<'a>>) {
    match node {
        Node::All(nodes) | Node::Any(nodes) => {
            nodes.iter().for_each(|node| collect(node, is_negated, searches));
        }
        Node::Not(inner) => collect(inner, !is_negated, searches),
        Node::Test(..) => {}
        Node::Words(search) => searches.push(SearchUse { search, is_negated }),
    }
}

#[cfg(test)]
mod tests {
    use borough_proto::data::document::DOCUMENT_ADD_ID;
    use borough_proto::limits::WORD_FIELDS_MAX;

    use super::*;

    fn source(body: &str) -> Source<'_> {
        Source { id: "T-17", sort: None, flags: DOCUMENT_ADD_ID, body: body.as_bytes() }
    }

    #[test]
    fn every_word_must_occur_and_the_last_may_be_a_prefix() {
        let body = r#"{"a":"Caf\u00e9 login", "b":"東京都 に行く cut\ud83d", "n":12, "tags":["red", 7, "big car"],
            "items":[{"name":"Hat"}], "og:title":"x", "WORDS":1, "MATCH":"y"}"#;
        let holding = r#"WORDS(a) MATCH "cafe log"; words (a, b) match "京都 CAFÉ"; WORDS(b) MATCH "都"; WORDS(b) MATCH "cut\ud83d"
            WORDS(a) MATCH "login login"; WORDS(a) MATCH "\"login\" -(c*"; WORDS(tags) MATCH "car red"; WORDS(id) MATCH "t 1"
            WORDS(.items[].name, "a") MATCH "hat cafe"; WORDS(og:title) MATCH "x"; NOT WORDS(a) MATCH ""; WORDS(MATCH) MATCH "y"
            WORDS = 1 AND MATCH = "y"; WORDS IN (1); n = 1 OR (WORDS(a) MATCH "l")"#;
        let failing = r#"WORDS(a) MATCH "log cafe"; WORDS(a) MATCH "log log"; WORDS(a) MATCH "ogin"; WORDS(a) MATCH " ?! "
            WORDS(b) MATCH "都に"; WORDS(b) MATCH "東都"; WORDS(items, none) MATCH "hat""#;
        for (list, expected) in [(holding, true), (failing, false)] {
            for text in list.split([';', '\n']) {
                assert_eq!(Expression::parse(text).unwrap().matches_stored(source(body)), expected, "{text}");
            }
        }
    }

    #[test]
    fn the_format_chooses_the_tokenizer() {
        for (value, text, expected) in [
            ("12", "12", [false, true]),
            ("[-7, 1.2e2]", "120 7", [false, true]),
            ("1.5", "1", [false, false]),
            (r#""Пётр""#, "петр", [false, true]),
            (r#""мой""#, "мои", [false, false]),
            (r#""مُحَمَّد أحمد""#, "محمد احمد", [false, true]),
            (r#""שָׁלוֹם""#, "שלום", [false, true]),
            (r#""ພາສາລາວ ភាសាខ្មែរ မြန်မာစာ""#, "ລາວ ខ្មែរ စာ", [false, true]),
            (r#""hitchhiker’s guide""#, "hitchhikers guide", [false, true]),
            (r#""hitchhikers guide""#, "hitchhiker's guide", [false, true]),
            (r#""s hitchhiker""#, "hitchhiker's", [true, true]),
            (r#""l'Donau\u00adschiff""#, "donauschiff l", [true, true]),
            (r#""l'Donau\u00adschiff""#, "schiff ldonauschiff", [false, true]),
            (r#""ภาษา\u200bไทย""#, "ภาษาไทย", [false, true]),
        ] {
            let search = Expression::parse(&format!("WORDS(a) MATCH \"{text}\"")).unwrap();
            let body = format!(r#"{{"a":{value}}}"#);
            let holds =
                [format::V6, format::V7].map(|format| search.matches_in_format(source(&body), format));
            assert_eq!(holds, expected, "{text} in {value}");
        }
    }

    #[test]
    fn whole_words_beat_prefixes_and_earlier_fields_beat_later_ones() {
        let search = Expression::parse(r#"WORDS(a, b) MATCH "red car""#).unwrap();
        let bodies = [
            r#"{"a":"red"}"#,
            r#"{"b":"red cart"}"#,
            r#"{"a":"red cart"}"#,
            r#"{"a":"cart","b":"red car"}"#,
            r#"{"a":"red","b":"car"}"#,
            r#"{"a":"car red"}"#,
        ];
        let scores = bodies.map(|body| search.score(source(body), &Work::unlimited()));
        assert!(scores.is_sorted_by(|one, next| one < next), "{scores:?}");
    }

    #[test]
    fn a_search_needs_format_6_and_counts_its_work() {
        let search = Expression::parse(r#"NOT WORDS(a) MATCH "x""#).unwrap();
        let body = format!(r#"{{"a":"{}"}}"#, "y ".repeat(1000));
        let holds = [format::V5, format::V6].map(|format| search.matches_in_format(source(&body), format));
        assert_eq!((search.format(), holds), (format::V6, [false, true]));
        assert!(search.check_format(format::V5, "if").is_err());
        assert_eq!(search.paths_passed_by_null(), ["a"]);
        let work = Work::up_to(20_000);
        search.matches_in(source(&body), &Lookup::new(body.as_bytes(), &work), format::V6);
        assert!(work.is_exhausted());
    }

    #[test]
    fn refusals_say_what_to_write() {
        for (text, cause) in [
            (r#"WORDS() MATCH "x""#, "a field name"),
            (r#"WORDS(a b) MATCH "x""#, "a comma or )"),
            (r#"WORDS(a) = "x""#, "expected MATCH"),
            ("WORDS(a) MATCH x", "in double quotes"),
            (r#"a MATCH "x""#, "WORDS(subject, body)"),
        ] {
            let detail = Expression::parse(text).unwrap_err().detail;
            assert!(detail.contains(cause), "{text}: {detail}");
        }
        let wide = Expression::parse(r#"WORDS(a, b, c, d, e) MATCH "x""#);
        assert_eq!(wide.unwrap_err().limit, Some(WORD_FIELDS_MAX));
    }
}
