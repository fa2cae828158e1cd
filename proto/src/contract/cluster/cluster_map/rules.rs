//! A collection's rules as the map lists them. Their conditions are only text here.

use std::collections::BTreeMap;

use crate::wire;

impl wire::CollectionInfo {
    /// Whether its writes are checked, which needs data format 4.
    pub fn has_rules(&self) -> bool {
        self.rules.as_ref().is_some_and(|rules| !rules.conditions.is_empty())
    }

    /// The size of its rules' names and conditions.
    pub fn rule_bytes(&self) -> usize {
        self.rules
            .iter()
            .flat_map(wire::Rules::pairs)
            .map(|(name, condition)| name.len() + condition.len())
            .sum()
    }

    /// Its rules' conditions, by name.
    pub fn rules_by_name(&self) -> BTreeMap<String, String> {
        let rules = self.rules.iter().flat_map(wire::Rules::pairs);
        rules.map(|(name, condition)| (name.clone(), condition.clone())).collect()
    }
}

impl wire::Rules {
    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&String, &String)> {
        self.names.iter().zip(&self.conditions)
    }
}
