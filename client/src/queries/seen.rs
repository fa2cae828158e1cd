//! Remembers the documents that a stream has yielded, because a write can move one to a later page of an index.

use std::collections::HashSet;

use borough_proto::rest::error::ProblemType;

use crate::batch::ItemKey;
use crate::error::{Error, Result};

const KEYS_MAX: usize = 1_000_000;

#[derive(Debug)]
pub(crate) struct Seen {
    keys: HashSet<ItemKey>,
    /// The query is ordered by `id`, which in an unsorted collection is the whole key.
    by_id: bool,
}

impl Seen {
    /// For a query with this `orderBy`, whose fields are quoted.
    pub fn new(order_by: Option<&str>) -> Self {
        Self { keys: HashSet::new(), by_id: order_by.is_some_and(|order| order.starts_with(r#""id""#)) }
    }

    pub fn is_new(&mut self, id: &str, sort: Option<&str>) -> bool {
        (self.by_id && sort.is_none())
            || self.keys.insert(ItemKey { id: id.to_owned(), sort: sort.map(str::to_owned) })
    }

    /// Fails if there is no room for another page.
    pub fn check_room(&self, operation: &str) -> Result<()> {
        if self.keys.len() <= KEYS_MAX {
            return Ok(());
        }
        let detail = format!(
            "a query stops after {KEYS_MAX} documents, because it could repeat one; use a scan without an order, or \
             request single pages"
        );
        Err(Error::refused(operation, ProblemType::BadParameter, detail))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remembers_a_bounded_number_of_keys_that_can_move() {
        let mut by_id = Seen::new(Some(r#""id" desc"#));
        assert!(by_id.is_new("a", None) && by_id.keys.is_empty());
        assert!(by_id.is_new("a", Some("1")) && !by_id.is_new("a", Some("1")));

        let mut seen = Seen::new(Some(r#""idea""#));
        assert!((0..KEYS_MAX).all(|n| seen.is_new(&n.to_string(), None)));
        assert!(!seen.is_new("0", None) && seen.check_room("query").is_ok());
        assert!(seen.is_new("0", Some("1")) && seen.check_room("query").is_err());
    }
}
