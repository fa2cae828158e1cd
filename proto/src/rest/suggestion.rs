//! The index that a query needs, as errors and statistics describe it.

use std::fmt;

use serde_json::json;

use crate::rest::http_api::{FieldType, Folding, Index, IndexDefinition};
use crate::wire;

/// It is displayed as the rest of a sentence about the query: "needs an index on ...".
#[derive(Debug, Clone, PartialEq)]
pub struct Suggestion {
    pub collection: String,
    /// The partition that the query reads, if only one.
    pub partition: Option<String>,
    /// It has a free name, and the id of the collection.
    pub index: wire::IndexInfo,
    /// The paths whose types the query demands, because it compares them.
    pub compared: Vec<String>,
    pub types: Types,
    /// Otherwise the index helps only after a change of the query.
    pub serves_query: bool,
}

impl Eq for Suggestion {}

/// What is known about the types of a suggested index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Types {
    Guessed,
    /// A ready index or the documents have them.
    Known,
    /// The build would end once some documents are changed at this path.
    Mixed(String),
    /// The query takes a field for another type than it has, as this text explains.
    Mistaken(String),
    /// No index accepts the documents, for this reason.
    Unindexable(String),
}

impl Suggestion {
    /// The index to create and its name, if that is all that the query needs.
    pub fn definition(&self) -> (Option<IndexDefinition>, Option<String>) {
        // Clients of release 0.7 cannot read a definition that names its folding.
        if !self.serves_query
            || matches!(self.types, Types::Mistaken(_) | Types::Unindexable(_))
            || self.index.folding() == Some(Folding::Ascii)
        {
            return (None, None);
        }
        let definition = IndexDefinition { folding: None, ..Index::from(&self.index).definition() };
        (Some(definition), Some(self.index.name.clone()))
    }

    /// What to know before creating the index, or why it is not possible.
    pub fn caveat(&self) -> Option<String> {
        let of_types = match &self.types {
            Types::Guessed => {
                Some("check the guessed types, because an index rejects writes of any other type".to_owned())
            }
            Types::Known => None,
            Types::Mixed(path) => Some(format!(
                "the documents have several types in {path:?}, so the build waits until they all have one"
            )),
            Types::Mistaken(reason) | Types::Unindexable(reason) => return Some(reason.clone()),
        };
        let folded = self.index.fields.iter().filter(|field| field.ignore_case);
        let of_case =
            folded.map(|field| format!("with this index, all queries ignore case in {:?}", field.path));
        Some(Vec::from_iter(of_types.into_iter().chain(of_case)).join("; ")).filter(|text| !text.is_empty())
    }
}

impl fmt::Display for Suggestion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { collection, index, .. } = self;
        let paths: Vec<_> = index.fields.iter().map(|field| field.path.as_str()).collect();
        write!(f, "needs an index on ({})", paths.join(", "))?;
        match (&self.types, self.caveat()) {
            (Types::Mistaken(reason) | Types::Unindexable(reason), _) => return write!(f, ", but {reason}"),
            (_, Some(caveat)) => write!(f, "; {caveat}; ")?,
            (_, None) => f.write_str("; ")?,
        }
        let fields = index.fields.iter().map(|field| {
            let array = if field.array { r#","array":true"# } else { "" };
            let descending = if field.descending { r#","descending":true"# } else { "" };
            let case = if field.ignore_case { r#","ignoreCase":true"# } else { "" };
            let (path, kind) = (json!(field.path), FieldType::from(field.kind()));
            format!(r#"{{"field":{path},"type":"{kind}"{array}{descending}{case}}}"#)
        });
        let fields = fields.collect::<Vec<_>>().join(",");
        let partition = if index.partition_scope { r#","scope":"partition""# } else { "" };
        let folding = if index.folding() == Some(Folding::Ascii) { r#","folding":"ascii""# } else { "" };
        write!(
            f,
            r#"create it with PUT /admin/v1/collections/{collection}/indexes/{} {{"fields":[{fields}]{partition}{folding}}}"#,
            index.name
        )
    }
}
