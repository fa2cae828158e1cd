//! Counts the types that documents hold in the fields of an index, to tell a wrong definition from wrong data.

use borough_proto::data::work::Work;
use borough_proto::limits::INDEX_VALUE_BYTES_MAX;
use borough_proto::rest::http_api::FieldType;
use borough_proto::rest::suggestion::{Suggestion, Types};
use borough_proto::wire::{FieldKind, IndexField, IndexInfo};

use super::row::{Source, rows_in};
use crate::language::path::Lookup;
use crate::language::rules::covers_in;
use crate::planner::arrays;

const UNINDEXABLE: &str = "has values that no index accepts, such as objects or very long strings";

/// The types of some documents' values, for each field of an index.
#[derive(Debug)]
pub struct Census<'a> {
    index: &'a IndexInfo,
    fields: Vec<Counts>,
    /// The documents whose values fit one by one: those whose values also fit together, and the others.
    sizes: [u64; 2],
}

#[derive(Debug)]
struct Counts {
    /// An index on the field alone for each type, with the documents that fit no earlier one. The first is as defined.
    types: Vec<(IndexInfo, u64)>,
    unindexable: u64,
}

impl Counts {
    fn new(defined: &IndexField, defined_in: u32) -> Self {
        let retyped = |array, kind: FieldKind| IndexField {
            path: defined.path.clone(),
            kind: kind.into(),
            array,
            descending: defined.descending,
            ..Default::default()
        };
        let kinds = [FieldKind::Number, FieldKind::Boolean, FieldKind::String];
        let others = [defined.array, !defined.array].map(|array| kinds.map(|kind| retyped(array, kind)));
        let fields = std::iter::once(defined.clone()).chain(others.into_iter().flatten());
        let alone = |field| (IndexInfo { fields: vec![field], defined_in, ..Default::default() }, 0);
        Self { types: fields.map(alone).collect(), unindexable: 0 }
    }

    /// Returns whether the value fits the field as it is defined.
    fn add<'a>(&mut self, document: Source<'a>, lookup: &Lookup<'a, '_>) -> bool {
        for (place, (index, count)) in self.types.iter_mut().enumerate() {
            if let Ok(rows) = rows_in(index, document, lookup) {
                // Null and an empty array show no type.
                *count += u64::from(!rows.is_empty());
                return place == 0;
            }
        }
        self.unindexable += 1;
        false
    }

    fn fitting(&self) -> u64 {
        self.types.first().map_or(0, |(_, count)| *count)
    }

    fn total(&self) -> u64 {
        self.unindexable + self.types.iter().map(|(_, count)| count).sum::<u64>()
    }

    /// The field as most documents need it, and whether the others agree. `None` if no index accepts most.
    fn commonest(&self) -> Option<(&IndexField, bool)> {
        // Of equals, this takes the first.
        let (index, count) = self.types.iter().rev().max_by_key(|(_, count)| count)?;
        (*count >= self.unindexable).then_some((index.fields.first()?, *count == self.total()))
    }
}

impl<'a> Census<'a> {
    /// It has no fields for a word index or a reference, which name no types.
    pub fn new(index: &'a IndexInfo) -> Self {
        let fields = index.fields.iter().filter(|_| !index.has_words() && index.reference.is_none());
        Self {
            index,
            fields: fields.map(|field| Counts::new(field, index.defined_in)).collect(),
            sizes: [0; 2],
        }
    }

    pub fn add(&mut self, document: Source<'_>) {
        let work = Work::unlimited();
        let lookup = Lookup::new(document.body, &work);
        if covers_in(self.index, document, &lookup) != Some(true) {
            return;
        }
        let each_fits =
            self.fields.iter_mut().fold(true, |fits, counts| counts.add(document, &lookup) & fits);
        if each_fits && self.fields.len() > 1 {
            let [fitting, too_large] = &mut self.sizes;
            *(if rows_in(self.index, document, &lookup).is_ok() { fitting } else { too_large }) += 1;
        }
    }

    fn excess(&self) -> Option<String> {
        let [fitting, too_large] = self.sizes;
        (too_large > fitting).then(|| {
            format!("the documents' values together exceed an index's limit of {INDEX_VALUE_BYTES_MAX} bytes")
        })
    }

    /// For another process to [`merge`](Self::merge).
    pub fn counts(mut self) -> Vec<u64> {
        self.each_count().map(|count| *count).collect()
    }

    pub fn merge(&mut self, counts: &[u64]) {
        self.each_count().zip(counts).for_each(|(own, more)| *own = own.saturating_add(*more));
    }

    fn each_count(&mut self) -> impl Iterator<Item = &mut u64> {
        let of_fields = self.fields.iter_mut().flat_map(|Counts { types, unindexable }| {
            types.iter_mut().map(|(_, count)| count).chain([unindexable])
        });
        of_fields.chain(self.sizes.iter_mut())
    }

    /// The path of each field of which fewer than this many values were counted.
    pub fn sparse(&self, values: u64) -> Vec<&'a str> {
        let fields = self.index.fields.iter().zip(&self.fields);
        fields.filter(|(_, counts)| counts.total() < values).map(|(field, _)| field.path.as_str()).collect()
    }

    /// If most documents contradict a field's type: the right one. The text has no value or id of a document.
    pub fn objection(&self) -> Option<String> {
        let of_field = |(field, counts): (&IndexField, &Counts)| {
            let path = &field.path;
            let Some((stored, _)) = counts.commonest() else {
                return Some(format!("{path:?} {UNINDEXABLE}"));
            };
            let option = match (field.array, stored.array) {
                (false, true) => " and the option array",
                (true, false) => " and without the option array",
                _ => "",
            };
            (stored != field).then(|| {
                format!(
                    "{path:?} is {} in the documents, not {}, so the index needs the type {}{option}",
                    described(stored),
                    described(field),
                    FieldType::from(stored.kind())
                )
            })
        };
        let all: Vec<_> =
            self.index.fields.iter().zip(&self.fields).filter_map(of_field).chain(self.excess()).collect();
        (!all.is_empty()).then(|| all.join("; "))
    }

    /// `guess`, whose index this is, with the types of the documents.
    pub fn correct(&self, guess: &Suggestion) -> Suggestion {
        let mut corrected = guess.clone();
        if self.sparse(1).is_empty() {
            corrected.types = Types::Known;
        }
        for (field, counts) in corrected.index.fields.iter_mut().zip(&self.fields) {
            let path = &field.path;
            let Some((stored, is_uniform)) = counts.commonest() else {
                return Suggestion {
                    types: Types::Unindexable(format!("{path:?} {UNINDEXABLE}")),
                    ..guess.clone()
                };
            };
            let mistake = match (field.array, stored.array) {
                (false, true) => Some(arrays::explain(path)),
                (true, false) => Some(arrays::explain_single(path)),
                _ => (stored != field && guess.compared.contains(path)).then(|| {
                    let (stored, used) = (described(stored), described(field));
                    format!("{path:?} is {stored} in the documents, but is compared with {used}")
                }),
            };
            if !is_uniform {
                corrected.types = Types::Mixed(path.clone());
            }
            match mistake {
                None => *field = stored.clone(),
                // The query may be meant for the few documents that have its type.
                Some(_) if counts.fitting() > 0 => {}
                Some(mistake) => return Suggestion { types: Types::Mistaken(mistake), ..guess.clone() },
            }
        }
        Suggestion { types: self.excess().map_or(corrected.types, Types::Unindexable), ..corrected }
    }
}

/// Such as "a number", or "an array of numbers".
fn described(field: &IndexField) -> String {
    let kind = FieldType::from(field.kind());
    if field.array { format!("an array of {kind}s") } else { format!("a {kind}") }
}

#[cfg(test)]
mod tests {
    use borough_proto::cluster::format;

    use super::*;

    fn on_price(kind: FieldKind, array: bool) -> IndexInfo {
        let field = IndexField { path: "price".into(), kind: kind.into(), array, ..Default::default() };
        IndexInfo { name: "i".into(), fields: vec![field], defined_in: format::CURRENT, ..Default::default() }
    }

    fn count<'a>(index: &'a IndexInfo, prices: &[&str]) -> Census<'a> {
        let mut census = Census::new(index);
        for price in prices {
            let body = format!(r#"{{"price":{price}}}"#);
            census.add(Source { id: "a", sort: None, flags: 0, body: body.as_bytes() });
        }
        census
    }

    #[test]
    fn the_definition_is_blamed_only_if_most_values_contradict_it() {
        use FieldKind::{Number, String, Timestamp};
        for (kind, array, prices, expected) in [
            (String, false, &["1", "2", r#""3""#, "null", "null"][..], Some("needs the type number")),
            (String, false, &["1", r#""2""#], None),
            (String, false, &[], None),
            (Number, false, &["[1]", "[]"], Some("type number and the option array")),
            (Number, true, &["[true]"], Some("is an array of booleans in the documents")),
            (Timestamp, false, &[r#""soon""#], Some("needs the type string")),
            (Timestamp, false, &[r#""2026-03-01T09:00:00Z""#], None),
            (Number, false, &["{}", "{}", "1"], Some(UNINDEXABLE)),
        ] {
            let found = count(&on_price(kind, array), prices).objection();
            let agrees = found.as_deref().zip(expected).is_some_and(|(found, part)| found.contains(part));
            assert!(agrees || (found.is_none() && expected.is_none()), "{prices:?}: {found:?}");
        }
        let partial = IndexInfo { condition: "price IS STRING".into(), ..on_price(String, false) };
        assert_eq!(count(&partial, &["1", "2"]).objection(), None);
    }

    #[test]
    fn a_suggestion_takes_the_stored_type_unless_the_query_demands_another() {
        for (is_compared, prices, expected) in [
            (
                false,
                &["1", "null"][..],
                r#"(price); create it with PUT /admin/v1/collections/c/indexes/i {"fields":[{"field":"price","type":"number"}]}"#,
            ),
            (false, &["1", "2", r#""3""#], r#"several types in "price""#),
            (true, &["1", "2", r#""3""#], r#""type":"string""#),
            (false, &["null"], "check the guessed types"),
            (false, &["[1]"], "is an array, which has no order"),
            (true, &["1"], "is a number in the documents, but is compared with a string"),
        ] {
            let guess = Suggestion {
                collection: "c".into(),
                partition: None,
                index: on_price(FieldKind::String, false),
                compared: Vec::from_iter(is_compared.then(|| "price".to_owned())),
                types: Types::Guessed,
                serves_query: true,
            };
            let text = count(&guess.index, prices).correct(&guess).to_string();
            assert!(text.contains(expected), "{text}");
        }
    }
}
