//! The part of a request that is wrong, and why.

use crate::rest::error::{Problem, ProblemType};

/// A member of a request that is not acceptable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {detail}")]
pub struct Invalid {
    pub field: String,
    pub detail: String,
    /// The limit that was exceeded, if any.
    pub limit: Option<usize>,
}

impl Invalid {
    pub fn new(field: impl Into<String>, detail: impl Into<String>) -> Self {
        Self { field: field.into(), detail: detail.into(), limit: None }
    }

    #[must_use]
    pub fn limit(self, limit: usize) -> Self {
        Self { limit: Some(limit), ..self }
    }
}

impl Problem {
    pub fn invalid(kind: ProblemType, invalid: Invalid) -> Self {
        let mut problem = Self::new(kind, invalid.to_string());
        problem.field = Some(invalid.field);
        problem.limit = invalid.limit.map(|limit| limit as u64);
        problem
    }
}

impl From<Invalid> for Problem {
    fn from(invalid: Invalid) -> Self {
        Self::invalid(ProblemType::BadRequest, invalid)
    }
}
