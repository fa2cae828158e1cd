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
    pub fn pairs(&self) -> impl Iterator<Item = (&String, &String)> {
        self.names.iter().zip(&self.conditions)
    }

    /// Each rule's name, with its condition and the data format of that.
    pub fn definitions(&self) -> impl Iterator<Item = (&str, (&str, u32))> {
        let formats = self.defined_in.iter().copied().chain(std::iter::repeat(0));
        self.pairs()
            .zip(formats)
            .map(|((name, condition), format)| (name.as_str(), (condition.as_str(), format)))
    }

    /// `current`, with the rules named in `changed` as they are here. Those that are not here are removed.
    #[must_use]
    pub fn over(&self, current: Option<&Self>, changed: &[String]) -> Self {
        let is_changed = |name: &str| changed.iter().any(|one| one == name);
        let kept = current.into_iter().flat_map(Self::definitions).filter(|(name, _)| !is_changed(name));
        let all: BTreeMap<_, _> =
            kept.chain(self.definitions().filter(|(name, _)| is_changed(name))).collect();
        let formats: Vec<u32> = all.values().map(|&(_, format)| format).collect();
        Self {
            names: all.keys().map(|&name| name.to_owned()).collect(),
            conditions: all.values().map(|&(condition, _)| condition.to_owned()).collect(),
            defined_in: if formats.iter().any(|&format| format > 0) { formats } else { Vec::new() },
        }
    }
}

impl wire::ClusterMap {
    /// By collection, the number of rules and indexes that need data format 4, if there are any.
    pub fn format4_definitions(&self) -> BTreeMap<String, u64> {
        let mut indexes = BTreeMap::<u32, usize>::new();
        for index in self.indexes.iter().filter(|index| index.is_extended() && index.reference.is_none()) {
            *indexes.entry(index.collection).or_default() += 1;
        }
        let count = |info: &wire::CollectionInfo| {
            let rules = info.rules.as_ref().map_or(0, |rules| rules.conditions.len());
            (rules + indexes.get(&info.id).copied().unwrap_or(0)) as u64
        };
        let counted = self.collections.iter().map(|info| (info.name.clone(), count(info)));
        counted.filter(|(_, count)| *count > 0).collect()
    }
}

impl From<BTreeMap<String, String>> for wire::Rules {
    fn from(rules: BTreeMap<String, String>) -> Self {
        let (names, conditions) = rules.into_iter().unzip();
        Self { names, conditions, defined_in: Vec::new() }
    }
}
