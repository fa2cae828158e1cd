//! Checks `expand` against a collection's references, and finds the keys that a document names for it.

use std::collections::BTreeMap;
use std::sync::Arc;

use borough_proto::data::work::Work;
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::http_api::Expand;
use borough_proto::{ClusterMap, CollectionId, wire};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::index::reference::{self, Target, Targets};
use crate::language::path::Lookup;
use crate::{Invalid, Projection};

/// An `expand` that was checked.
#[derive(Debug, Clone)]
pub struct Expansion {
    pub links: Arc<[Link]>,
    /// The `fields` of a query, whose nodes were asked for more.
    pub own_fields: Option<Arc<Projection>>,
}

/// One reference to expand.
#[derive(Debug)]
pub struct Link {
    pub info: wire::IndexInfo,
    /// The name of the target collection.
    pub target: String,
    pub projection: Option<Projection>,
    /// The same for links with the same fields, which can share their targets.
    pub fields_hash: u64,
}

/// What one document names for one link.
#[derive(Debug, PartialEq, Eq)]
pub struct Named {
    pub is_array: bool,
    /// `None` where no document can be meant.
    pub keys: Vec<Option<String>>,
}

fn bad(invalid: Invalid) -> Problem {
    Problem::invalid(ProblemType::BadParameter, invalid)
}

impl Expansion {
    /// # Errors
    /// `bad-parameter` for an unknown name or a malformed field.
    pub fn new(
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
        wanted: &BTreeMap<String, Expand>,
    ) -> Result<Self, Problem> {
        let mut links = Vec::new();
        for (name, expand) in wanted {
            let Some(info) = map.references_of(collection.id).find(|info| info.name == *name) else {
                return Err(unknown(map, collection, name));
            };
            let member = format!("expand.{name}");
            let target =
                info.reference.as_ref().and_then(|own| map.collection_by_id(CollectionId(own.target)));
            let target =
                target.ok_or_else(|| bad(Invalid::new(&member, "its target collection was deleted")))?;
            let fields = expand.fields.as_deref();
            let projection = fields.map(Projection::new).transpose();
            let projection = projection.map_err(|invalid| bad(Invalid { field: member, ..invalid }))?;
            let hash = |seed: u64, field: &String| xxh3_64_with_seed(field.as_bytes(), seed);
            let fields_hash = fields.map_or(0, |fields| fields.iter().fold(1, hash));
            links.push(Link { info: info.clone(), target: target.name.clone(), projection, fields_hash });
        }
        Ok(Self { links: links.into(), own_fields: None })
    }

    /// The collections that it reads.
    pub fn collections(&self) -> impl Iterator<Item = &str> {
        self.links.iter().map(|link| link.target.as_str())
    }

    /// Adds the references' fields to the `fields` of a query. The reader removes them once it has the keys.
    ///
    /// # Errors
    /// `bad-parameter` if `fields` is malformed.
    pub fn widen(&mut self, fields: &mut Option<Vec<String>>) -> Result<(), Problem> {
        let Some(mut wider) = fields.take() else { return Ok(()) };
        self.own_fields = Some(Arc::new(Projection::new(&wider).map_err(bad)?));
        wider.extend(self.links.iter().map(|link| link.info.reference_path().to_owned()));
        // If one request cannot name them all, the nodes send whole documents.
        *fields = Projection::new(&wider).is_ok().then_some(wider);
        Ok(())
    }

    /// What `document` names for each link. `None` if that is more than `keys_max` keys.
    pub fn named_by(&self, document: &wire::Document, keys_max: usize, work: &Work) -> Option<Vec<Named>> {
        let lookup = Lookup::new(&document.body, work);
        let mut left = keys_max;
        let mut named = Vec::with_capacity(self.links.len());
        for link in self.links.iter() {
            let targets = reference::targets(&link.info, document.into(), &lookup);
            left = left.checked_sub(targets.as_slice().len())?;
            let keys = targets.as_slice().iter().map(|target| match target {
                Target::Key(key) => Some(key.to_string()),
                Target::Nothing | Target::Impossible => None,
            });
            named.push(Named { is_array: matches!(targets, Targets::Many(_)), keys: keys.collect() });
        }
        Some(named)
    }
}

fn unknown(map: &ClusterMap, collection: &wire::CollectionInfo, name: &str) -> Problem {
    let known: Vec<_> = map.references_of(collection.id).map(|info| info.name.as_str()).collect();
    let advice = if known.is_empty() {
        "declare one with `borough reference create`".to_owned()
    } else {
        format!("it has: {}", known.join(", "))
    };
    bad(Invalid::new(
        "expand",
        format!("collection {:?} has no reference {name:?}; {advice}", collection.name),
    ))
}

#[cfg(test)]
mod tests {
    use borough_proto::limits::PROJECTION_FIELDS_MAX;

    use super::*;

    /// Of a collection whose references `boss` and `team` lead to itself, and `lost` to none.
    fn expansion(list: &str) -> Result<Expansion, Problem> {
        let users = wire::CollectionInfo { id: 1, name: "users".to_owned(), ..Default::default() };
        let reference = |(id, name, target): (u32, &str, u32)| wire::IndexInfo {
            id,
            collection: 1,
            name: name.to_owned(),
            fields: vec![wire::IndexField { path: format!("{name}Id"), ..Default::default() }],
            reference: Some(wire::Reference { target, ..Default::default() }),
            ..Default::default()
        };
        let indexes = [(2, "boss", 1), (3, "team", 1), (4, "lost", 9)].map(reference).into();
        let map = wire::ClusterMap { collections: vec![users.clone()], indexes, ..Default::default() };
        Expansion::new(&ClusterMap::try_from(map).unwrap(), &users, &Expand::parse_list(list))
    }

    #[test]
    fn refusals_name_the_reference() {
        for (list, field, detail) in [
            ("chief", "expand", "it has: boss, team, lost"),
            ("lost", "expand.lost", "was deleted"),
            ("boss.a..b", "expand.boss", "is not a field path"),
        ] {
            let problem = expansion(list).unwrap_err();
            assert_eq!((problem.status, problem.field.as_deref()), (400, Some(field)));
            assert!(problem.detail.contains(detail), "{}", problem.detail);
        }
    }

    #[test]
    fn nodes_send_the_fields_of_the_references_too() {
        let widened = |mut fields: Option<Vec<String>>| {
            expansion("boss").unwrap().widen(&mut fields).unwrap();
            fields.map(|fields| fields.join(" "))
        };
        assert_eq!(widened(None), None);
        assert_eq!(widened(Some(vec!["name".to_owned()])).as_deref(), Some("name bossId"));
        assert_eq!(widened(Some(vec!["name".to_owned(); PROJECTION_FIELDS_MAX])), None);
    }

    #[test]
    fn keys_keep_their_order_and_are_bounded() {
        let document = wire::Document { body: r#"{"teamId":["b",null,7,{}]}"#.into(), ..Default::default() };
        let named =
            |keys_max| expansion("boss,team").unwrap().named_by(&document, keys_max, &Work::unlimited());
        let team = vec![Some("b".to_owned()), None, Some("7".to_owned()), None];
        let expected = [Named { is_array: false, keys: vec![None] }, Named { is_array: true, keys: team }];
        assert_eq!(named(5).unwrap(), expected);
        assert_eq!(named(4), None);
    }
}
