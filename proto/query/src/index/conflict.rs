//! Fields on which two indexes of one collection disagree.

use borough_proto::rest::http_api::{FieldType, Folding, IndexDefinition, IndexField};

const OLDEST_DECIDES: &str = "so all queries compare it as its oldest index does, until you delete that";

/// A field that two indexes define differently.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    pub field: String,
    /// No value fits both indexes. Otherwise they disagree only on case, or on whether a string is a time.
    pub is_of_type: bool,
    /// Names both indexes, the field and the effect.
    pub message: String,
}

/// The conflicts of two indexes, each given with its name.
pub fn between(one: (&str, &IndexDefinition), other: (&str, &IndexDefinition)) -> Vec<Conflict> {
    // A word index takes any value, and has no effect on comparisons.
    if one.1.fields.iter().chain(&other.1.fields).any(|field| field.kind == FieldType::Words) {
        return Vec::new();
    }
    // Two partial indexes may never meet in a document.
    let conditions = one.1.condition.as_ref().zip(other.1.condition.as_ref());
    let may_be_apart = conditions.is_some_and(|(own, theirs)| !crate::language::rules::is_same(own, theirs));
    let (foldings, is_ascii) = (one.1.folding.zip(other.1.folding), one.1.folding == Some(Folding::Ascii));
    let conflict = |own: &IndexField| {
        let theirs = other.1.fields.iter().find(|theirs| theirs.field == own.field)?;
        let (field, one, other) = (own.field.clone(), one.0, other.0);
        let in_json = |kind| if kind == FieldType::Timestamp { FieldType::String } else { kind };
        let is_of_type = (in_json(own.kind), own.array) != (in_json(theirs.kind), theirs.array);
        let message = if is_of_type && may_be_apart {
            return None;
        } else if is_of_type {
            let (own, theirs) = (type_of(own), type_of(theirs));
            format!(
                "index {one} needs {field:?} to be {own}, but {other} needs {theirs}, so no value fits both"
            )
        } else if own.kind != theirs.kind {
            let (times, texts) = if own.kind == FieldType::Timestamp { (one, other) } else { (other, one) };
            format!(
                "index {times} has {field:?} as a time and {texts} as text; queries compare times there, which {texts} \
                 cannot serve"
            )
        } else if own.ignore_case != theirs.ignore_case {
            let (ignores, keeps) = if own.ignore_case { (one, other) } else { (other, one) };
            format!("index {ignores} ignores the case of {field:?} and {keeps} does not, {OLDEST_DECIDES}")
        } else if own.ignore_case && foldings.is_some_and(|(own, theirs)| own != theirs) {
            let (ascii, all) = if is_ascii { (one, other) } else { (other, one) };
            format!(
                "index {all} ignores the case of {field:?} in all alphabets and {ascii} in A-Z, {OLDEST_DECIDES}"
            )
        } else {
            return None;
        };
        Some(Conflict { field, is_of_type, message })
    };
    one.1.fields.iter().filter_map(conflict).collect()
}

fn type_of(field: &IndexField) -> String {
    if field.array { format!("an array of {}s", field.kind) } else { format!("a {}", field.kind) }
}
