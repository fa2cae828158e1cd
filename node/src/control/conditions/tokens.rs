//! Long-lived tokens near their expiry, as conditions and in the meta leader's log.

use std::collections::BTreeSet;

use borough_proto::health::conditions::{self, Condition, Kind};

use super::Facts;

const DAY_MS: u64 = 86_400_000;

pub(super) fn conditions(facts: &Facts<'_>) -> Vec<Condition> {
    let security = facts.map.security.as_ref();
    security.map(|security| conditions::of_tokens(&security.tokens, facts.now_ms)).unwrap_or_default()
}

/// Logs each of these conditions once a day.
#[derive(Default)]
pub(crate) struct TokenLog {
    day: u64,
    /// The subjects that were logged on that day.
    logged: BTreeSet<String>,
}

impl TokenLog {
    pub(crate) fn write(&mut self, raised: &[Condition], now_ms: u64) {
        let (day, before) = (now_ms / DAY_MS, std::mem::take(&mut self.logged));
        for found in raised.iter().filter(|found| found.is(Kind::TOKEN_EXPIRING)) {
            if day != self.day || !before.contains(&found.subject) {
                tracing::warn!("{}; {}", found.message, found.remedy);
            }
            self.logged.insert(found.subject.clone());
        }
        self.day = day;
    }
}
