//! The progress of the splits and moves that give new nodes their share of the data.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::health::conditions::text;

/// All the splits and moves that new nodes cause, as one piece of work.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Growth {
    /// The new nodes.
    pub nodes: Vec<u64>,
    /// The ids of its operations that have not ended. Empty between two of them.
    pub operations: Vec<String>,
    /// Document bytes that were split or moved so far.
    pub bytes_done: u64,
    /// An estimate that includes the operations still to come. It can change.
    pub bytes_total: u64,
    /// At the average rate so far. Absent while it waits, and until bytes are done.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = u64, required = false))]
    pub seconds_left: Option<u64>,
    /// Why it makes no progress, in words for people.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = false))]
    pub waits: Option<String>,
}

impl fmt::Display for Growth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = |count: usize| if count == 1 { "" } else { "s" };
        let nodes: Vec<String> = self.nodes.iter().map(u64::to_string).collect();
        write!(f, "growing onto node{} {}", plural(nodes.len()), nodes.join(", "))?;
        if !self.operations.is_empty() {
            write!(f, " (operation{} {})", plural(self.operations.len()), self.operations.join(", "))?;
        }
        write!(f, ": {} of {}", text::bytes(self.bytes_done), text::bytes(self.bytes_total))?;
        if let Some(seconds) = self.seconds_left {
            write!(f, ", about {} left", text::duration(seconds))?;
        }
        match &self.waits {
            Some(reason) => write!(f, "; waiting: {reason}"),
            None => Ok(()),
        }
    }
}
