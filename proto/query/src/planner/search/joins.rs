//! Finds the paths that continue past a reference, such as `author.name` where `author` holds a key.
//!
//! `expand` and ORMs read that spelling as a field of the target. A query reads it in the document itself, where it is
//! missing, so `author.active != true` matches everything.
//!
//! It also finds the deletions that change their own matches, by unsetting a reference that their filter tests.

use std::borrow::Cow;

use borough_proto::ClusterMap;
use borough_proto::wire::reference::OnDelete;

use super::Search;
use super::terms::{Relation, Terms};
use crate::Invalid;
use crate::index::value::Value;
use crate::language::path::{self, Step};

/// A path that seems to be meant as a join.
#[derive(Debug, Clone)]
pub struct Join {
    pub path: String,
    /// Set if the path starts with the reference's name, and not its field. Documents may have a field of that name too,
    /// and then there is no mistake.
    pub by_name: Option<ByName>,
    pub invalid: Invalid,
}

/// A reference whose name differs from its field.
#[derive(Debug, Clone)]
pub struct ByName {
    pub name: String,
    pub field: String,
}

/// The names in a path, without its subscripts.
pub(super) fn names(path: &str) -> Vec<Cow<'_, str>> {
    let name = |step| if let Step::Member(name) = step { Some(name) } else { None };
    path::steps(path).into_iter().filter_map(name).collect()
}

impl Join {
    /// The join that `path` seems to be, if any. `member` names the part of the request that has the path.
    pub fn of(map: &ClusterMap, collection: u32, path: &str, member: &str) -> Option<Self> {
        let continues = |start: &str| {
            let (own, start) = (names(path), names(start));
            own.len() > start.len() && own.starts_with(&start)
        };
        // An index says that the documents have the path, also while there are none.
        let is_indexed =
            || map.indexes_of(collection).flat_map(|index| &index.fields).any(|field| field.path == path);
        let by_field = map.references_of(collection).find(|one| continues(one.reference_path()));
        let by_name = || {
            // The reference `lines` may be in `.lines[].product`, beside `.lines[].price`.
            map.references_of(collection).find(|one| {
                continues(&one.name)
                    && names(one.reference_path()).first() != names(path).first()
                    && !is_indexed()
            })
        };
        let reference = by_field.or_else(by_name)?;
        let detail = format!(
            "{path:?} continues past the reference {:?}, but only expand reads a target's fields, so it is always \
             null; find the targets first and test {:?} for their keys, or copy the field into these documents",
            reference.name,
            reference.reference_path()
        );
        Some(Self {
            path: path.to_owned(),
            by_name: by_field.is_none().then(|| ByName {
                name: reference.name.clone(),
                field: reference.reference_path().to_owned(),
            }),
            invalid: Invalid::new(member, detail),
        })
    }
}

impl Search {
    pub(super) fn joins(&self, map: &ClusterMap, collection: u32) -> Vec<Join> {
        let tested =
            self.filter.iter().flat_map(|filter| &filter.fields).map(|field| (&field.path, "filter"));
        let ordered = self.order.iter().map(|key| (&key.path, "orderBy"));
        let aggregated = self.aggregated.iter().map(|(path, member)| (path, member.as_str()));
        let paths = tested.chain(ordered).chain(aggregated);
        paths.filter_map(|(path, member)| Join::of(map, collection, path, member)).collect()
    }

    /// Explains a deletion whose filter tests a reference that the deletion itself unsets.
    pub(super) fn own_unset(&self, map: &ClusterMap, collection: u32) -> Option<Invalid> {
        let filter = self.filter.as_ref().filter(|_| self.request.deletes)?;
        let terms = Terms::new(Some(filter), &[]);
        let reference = map.references_of(collection).find(|one| {
            let path = one.reference_path();
            // The children of one target are not each other's targets.
            let names_one = terms.on(path).any(|term| {
                matches!(term.relation, Relation::OneOf | Relation::Has)
                    && matches!(term.values.as_slice(), [value] if *value != &Value::Null)
            });
            one.enforced().is_some_and(|own| own.target == collection && own.on_delete() == OnDelete::Unset)
                && filter.fields.iter().any(|field| field.path == path)
                && !names_one
        })?;
        let path = reference.reference_path();
        let detail = format!(
            "deleting a match unsets {path:?} in its children, which then stop or start matching; select the documents \
             by another field, or list them first and delete them by key"
        );
        Some(Invalid::new("filter", detail))
    }
}
