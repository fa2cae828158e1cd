//! Conditions on a document's fields: the `filter` of a query, the `if` of a write, the `where` of an index, and rules.
//!
//! Apply tests conditions from their text, so the meaning of one that parses changes only with the data format (I5).
//! Logic has two values, a missing field is null, and a comparison across types is false.

mod grammar;
mod inference;
mod keys;
mod paths;
#[cfg(test)]
mod tests;
mod times;
mod words;

use std::cell::OnceCell;
use std::cmp::Ordering;

use smallvec::SmallVec;

pub use self::keys::IdBound;
pub(crate) use self::keys::{encode_id, number_of};
pub(crate) use self::words::WordSearch;

use borough_proto::cluster::format::{self, Feature};
use borough_proto::data::decimal::Decimal;
use borough_proto::data::work::{FOLDED_BYTE, TIME, Work};
use borough_proto::wire::{FieldKind, IdOrder, Tokenizer};

use crate::index::row::Source;
use crate::index::value::Value;
use crate::language::case_folding;
use crate::language::filter::Operator;
use crate::language::like::Pattern;
use crate::language::path::{self, Lookup};
use crate::{Case, Invalid};

/// A parsed condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expression {
    pub(crate) root: Node,
    /// Each field once, so that a document is searched for it once.
    pub(crate) fields: Vec<Field>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Field {
    pub path: String,
    case: Case,
    /// It was written with a leading dot, which `path` may have lost.
    is_extended: bool,
    /// It is compared with a time whose spelling needs data format 5.
    has_new_time: bool,
    /// Only a query has one.
    id_order: Option<IdOrder>,
    /// Only a query sets this. Otherwise the data format chooses the tokenizer.
    tokenizer: Option<Tokenizer>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Node {
    All(Vec<Node>),
    Any(Vec<Node>),
    Not(Box<Node>),
    /// Of the field at this position.
    Test(usize, Test),
    Words(Box<WordSearch>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Test {
    Compare(Operator, Value<'static>),
    /// Sorted.
    In(Vec<Value<'static>>),
    Has(Value<'static>),
    /// One of the above, of the field as a timestamp index has it. Its values are instants or null.
    Time(Box<Test>),
    Like(Box<Pattern>),
    Is(Type),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Type {
    Number,
    String,
    Boolean,
    Array,
    Object,
    Timestamp,
}

impl Test {
    /// Whether only a single value other than null can pass, so that it makes no sense for an array.
    pub fn needs_single_value(&self) -> bool {
        match self {
            Self::Compare(_, value) => *value != Value::Null,
            Self::In(values) => values.iter().any(|value| *value != Value::Null),
            Self::Time(test) => test.needs_single_value(),
            Self::Like(_) => true,
            Self::Has(_) | Self::Is(_) => false,
        }
    }

    fn fold(&mut self, case: Case) {
        match self {
            _ if case == Case::Exact => {}
            Self::Compare(_, value) | Self::Has(value) => value.fold(case),
            Self::In(values) => {
                values.iter_mut().for_each(|value| value.fold(case));
                values.sort_unstable();
            }
            Self::Like(pattern) if pattern.depends_on(case) => **pattern = pattern.folded(case),
            Self::Like(_) | Self::Time(_) | Self::Is(_) => {}
        }
    }

    /// Whether its result can differ between `case` and exact comparison.
    fn depends_on(&self, case: Case) -> bool {
        let is_text = |value: &Value<'_>| matches!(value, Value::Text(text) if !text.is_empty());
        match self {
            Self::Compare(_, value) | Self::Has(value) => is_text(value),
            Self::In(values) => values.iter().any(is_text),
            Self::Like(pattern) => pattern.depends_on(case),
            Self::Time(_) | Self::Is(_) => false,
        }
    }
}

impl Expression {
    /// # Errors
    /// Gives the position of a syntax error, or the limit that is exceeded. Its `field` is `filter`.
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        grammar::parse(text)
    }

    /// The lowest data format whose nodes can parse its text.
    pub fn format(&self) -> u32 {
        let is_new = self.fields.iter().any(|field| field.is_extended) || self.root.is_extended();
        if self.has_search() {
            Feature::Words.format()
        } else if self.has_new_time() {
            Feature::NumericZones.format()
        } else if is_new {
            Feature::ExtendedQueries.format()
        } else {
            Feature::Queries.format()
        }
    }

    fn has_new_time(&self) -> bool {
        self.fields.iter().any(|field| field.has_new_time)
    }

    /// Refuses a time or a word search that the nodes of a cluster in this data format may be unable to parse.
    pub(crate) fn check_format(&self, format: u32, member: &str) -> Result<(), Invalid> {
        if self.searches_too_early(format) {
            let detail = "has a word search, which needs data format 6; run `borough cluster upgrade`";
            return Err(Invalid::new(member, detail));
        }
        if Feature::NumericZones.is_in(format) || !self.has_new_time() {
            return Ok(());
        }
        let detail = "has a time whose zone name needs data format 5; leave the name out, or run `borough cluster upgrade`";
        Err(Invalid::new(member, detail))
    }

    /// Each test, with the path of its field.
    pub(crate) fn tests(&self) -> Vec<(&str, &Test)> {
        let mut tests = Vec::new();
        self.root.for_each_test(&mut |field, test| {
            tests.extend(self.fields.get(field).map(|field| (field.path.as_str(), test)));
        });
        tests
    }

    /// Whether each `AND` term of `other` is also one of its own, so that `other` holds wherever it does.
    /// A term that [ignores the case](Self::ignoring_case) of text differs from one that does not.
    pub fn implies(&self, other: &Self) -> bool {
        let own = self.root.terms();
        other.root.terms().into_iter().all(|term| own.iter().any(|node| self.is_same(node, other, term)))
    }

    /// Whether one of its nodes means the same as one of `other`, whose fields have other positions.
    fn is_same(&self, own: &Node, other: &Self, theirs: &Node) -> bool {
        match (own, theirs) {
            (Node::All(own), Node::All(theirs)) | (Node::Any(own), Node::Any(theirs)) => {
                own.len() == theirs.len()
                    && own.iter().zip(theirs).all(|(own, theirs)| self.is_same(own, other, theirs))
            }
            (Node::Not(own), Node::Not(theirs)) => self.is_same(own, other, theirs),
            (Node::Test(own, test), Node::Test(theirs, their_test)) if test == their_test => {
                self.fields.get(*own).zip(other.fields.get(*theirs)).is_some_and(|(own, theirs)| {
                    own.path == theirs.path
                        && (own.case == theirs.case || !test.depends_on(own.case.max(theirs.case)))
                })
            }
            (Node::Words(own), Node::Words(theirs)) => {
                own.query == theirs.query && self.paths_of(own) == other.paths_of(theirs)
            }
            _ => false,
        }
    }

    /// Whether it holds for this JSON object.
    pub fn matches(&self, document: &[u8]) -> bool {
        self.matches_stored(Source { id: "", sort: None, flags: 0, body: document })
    }

    /// Whether it holds for the document as callers see it, with the `id` and `sort` that a read adds.
    pub fn matches_stored(&self, document: Source<'_>) -> bool {
        self.matches_in_format(document, format::CURRENT)
    }

    /// The same for a shard in this data format. Below 4, a number that no index could hold passes no test.
    pub fn matches_in_format(&self, document: Source<'_>, format: u32) -> bool {
        self.matches_in(document, &Lookup::new(document.body, &Work::unlimited()), format)
    }

    /// The same, with a `lookup` of the document's body.
    pub fn matches_in<'a>(&self, document: Source<'a>, lookup: &Lookup<'a, '_>, format: u32) -> bool {
        let paths: path::PerPath<&str> = self.fields.iter().map(|field| field.path.as_str()).collect();
        self.matches_found(document, lookup, &lookup.find_all(&paths), format)
    }

    /// The same, where `stored` starts with what `lookup` has found in each of its fields.
    pub(crate) fn matches_found<'a>(
        &self,
        document: Source<'a>,
        lookup: &Lookup<'a, '_>,
        stored: &[path::Found<'a>],
        format: u32,
    ) -> bool {
        // As in older nodes, which cannot parse it (I5).
        if (!Feature::NumericZones.is_in(format) && self.has_new_time()) || self.searches_too_early(format) {
            return false;
        }
        let subject = Subject { root: &self.root, document, lookup, format };
        let stored = self.fields.iter().zip(stored.iter().copied()).enumerate();
        let found: SmallVec<Found<'a, '_>, 2> =
            stored.map(|(position, (field, stored))| Found::new(&subject, position, field, stored)).collect();
        self.root.holds(&found)
    }

    /// About how often it may read a document: once for each comparison, and more often for a word search.
    pub fn passes(&self) -> usize {
        let mut count: usize = self.searches().iter().map(|used| used.search.query.passes()).sum();
        self.root.for_each_test(&mut |_, _| count += 1);
        count
    }

    /// Compares the text of each field in the case that `case_of` gives for its path.
    #[must_use]
    pub fn ignoring_case(mut self, case_of: impl Fn(&str) -> Case) -> Self {
        for field in &mut self.fields {
            field.case = case_of(&field.path);
        }
        self.root.fold(&self.fields);
        self
    }
}

/// What all fields share while one document is tested.
struct Subject<'a, 'e> {
    root: &'e Node,
    document: Source<'a>,
    lookup: &'e Lookup<'a, 'e>,
    format: u32,
}

/// What a document has in one field, decoded on first use.
struct Found<'a, 'e> {
    subject: &'e Subject<'a, 'e>,
    /// Among the condition's fields.
    position: usize,
    field: &'e Field,
    stored: path::Found<'a>,
    plain: Decoded<'a, 'e>,
    as_time: Decoded<'a, 'e>,
    /// For `ILIKE`.
    case_folded: OnceCell<String>,
    /// Each between two spaces.
    words: OnceCell<String>,
}

/// The elements that a condition asks for in one field, sorted, each with whether the array has it.
type Wanted<'e> = SmallVec<(&'e Value<'static>, bool), 2>;

#[derive(Default)]
struct Decoded<'a, 'e> {
    value: OnceCell<Option<Value<'a>>>,
    /// The array's own elements are not kept, because many paths can lead to the same ones.
    wanted: OnceCell<Wanted<'e>>,
}

impl<'a, 'e> Found<'a, 'e> {
    fn new(subject: &'e Subject<'a, 'e>, position: usize, field: &'e Field, stored: path::Found<'a>) -> Self {
        let (plain, as_time, case_folded, words) = Default::default();
        Self { subject, position, field, stored, plain, as_time, case_folded, words }
    }

    fn work(&self) -> &Work {
        self.subject.lookup.work()
    }

    fn long_number(&self, json: &str) -> Option<Value<'a>> {
        Decimal::parse_to_compare(json)
            .filter(|_| Feature::LongNumbers.is_in(self.subject.format))
            .map(Value::Number)
    }

    /// What a test compares.
    fn read(&self, mut value: Value<'a>, as_time: bool) -> Option<Value<'a>> {
        if as_time {
            self.work().charge(TIME, 1);
            return value.indexed_in_format(FieldKind::Timestamp, self.subject.format);
        }
        if !value.pay(self.field.case, self.work()) {
            return None;
        }
        value.fold(self.field.case);
        Some(value)
    }

    fn decoded(&self, as_time: bool) -> &Decoded<'a, 'e> {
        if as_time { &self.as_time } else { &self.plain }
    }

    fn json(&self) -> Option<&'a str> {
        match self.stored {
            path::Found::Value(json) => Some(json),
            path::Found::Nothing | path::Found::NoObject => None,
        }
    }

    fn value(&self, as_time: bool) -> Option<&Value<'a>> {
        let find = || {
            if !self.work().decode(self.json().unwrap_or_default()) {
                return None;
            }
            let value = self.subject.document.value_from(&self.field.path, || self.stored);
            self.read(value.or_else(|| self.long_number(self.json()?))?, as_time)
        };
        self.decoded(as_time).value.get_or_init(find).as_ref()
    }

    /// Goes through the array once, for all elements that the condition asks for in this field.
    fn search(&self, as_time: bool) -> Wanted<'e> {
        let mut wanted = Wanted::new();
        self.subject.root.for_each_test(&mut |field, test| {
            let (test, is_time) = if let Test::Time(inner) = test { (&**inner, true) } else { (test, false) };
            if let Test::Has(element) = test
                && (field, is_time) == (self.position, as_time)
            {
                wanted.push((element, false));
            }
        });
        wanted.sort_unstable();
        wanted.dedup();
        self.subject.lookup.elements(&self.field.path, self.stored, |json| {
            let own = Value::from_json(json).or_else(|| self.long_number(json));
            if let Some(own) = own.and_then(|own| self.read(own, as_time))
                && let Ok(place) = wanted.binary_search_by(|(element, _)| order(element, &own))
                && let Some((_, is_present)) = wanted.get_mut(place)
            {
                *is_present = true;
            }
            true
        });
        wanted
    }

    fn has(&self, element: &Value<'static>, as_time: bool) -> bool {
        let wanted = self.decoded(as_time).wanted.get_or_init(|| self.search(as_time));
        wanted.iter().any(|&(other, is_present)| is_present && other == element)
    }

    fn is_like(&self, pattern: &Pattern) -> bool {
        let key = self.other_spelling().filter(|key| matches!(key, Value::Text(_)));
        let Some(Value::Text(text)) = key.as_ref().or_else(|| self.value(false)) else { return false };
        if !pattern.pay(text.len(), self.work()) {
            return false;
        }
        if !pattern.is_folded {
            return pattern.matches(text);
        }
        let format = self.subject.format;
        pattern.in_format(format).matches(self.case_folded.get_or_init(|| {
            self.work().charge(FOLDED_BYTE, text.len());
            text.chars().map(|character| case_folding::fold_in_format(character, format)).collect()
        }))
    }

    fn has_type(&self, wanted: Type) -> bool {
        let json = self.subject.document.added(&self.field.path).map_or_else(|| self.json(), |_| Some("\""));
        let first = json.and_then(|json| json.bytes().next());
        match wanted {
            Type::Number => matches!(first, Some(b'-' | b'0'..=b'9')),
            Type::String => first == Some(b'"'),
            Type::Boolean => matches!(first, Some(b't' | b'f')),
            Type::Array => first == Some(b'['),
            Type::Object => first == Some(b'{'),
            Type::Timestamp => self.value(true).is_some_and(|instant| *instant != Value::Null),
        }
    }

    fn passes(&self, test: &Test, as_time: bool) -> bool {
        match test {
            Test::Has(element) => self.has(element, as_time),
            Test::In(values) => self.value(as_time).is_some_and(|own| contains(values, own)),
            Test::Compare(operator, value) => {
                self.value(as_time).is_some_and(|own| compares(own, *operator, value))
            }
            Test::Time(test) => self.passes(test, true),
            Test::Like(pattern) => self.is_like(pattern),
            Test::Is(wanted) => self.has_type(*wanted),
        }
    }
}

fn contains<'a>(sorted: &[Value<'a>], value: &Value<'a>) -> bool {
    sorted.binary_search(value).is_ok()
}

fn order<'a>(one: &Value<'a>, other: &Value<'a>) -> Ordering {
    one.cmp(other)
}

fn compares<'a>(own: &Value<'a>, operator: Operator, value: &Value<'a>) -> bool {
    own.kind() == value.kind() && operator.holds(own.cmp(value))
}

impl Node {
    fn holds(&self, found: &[Found<'_, '_>]) -> bool {
        match self {
            Self::All(nodes) => nodes.iter().all(|node| node.holds(found)),
            Self::Any(nodes) => nodes.iter().any(|node| node.holds(found)),
            Self::Not(node) => !node.holds(found),
            Self::Test(field, test) => found.get(*field).is_some_and(|found| {
                found
                    .passes_as_id(test)
                    .unwrap_or_else(|| found.passes(test, false) || found.passes_as_key(test))
            }),
            Self::Words(search) => search.score(found).is_some(),
        }
    }

    /// Visits each test with the position of its field.
    fn for_each_test<'e>(&'e self, visit: &mut dyn FnMut(usize, &'e Test)) {
        match self {
            Self::All(nodes) | Self::Any(nodes) => nodes.iter().for_each(|node| node.for_each_test(visit)),
            Self::Not(node) => node.for_each_test(visit),
            Self::Test(field, test) => visit(*field, test),
            Self::Words(_) => {}
        }
    }

    fn fold(&mut self, fields: &[Field]) {
        match self {
            Self::All(nodes) | Self::Any(nodes) => nodes.iter_mut().for_each(|node| node.fold(fields)),
            Self::Not(node) => node.fold(fields),
            Self::Test(field, test) => test.fold(fields.get(*field).map_or(Case::Exact, |field| field.case)),
            Self::Words(_) => {}
        }
    }

    fn is_extended(&self) -> bool {
        match self {
            Self::All(nodes) | Self::Any(nodes) => nodes.iter().any(Self::is_extended),
            Self::Not(node) => node.is_extended(),
            Self::Test(_, Test::Compare(..) | Test::In(_) | Test::Has(_)) => false,
            Self::Test(_, Test::Time(_) | Test::Like(_) | Test::Is(_)) | Self::Words(_) => true,
        }
    }

    /// What `AND` joins, through any parentheses.
    pub fn terms(&self) -> Vec<&Self> {
        match self {
            Self::All(nodes) => nodes.iter().flat_map(Self::terms).collect(),
            Self::Any(_) | Self::Not(_) | Self::Test(..) | Self::Words(_) => vec![self],
        }
    }

    fn negated_if(self, negate: bool) -> Self {
        if negate { Self::Not(Box::new(self)) } else { self }
    }
}
