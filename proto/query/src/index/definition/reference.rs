//! Definitions of references: their form in the catalog, and their validation.

use std::collections::BTreeSet;

use borough_proto::cluster::reference::name_of;
use borough_proto::limits::REFERENCES_MAX;
use borough_proto::wire::reference::OnDelete;
use borough_proto::wire::{self, CollectionInfo, IndexInfo};

use super::validate_name;
use crate::Invalid;
use crate::language::path;

/// Checks that the reference `info` may be added to `map`. An existing one of the same name is not compared.
///
/// # Errors
/// The first member of the definition that is wrong.
pub fn check_reference(map: &wire::ClusterMap, info: &IndexInfo) -> Result<(), Invalid> {
    validate_name(&info.name, "reference")?;
    let reference = info.reference.unwrap_or_default();
    let field = info.reference_path();
    let has_position = path::steps(field).iter().any(|step| matches!(step, path::Step::Position(_)));
    if (path::is_extended(field) && !path::has_each(field)) || has_position || path::has_subscript(field) {
        let detail = format!(
            "{field:?} is neither a plain path such as order.customer, nor one through an array of objects such as \
             .lines[].product, with its leading dot"
        );
        return Err(Invalid::new("field", detail));
    }
    path::validate(field, "field")?;
    let source =
        map.find_collection(info.collection).ok_or_else(|| Invalid::new("collection", "does not exist"))?;
    let target = map.find_collection(reference.target).ok_or_else(|| Invalid::new("to", "does not exist"))?;
    if reference.is_target_sorted != target.sort_key {
        let (is, was) = if target.sort_key { ("sorted", "unsorted") } else { ("unsorted", "sorted") };
        let detail = format!(
            "collection {:?} is {is}, but the reference was defined for one that is {was}",
            target.name
        );
        return Err(Invalid::new("to", detail));
    }
    if field == "sort" && !source.sort_key {
        let detail = format!("\"sort\" means the sort key, but collection {:?} is not sorted", source.name);
        return Err(Invalid::new("field", detail));
    }
    let own_key = if source.sort_key { "sort" } else { "id" };
    if source.id == target.id && field == own_key {
        return Err(Invalid::new("field", format!("with {field:?}, every document would refer to itself")));
    }
    if info.enforced().is_some() {
        check_enforcement(field, reference.on_delete(), target)?;
    } else if info.enforce_at_once {
        return Err(Invalid::new("enforceAtOnce", "needs onDelete"));
    }
    let others = map.indexes.iter().filter(|other| {
        other.collection == info.collection && other.reference.is_some() && other.name != info.name
    });
    if others.count() >= REFERENCES_MAX {
        let detail = format!("a collection can have at most {REFERENCES_MAX} references");
        return Err(Invalid::new("reference", detail).limit(REFERENCES_MAX));
    }
    Ok(())
}

fn check_enforcement(field: &str, on_delete: OnDelete, target: &CollectionInfo) -> Result<(), Invalid> {
    let name = &target.name;
    let detail = if !target.sort_key && field != "id" {
        format!(
            "a reference is enforced only within one id, but {field:?} can name any id of {name:?}; that needs a sorted \
             target, or the field \"id\". Without onDelete, it still serves expand"
        )
    } else if on_delete == OnDelete::Unset && matches!(field, "id" | "sort") {
        format!(
            "\"unset\" cannot remove {field:?}, which is part of the key; use \"cascade\" or \"restrict\""
        )
    } else if target.default_ttl_ms.is_some() {
        format!(
            "collection {name:?} has a default TTL, but the targets of an enforced reference cannot expire"
        )
    } else {
        return Ok(());
    };
    Err(Invalid::new("onDelete", detail))
}

/// Checks that the documents of a collection may expire. `references` include all that have it as their target.
///
/// # Errors
/// Names `member` and a reference.
pub fn check_expiry<'a>(
    map: &wire::ClusterMap,
    mut references: impl Iterator<Item = &'a IndexInfo>,
    target: u32,
    member: &str,
) -> Result<(), Invalid> {
    let Some(info) = references.find(|info| info.enforced().is_some_and(|own| own.target == target)) else {
        return Ok(());
    };
    let (name, label) = (name_of(map, target), info.label(map));
    let detail = format!(
        "the documents of {name:?} cannot expire, because they are the targets of the enforced {label}"
    );
    Err(Invalid::new(member, detail))
}

/// The references through which deleting a document of `target` can change others, also by way of further cascades.
/// `references_to` gives those that have a collection as their target.
pub fn cascades_of<'a, I: Iterator<Item = &'a IndexInfo>>(
    target: u32,
    references_to: impl Fn(u32) -> I,
) -> Vec<&'a IndexInfo> {
    let mut found = Vec::new();
    // The collections that a cascade reaches, and those of them that are still to be visited.
    let mut seen = BTreeSet::new();
    let mut due = Vec::new();
    let mut next = Some(target);
    while let Some(deleted) = next {
        for info in references_to(deleted) {
            let on_delete = info.reference.unwrap_or_default().on_delete();
            if matches!(on_delete, OnDelete::Cascade | OnDelete::Unset) {
                found.push(info);
            }
            if on_delete == OnDelete::Cascade && info.collection != target && seen.insert(info.collection) {
                due.push(info.collection);
            }
        }
        next = due.pop();
    }
    found
}

#[cfg(test)]
mod tests {
    use borough_proto::ClusterMap;
    use borough_proto::limits::INDEXES_MAX;
    use borough_proto::rest::http_api::{IndexDefinition, IndexField, ReferenceDefinition};
    use serde_json::json;

    use super::*;
    use crate::index::definition::validate;

    fn map() -> wire::ClusterMap {
        let info = |(id, name): (u32, &str)| CollectionInfo {
            id,
            name: name.to_owned(),
            sort_key: id > 2,
            default_ttl_ms: (name == "sessions").then_some(1000),
            ..Default::default()
        };
        let names = ["orgs", "users", "tickets", "comments", "sessions", "votes"];
        wire::ClusterMap { collections: (1..).zip(names).map(info).collect(), ..Default::default() }
    }

    /// `text` is `SOURCE FIELD TARGET [ACTION]`. The reference is named after its field.
    fn reference(map: &wire::ClusterMap, text: &str) -> IndexInfo {
        let words: Vec<_> = text.split(' ').collect();
        let find = |name: &str| map.collections.iter().find(|info| info.name == name).unwrap();
        let definition = json!({"field": words[1], "to": words[2], "onDelete": words.get(3)});
        let definition: ReferenceDefinition = serde_json::from_value(definition).unwrap();
        let name = words[1].replace(|letter: char| !letter.is_ascii_alphanumeric(), "");
        IndexInfo::of_reference(&name, &definition, find(words[0]), find(words[2]))
    }

    #[test]
    fn a_reference_is_enforced_only_within_an_id_and_on_lasting_targets() {
        let map = &map();
        for (text, member) in [
            ("comments ticket tickets cascade", None),
            ("comments .reply.to comments unset", None),
            ("users role tickets restrict", None),
            ("tickets id orgs cascade", None),
            ("votes sort comments cascade", None),
            ("tickets author users", None),
            ("tickets session sessions", None),
            ("tickets author users restrict", Some("onDelete")),
            ("tickets session sessions restrict", Some("onDelete")),
            ("tickets id orgs unset", Some("onDelete")),
            ("votes sort comments unset", Some("onDelete")),
            ("users sort tickets", Some("field")),
            ("users id users", Some("field")),
            ("votes sort votes", Some("field")),
            ("tickets .tags[] votes", None),
            ("tickets .lines[].vote votes unset", None),
            ("tickets .lines[0].votes[] votes", Some("field")),
            ("tickets .lines[ votes", Some("field")),
            ("tickets tags[] votes", Some("field")),
            ("tickets a..b votes", Some("field")),
            ("tickets 1st votes", Some("reference")),
        ] {
            let refusal = check_reference(map, &reference(map, text)).err();
            assert_eq!(refusal.as_ref().map(|invalid| invalid.field.as_str()), member, "{text}: {refusal:?}");
        }
    }

    #[test]
    fn references_and_indexes_have_separate_limits() {
        let mut map = map();
        let index = |number: usize| IndexInfo {
            collection: 4,
            name: format!("f{number}"),
            ..IndexDefinition::new([IndexField::string("a")]).into()
        };
        map.indexes.extend((1..INDEXES_MAX).map(index));
        for number in 0..=REFERENCES_MAX {
            let info = reference(&map, &format!("comments f{number} tickets"));
            let limit = check_reference(&map, &info).err().and_then(|invalid| invalid.limit);
            assert_eq!(limit, (number == REFERENCES_MAX).then_some(REFERENCES_MAX));
            map.indexes.extend(limit.is_none().then_some(info));
        }
        assert_eq!(check_reference(&map, &reference(&map, "comments f0 tickets")), Ok(()));
        assert_eq!(validate(&index(INDEXES_MAX), &map), Ok(()));
    }

    #[test]
    fn a_deletion_reaches_through_cascades_but_not_beyond_an_unset() {
        let mut map = map();
        for (id, text) in (10..).zip([
            "tickets id orgs cascade",
            "tickets parent tickets cascade",
            "comments ticket tickets unset",
            "votes comment comments cascade",
            "users pinned tickets restrict",
            "sessions owner orgs",
        ]) {
            let info = IndexInfo { id, ..reference(&map, text) };
            map.indexes.push(info);
        }
        let map = ClusterMap::try_from(map).unwrap();
        let reached = |target| -> Vec<u32> {
            cascades_of(target, |id| map.references_to(id)).iter().map(|info| info.id).collect()
        };
        assert_eq!([1, 2, 3, 4].map(reached), [vec![10, 11, 12], vec![], vec![11, 12], vec![13]]);
    }
}
