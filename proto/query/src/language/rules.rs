//! The conditions that definitions hold: a collection's rules, and the `where` of a partial index.
//!
//! Replicas test them in apply, so each keeps the meaning of the data format in which it was defined (I5).

use std::cell::RefCell;
use std::collections::BTreeMap;

use borough_proto::cluster::format::Feature;
use borough_proto::data::work::Work;
use borough_proto::limits::{CLUSTER_CONDITIONS_BYTES_MAX, CONDITION_BYTES_MAX, RULES_MAX};
use borough_proto::{ClusterMap, wire};

use crate::index::definition::validate_name;
use crate::index::row::Source;
use crate::language::path::{self, Lookup};
use crate::planner::arrays;
use crate::{Expression, Invalid};

/// Bytes of text whose parsed form a thread keeps (I8).
const PARSED_BYTES_MAX: usize = 256 << 10;

#[derive(Default)]
struct Parsed {
    by_text: BTreeMap<String, Option<Expression>>,
    bytes: usize,
}

thread_local! {
    /// Definitions are plain messages, copied into maps, log entries and backups, so they cannot hold this themselves.
    static PARSED: RefCell<Parsed> = RefCell::default();
}

/// The catalog accepts no condition that does not parse. If a damaged one gets here, no document meets it.
/// The error explains a path that lacks its leading dot.
fn holds<'a>(
    (condition, defined_in): (&str, u32),
    document: Source<'a>,
    lookup: &Lookup<'a, '_>,
) -> Result<bool, wire::Hint> {
    let test = |parsed: &Option<Expression>| {
        // Release 0.4 drops `defined_in` when it sends a definition again, so the text may prove a later format.
        let format = |parsed: &Expression| defined_in.max(parsed.format()).max(Feature::Rules.format());
        parsed.as_ref().map_or(Ok(false), |parsed| parsed.test_in(document, lookup, format(parsed)))
    };
    PARSED.with_borrow_mut(|parsed| {
        if let Some(known) = parsed.by_text.get(condition) {
            return test(known);
        }
        if parsed.bytes > PARSED_BYTES_MAX {
            *parsed = Parsed::default();
        }
        parsed.bytes += condition.len();
        test(parsed.by_text.entry(condition.to_owned()).or_insert(Expression::parse(condition).ok()))
    })
}

/// Parses the condition that a definition has in `member`.
pub(crate) fn parse(condition: &str, member: &str) -> Result<Expression, Invalid> {
    if condition.len() > CONDITION_BYTES_MAX {
        let detail = format!("has {} bytes; the limit is {CONDITION_BYTES_MAX}", condition.len());
        return Err(Invalid::new(member, detail).limit(CONDITION_BYTES_MAX));
    }
    let parsed =
        Expression::parse(condition).map_err(|invalid| Invalid { field: member.to_owned(), ..invalid })?;
    if parsed.has_search() {
        return Err(Invalid::new(member, "cannot have a word search, which only a filter or an `if` can"));
    }
    Ok(parsed)
}

/// Explains the first path of `condition` that looks as if it lacks its leading dot.
pub fn doubt(condition: &str) -> Option<String> {
    let parsed = condition.contains('[').then(|| Expression::parse(condition).ok())??;
    parsed.plain_paths().find(|path| path::has_subscript(path)).and_then(path::guess)
}

/// Checks that every replica can parse a condition in a cluster with this data format. A malformed one passes.
///
/// # Errors
/// Names `member`.
pub fn check_format(condition: &str, format: u32, member: &str) -> Result<(), Invalid> {
    Expression::parse(condition).map_or(Ok(()), |parsed| parsed.check_format(format, member))
}

/// What a new definition records as `defined_in`, if its condition needs to compare ids as text.
pub(crate) fn text_bounds(condition: &str, format: u32) -> Option<u32> {
    let is_needed = || Expression::parse(condition).is_ok_and(|parsed| parsed.quoted_number().is_some());
    (Feature::TextBounds.is_in(format) && is_needed()).then_some(Feature::TextBounds.format())
}

/// Whether two conditions have the same `AND` terms, however they are written.
pub fn is_same(one: &str, other: &str) -> bool {
    let parsed = || Expression::parse(one).ok().zip(Expression::parse(other).ok());
    one == other || parsed().is_some_and(|(one, other)| one.implies(&other) && other.implies(&one))
}

/// Checks what `condition` does with the arrays of `indexes`. One that does not parse passes.
///
/// # Errors
/// If it compares one with a value, which has the same result for every document.
pub fn check_arrays<'a>(
    indexes: impl Iterator<Item = &'a wire::IndexInfo>,
    condition: &str,
    member: &str,
) -> Result<(), Invalid> {
    let misuse = parse(condition, member).ok().and_then(|parsed| arrays::misuse_among(indexes, &parsed));
    misuse.map_or(Ok(()), |detail| Err(Invalid::new(member, detail)))
}

/// Checks that the conditions of `map` may grow by `bytes`.
///
/// # Errors
/// Names `member` and the limit.
pub fn check_room(map: &wire::ClusterMap, bytes: usize, member: &str) -> Result<(), Invalid> {
    let rules = map.collections.iter().map(wire::CollectionInfo::rule_bytes);
    let all = rules.chain(map.indexes.iter().map(|index| index.condition.len()));
    if bytes == 0 || all.sum::<usize>() + bytes <= CLUSTER_CONDITIONS_BYTES_MAX {
        return Ok(());
    }
    let detail = format!(
        "the rules and index conditions of a cluster can have at most {CLUSTER_CONDITIONS_BYTES_MAX} bytes"
    );
    Err(Invalid::new(member, detail).limit(CLUSTER_CONDITIONS_BYTES_MAX))
}

/// Whether the document belongs in the index.
pub fn covers(index: &wire::IndexInfo, document: Source<'_>) -> bool {
    covers_in(index, document, &Lookup::new(document.body, &Work::unlimited())) == Some(true)
}

/// `None` if its condition misreads the document.
pub(crate) fn covers_in<'a>(
    index: &wire::IndexInfo,
    document: Source<'a>,
    lookup: &Lookup<'a, '_>,
) -> Option<bool> {
    if index.condition.is_empty() {
        return Some(true);
    }
    holds((&index.condition, index.defined_in), document, lookup).ok()
}

/// # Errors
/// The first rule that is wrong, or the limit on their number.
pub fn validate_rules(rules: &wire::Rules) -> Result<(), Invalid> {
    if rules.conditions.len() > RULES_MAX {
        let detail = format!("a collection can have at most {RULES_MAX} rules");
        return Err(Invalid::new("rules", detail).limit(RULES_MAX));
    }
    if rules.names.len() != rules.conditions.len() {
        return Err(Invalid::new("rules", "each name needs one condition"));
    }
    rules.pairs().try_for_each(|(name, condition)| {
        validate_name(name, "rules")?;
        parse(condition, &format!("rules.{name}")).map(drop)
    })
}

/// Gives the rules the meaning of the cluster's `format`, except those that `current` already has.
pub fn define_in(rules: &mut wire::Rules, format: u32, current: Option<&wire::Rules>) {
    let defined_in = |(name, condition): (&String, &String)| {
        let mut kept = current.into_iter().flat_map(wire::Rules::definitions);
        let kept = kept.find(|&(own, (text, _))| own == name && text == condition);
        let for_new_rule = || {
            text_bounds(condition, format)
                .unwrap_or(borough_proto::cluster::format::of_new_definitions(format))
        };
        kept.map_or_else(for_new_rule, |(_, (_, format))| format)
    };
    let formats: Vec<_> = rules.pairs().map(defined_in).collect();
    rules.defined_in = if formats.iter().any(|&format| format > 0) { formats } else { Vec::new() };
}

/// Like [`validate_rules`], for an existing collection.
///
/// # Errors
/// Also if a rule compares an indexed array with a value, which has the same result for every document.
pub fn validate_rules_for(rules: &wire::Rules, map: &ClusterMap, collection: u32) -> Result<(), Invalid> {
    validate_rules(rules)?;
    rules.pairs().try_for_each(|(name, condition)| {
        let member = format!("rules.{name}");
        let misuse = arrays::misuse(map, collection, &parse(condition, &member)?);
        misuse.map_or(Ok(()), |detail| Err(Invalid::new(member, detail)))
    })
}

/// The first rule, by name, that the document fails. It also explains a path, if that is the cause.
pub fn failed_within<'r>(
    rules: &'r wire::Rules,
    document: Source<'_>,
    work: &Work,
) -> Option<(&'r str, Option<wire::Hint>)> {
    let lookup = Lookup::new(document.body, work);
    let mut results = rules.definitions().map(|(name, rule)| (name, holds(rule, document, &lookup)));
    results.find(|(_, result)| *result != Ok(true)).map(|(name, result)| (name, result.err()))
}

#[cfg(test)]
mod tests {
    use borough_proto::cluster::format;
    use borough_proto::rest::http_api::{IndexDefinition, IndexField};

    use super::*;

    fn failed_by<'r>(rules: &'r wire::Rules, document: Source<'_>) -> Option<&'r str> {
        failed_within(rules, document, &Work::unlimited()).map(|(name, _)| name)
    }
    use crate::index::definition::{define_index, doubt_of};
    use crate::index::row::{claims_of, rows};

    fn document(body: &str) -> Source<'_> {
        Source { id: "a", sort: None, flags: 0, body: body.as_bytes() }
    }

    fn rules(all: impl IntoIterator<Item = (String, String)>) -> wire::Rules {
        BTreeMap::from_iter(all).into()
    }

    #[test]
    fn a_partial_index_has_no_row_claim_or_type_for_other_documents() {
        let definition = IndexDefinition::new([IndexField::string("email")]).unique().global();
        let index = wire::IndexInfo::from(definition.only_where("deletedAt = null"));
        assert_eq!(claims_of(&index, document(r#"{"email":"x"}"#)).len(), 2);
        assert!(rows(&index, document(r#"{"email":7}"#)).is_err());
        for body in [r#"{"email":"x","deletedAt":1}"#, r#"{"email":7,"deletedAt":1}"#] {
            assert_eq!(rows(&index, document(body)), Ok(Vec::new()));
        }
    }

    #[test]
    fn a_rule_keeps_its_meaning_until_it_changes() {
        let cart = Source { id: "1", ..document(r#"{"id":1,"items":[{"sku":"a"}]}"#) };
        for condition in [r#"id != "1""#, r#"NOT items[].sku:"b""#] {
            let named = |name: &str| (name.to_owned(), condition.to_owned());
            let (mut old, mut both) = (rules([named("a")]), rules([named("a"), named("b")]));
            define_in(&mut old, format::V4, None);
            assert_eq!((failed_by(&old, cart), old.defined_in.len()), (None, 0), "{condition}");
            define_in(&mut both, format::V5, Some(&old));
            assert_eq!(failed_by(&both, cart), Some("b"), "{condition}");
        }
    }

    #[test]
    fn only_an_index_of_format_5_refuses_a_document_that_it_would_misread() {
        let on = |path: &str| IndexDefinition::new([IndexField::string(path)]);
        let user = document(r#"{"name":"a","emails":[{"address":"x"}],"tags":[1],"tags[0]":"t"}"#);
        for (definition, is_refused) in [
            (on("emails[].address"), true),
            (on("emails.address").unique(), true),
            (on("name").only_where("emails[0].address != null"), true),
            (on("emails.address"), false),
            (on(".emails.address").unique(), false),
            (on(r#".["emails[0]"]"#), false),
            (on("tags[0]"), false),
        ] {
            let refuses = |format| rows(&define_index(definition.clone(), format), user).is_err();
            assert_eq!([format::V4, format::V5].map(refuses), [false, is_refused], "{definition:?}");
        }
    }

    #[test]
    fn a_unique_index_of_format_5_refuses_a_document_with_only_the_names_inside_its_field() {
        let user = r#"{"org":"o","email":"x"}"#;
        for (path, body, is_refused) in [
            ("lower(email)", user, true),
            ("$.email", user, true),
            ("org,email", user, true),
            (r#".["org,email"]"#, user, false),
            ("$email", user, false),
            ("contact(email)", user, false),
            ("org,email", r#"{"org":"o"}"#, false),
            ("org,email", r#"{"org":"o","email":"x","org,email":null}"#, false),
            ("lower(email)", r#"{"email":"X","lower(email)":"x"}"#, false),
            ("$.email", r#"{"email":"x","$":{}}"#, false),
        ] {
            let plain = IndexDefinition::new([IndexField::string(path)]);
            let refuses =
                |definition, format| rows(&define_index(definition, format), document(body)).is_err();
            let unique = [format::V4, format::V5].map(|format| refuses(plain.clone().unique(), format));
            assert_eq!(unique, [false, is_refused], "{path} in {body}");
            assert!(!is_refused || doubt_of(&wire::IndexInfo::from(plain.clone())).is_some(), "{path}");
            assert!(!refuses(plain, format::V5), "{path}");
        }
    }

    #[test]
    fn an_index_keeps_the_times_and_letters_of_its_format() {
        let visit = document(r#"{"at":"2026-03-01 05:00:00 -0300 -03","city":"İzmir"}"#);
        let count = |definition: IndexDefinition| {
            [format::V4, format::V5].map(|format| {
                rows(&define_index(definition.clone(), format), visit).ok().map(|rows| rows.len())
            })
        };
        assert_eq!(count(IndexDefinition::new([IndexField::timestamp("at")])), [None, Some(1)]);
        let partial = IndexDefinition::new([IndexField::string("at")]).only_where(r#"city ILIKE "izmir""#);
        assert_eq!(count(partial), [Some(0), Some(1)]);
    }

    #[test]
    fn a_condition_with_a_numeric_zone_name_holds_without_its_format() {
        let condition = r#"at > TIMESTAMP "2026-03-01 05:00:00 -0300 -03""#;
        let rules = rules([("late".to_owned(), condition.to_owned())]);
        let index = wire::IndexInfo { condition: condition.to_owned(), ..Default::default() };
        for (body, holds) in
            [(r#"{"at":"2026-03-01T09:00:00Z"}"#, true), (r#"{"at":"2026-03-01T07:00:00Z"}"#, false)]
        {
            assert_eq!(failed_by(&rules, document(body)).is_none(), holds, "{body}");
            assert_eq!(covers(&index, document(body)), holds, "{body}");
        }
    }

    #[test]
    fn refusals_name_the_rule_or_the_limit() {
        let one = |name: &str, condition: &str| rules([(name.to_owned(), condition.to_owned())]);
        let many = |count: usize| rules((0..count).map(|number| (format!("r{number}"), "a = 1".to_owned())));
        assert_eq!(validate_rules(&many(RULES_MAX)), Ok(()));
        assert_eq!(validate_rules(&many(RULES_MAX + 1)).unwrap_err().limit, Some(RULES_MAX));
        assert_eq!(validate_rules(&one("no name", "a = 1")).unwrap_err().field, "rules");
        for condition in ["", "a >", &format!("a = 1{}", " ".repeat(CONDITION_BYTES_MAX))] {
            assert_eq!(validate_rules(&one("r", condition)).unwrap_err().field, "rules.r");
        }
        let info = wire::CollectionInfo { rules: Some(one("r", "a = 1")), ..Default::default() };
        let map = wire::ClusterMap { collections: vec![info], ..Default::default() };
        assert!(check_room(&map, CLUSTER_CONDITIONS_BYTES_MAX - 6, "rules").is_ok());
        assert!(check_room(&map, CLUSTER_CONDITIONS_BYTES_MAX - 5, "rules").is_err());
    }

    #[test]
    fn a_new_index_cannot_compare_an_indexed_array_with_a_value() {
        let index = |name: &str, field: IndexField, condition: &str| wire::IndexInfo {
            name: name.to_owned(),
            state: wire::IndexState::Ready.into(),
            condition: condition.to_owned(),
            ..IndexDefinition::new([field]).into()
        };
        let map = wire::ClusterMap {
            collections: vec![wire::CollectionInfo::default()],
            indexes: vec![index("byTags", IndexField::string("tags").array(), "")],
            ..Default::default()
        };
        for (condition, is_refused) in [("tags = 1", true), ("own = 1", true), ("tags:1", false)] {
            let new = index("new", IndexField::number("own").array(), condition);
            assert_eq!(crate::index::definition::validate(&new, &map).is_err(), is_refused, "{condition}");
        }
    }

    #[test]
    fn parsed_conditions_take_bounded_memory() {
        for number in 0..200 {
            let condition = format!("a = {number} OR b = \"{}\"", "x".repeat(4000));
            let index = wire::IndexInfo { condition, ..Default::default() };
            assert_eq!(covers(&index, document(r#"{"a":150}"#)), number == 150);
        }
        let kept = PARSED.with_borrow(|parsed| parsed.by_text.keys().map(String::len).sum::<usize>());
        assert!(kept <= PARSED_BYTES_MAX + CONDITION_BYTES_MAX, "{kept}");
    }
}
