//! Validation of index definitions, shared by routers and the catalog.

mod reference;

pub use self::reference::{cascades_of, check_expiry, check_reference};
use borough_proto::cluster::format::Feature;
use borough_proto::limits::{
    ARRAY_INDEXES_MAX, GLOBAL_INDEXES_MAX, INDEX_FIELDS_MAX, INDEX_NAME_BYTES_MAX, INDEXES_MAX,
    UNIQUE_INDEXES_MAX,
};
use borough_proto::rest::http_api::{Folding, IndexDefinition, IndexField};
use borough_proto::wire::{self, FieldKind};

use crate::language::{path, rules};
use crate::{Expression, Invalid};

/// Whether both define the same index. Unlike `==`, it disregards how paths and `where` are written, and a
/// `folding` that one of them leaves open.
pub fn is_same_index(definition: &IndexDefinition, other: &IndexDefinition) -> bool {
    let [own, theirs] = [definition, other].map(|one| one.condition.as_deref().unwrap_or_default());
    let fields = |one: &IndexDefinition| -> Vec<_> {
        let respelled =
            |own: &IndexField| IndexField { field: path::canonical(&own.field).into_owned(), ..own.clone() };
        one.fields.iter().map(respelled).collect()
    };
    (fields(definition), definition.unique, definition.scope) == (fields(other), other.unique, other.scope)
        && rules::is_same(own, theirs)
        && definition.folding.zip(other.folding).is_none_or(|(own, theirs)| own == theirs)
}

/// A new index in a cluster with this data format. It records the format only if its meaning can depend on that,
/// so that older releases can restore the backups of the others.
pub fn define_index(mut definition: IndexDefinition, format: u32) -> wire::IndexInfo {
    if !Feature::UnicodeFolding.is_in(format) {
        definition.folding.get_or_insert(Folding::Ascii);
    }
    let is_doubtful =
        |path: &str| path::doubt_field(path).is_some() || (definition.unique && path.contains('.'));
    let written = || definition.fields.iter().map(|field| field.field.as_str());
    let has_doubtful = written().any(|path| !path::is_extended(path) && is_doubtful(path));
    let literal_paths = !has_doubtful && written().any(|path| is_doubtful(&path::canonical(path)));
    let index = wire::IndexInfo::from(definition);
    if Feature::IdOrder.is_in(format) && condition_bounds_id(&index) {
        let defined_in = rules::text_bounds(&index.condition, format).unwrap_or(Feature::IdOrder.format());
        return wire::IndexInfo { defined_in, literal_paths, ..index };
    }
    if Feature::VersionedDefinitions.is_in(format) && (has_doubtful || literal_paths || index.is_extended()) {
        wire::IndexInfo {
            defined_in: borough_proto::cluster::format::of_new_definitions(format),
            literal_paths,
            ..index
        }
    } else {
        index
    }
}

/// Whether its condition may mean something else in a query that pages by id.
pub(crate) fn condition_bounds_id(index: &wire::IndexInfo) -> bool {
    !index.condition.is_empty() && Expression::parse(&index.condition).is_ok_and(|own| own.bounds_id())
}

/// Explains the first of its paths that looks mistaken.
pub fn doubt_of(index: &wire::IndexInfo) -> Option<String> {
    let mut fields = index.fields.iter().filter(|_| !index.literal_paths);
    fields.find_map(|field| path::doubt_field(&field.path)).or_else(|| rules::doubt(&index.condition))
}

/// Checks that `index` may be added to `map`. An existing index of the same name is not compared.
///
/// # Errors
/// The first member of the definition that is wrong.
pub fn validate(index: &wire::IndexInfo, map: &wire::ClusterMap) -> Result<(), Invalid> {
    if index.reference.is_some() {
        return check_reference(map, index);
    }
    validate_name(&index.name, "index")?;
    validate_words(index)?;
    validate_fields(&index.fields)?;
    let Some(collection) = map.find_collection(index.collection) else {
        return Err(Invalid::new("collection", "does not exist"));
    };
    let siblings =
        map.indexes.iter().filter(|other| other.collection == index.collection && other.reference.is_none());
    if !index.condition.is_empty() {
        rules::parse(&index.condition, "where")?;
        // Repeating a definition succeeds, whatever was created since.
        if siblings.clone().all(|other| other.name != index.name) {
            let ready = siblings.clone().filter(|other| other.state() == wire::IndexState::Ready);
            rules::check_arrays(ready.chain([index]), &index.condition, "where")?;
        }
    }
    if index.partition_scope && index.global {
        return Err(Invalid::new("scope", "cannot be both \"partition\" and \"global\""));
    }
    if index.partition_scope && !collection.sort_key {
        return Err(Invalid::new("scope", "\"partition\" needs a sorted collection"));
    }
    let others = siblings.filter(|other| other.name != index.name && !other.is_hidden());
    if others.clone().count() >= INDEXES_MAX {
        let detail = format!("a collection can have at most {INDEXES_MAX} indexes");
        return Err(Invalid::new("index", detail).limit(INDEXES_MAX));
    }
    let has_array = |index: &wire::IndexInfo| index.fields.iter().any(|field| field.array);
    if index.has_many_rows()
        && others.clone().filter(|other| other.has_many_rows()).count() >= ARRAY_INDEXES_MAX
    {
        let kinds = if index.has_words() || others.clone().any(wire::IndexInfo::has_words) {
            " or words"
        } else {
            ""
        };
        let detail =
            format!("a collection can have at most {ARRAY_INDEXES_MAX} indexes with an array field{kinds}");
        return Err(Invalid::new("fields", detail).limit(ARRAY_INDEXES_MAX));
    }
    let mut global = others.clone().filter(|other| index.global && other.global);
    if global.clone().count() >= GLOBAL_INDEXES_MAX {
        let detail = format!("a collection can have at most {GLOBAL_INDEXES_MAX} global indexes");
        return Err(Invalid::new("scope", detail).limit(GLOBAL_INDEXES_MAX));
    }
    if has_array(index) && global.any(has_array) {
        return Err(
            Invalid::new("scope", "a collection can have only one global index with an array field").limit(1)
        );
    }
    if index.unique && others.filter(|other| other.unique).count() >= UNIQUE_INDEXES_MAX {
        let detail = format!("a collection can have at most {UNIQUE_INDEXES_MAX} unique indexes");
        return Err(Invalid::new("unique", detail).limit(UNIQUE_INDEXES_MAX));
    }
    Ok(())
}

/// The name of an index or a rule.
pub(crate) fn validate_name(name: &str, member: &str) -> Result<(), Invalid> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
    let starts_well = name.starts_with(|first: char| first.is_ascii_alphabetic());
    if starts_well && name.len() <= INDEX_NAME_BYTES_MAX && name.bytes().all(allowed) {
        return Ok(());
    }
    let detail = format!(
        "the name must be 1 to {INDEX_NAME_BYTES_MAX} letters, digits, _ or -, starting with a letter"
    );
    Err(Invalid::new(member, detail).limit(INDEX_NAME_BYTES_MAX))
}

fn validate_words(index: &wire::IndexInfo) -> Result<(), Invalid> {
    if !index.has_words() {
        return Ok(());
    }
    if index.unique {
        return Err(Invalid::new("unique", "a word index cannot be unique"));
    }
    if index.global {
        return Err(Invalid::new("scope", "a word index cannot be global"));
    }
    for (position, field) in index.fields.iter().enumerate() {
        if index
            .fields
            .first()
            .is_some_and(|first| (first.kind() == FieldKind::Words) != (field.kind() == FieldKind::Words))
        {
            let detail = "either all fields of an index have the type words, or none";
            return Err(Invalid::new(format!("fields[{position}].type"), detail));
        }
        if field.kind() == FieldKind::Words && (field.array || field.descending || field.ignore_case) {
            let detail = "the type words takes no array, descending or ignoreCase; it reads arrays and ignores case anyway";
            return Err(Invalid::new(format!("fields[{position}]"), detail));
        }
    }
    Ok(())
}

fn validate_fields(fields: &[wire::IndexField]) -> Result<(), Invalid> {
    if !(1..=INDEX_FIELDS_MAX).contains(&fields.len()) {
        let detail = format!("must list 1 to {INDEX_FIELDS_MAX} fields");
        return Err(Invalid::new("fields", detail).limit(INDEX_FIELDS_MAX));
    }
    for (position, field) in fields.iter().enumerate() {
        let member = |name: &str| format!("fields[{position}].{name}");
        path::validate(&field.path, &member("field"))?;
        if path::has_each(&field.path) && !field.array && field.kind() != FieldKind::Words {
            let detail = format!("must be true, because {:?} names every element of an array", field.path);
            return Err(Invalid::new(member("array"), detail));
        }
        if fields.iter().take(position).any(|earlier| earlier.path == field.path) {
            return Err(Invalid::new(member("field"), format!("{:?} is listed twice", field.path)));
        }
        if field.array && fields.iter().take(position).any(|earlier| earlier.array) {
            return Err(Invalid::new(member("array"), "an index can have only one array field").limit(1));
        }
        if field.ignore_case && field.kind() != FieldKind::String {
            return Err(Invalid::new(member("ignoreCase"), "applies only to strings"));
        }
    }
    Ok(())
}
