//! What a `NOT NULL` column gets if its document has no value for it. The sink writes that, and the way back expects it.

use std::collections::BTreeMap;

use serde::Deserialize;

/// Takes a quoted table name, and returns its [`Fallbacks`] as JSON.
pub const QUERY: &str = include_str!("fallback.sql");

/// By column.
pub type Fallbacks = BTreeMap<String, Fallback>;

#[derive(Clone, Deserialize)]
pub struct Fallback {
    /// The column's type as SQL, without a domain that refuses nulls.
    pub nullable_type: String,
    /// The SQL for a missing field. A JSON column has none, because it gets JSON `null`.
    pub default: Option<String>,
    /// Otherwise the default is one like `now()`, and a row that exists keeps its value.
    pub is_constant: bool,
    /// Whether a domain or a check refuses nulls.
    pub(crate) is_strict: bool,
}
