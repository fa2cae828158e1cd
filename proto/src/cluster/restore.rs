//! How messages describe an unfinished restore.

use crate::wire;

/// The collections that a message names.
const NAMED_MAX: usize = 10;

impl wire::Restore {
    /// The command that finishes it, as a message shows it. It follows the first space in the name, if there is one.
    pub fn command(&self) -> String {
        match self.name.split_once(' ') {
            Some((_, command)) => format!("`{command}`"),
            None => "the `borough restore` command that began it".to_owned(),
        }
    }

    /// For example `collection a` or `collections a, b`.
    pub fn collection_names(&self, map: &wire::ClusterMap) -> String {
        // Ids are given out in ascending order.
        let closed = map.collections.iter().filter(|info| self.collections.binary_search(&info.id).is_ok());
        let names = Vec::from_iter(closed.map(|info| info.name.as_str()));
        match names.split_at_checked(NAMED_MAX) {
            Some((first, rest)) if !rest.is_empty() => format!(
                "collections {} and {} more (see `borough collection list`)",
                first.join(", "),
                rest.len()
            ),
            _ => format!("collection{} {}", if names.len() == 1 { "" } else { "s" }, names.join(", ")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_of_its_own_collections_are_named() {
        let info = |id: u32| wire::CollectionInfo { id, name: format!("c{id}"), ..Default::default() };
        let map = wire::ClusterMap { collections: (0..20).map(info).collect(), ..Default::default() };
        let names = |last: u32| {
            wire::Restore { collections: (1..=last).collect(), ..Default::default() }.collection_names(&map)
        };
        assert_eq!([names(1), names(2)], ["collection c1", "collections c1, c2"]);
        assert!(names(10).ends_with("c10") && names(12).contains("c10 and 2 more"));
    }
}
