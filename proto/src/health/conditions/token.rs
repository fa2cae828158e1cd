//! The conditions of long-lived tokens that expire soon, or have just expired.
//!
//! Whoever may see the status sees these, so they show a token's name and times, but not what it allows. They are never
//! errors: nobody may need the token, and an error makes `borough doctor` fail.

use super::{Condition, Kind, text};
use crate::rest::http_api::format_time;
use crate::wire::TokenInfo;

const DAY_MS: u64 = 86_400_000;
/// A token that lives no longer is meant to expire.
const SHORT_LIFE_MS_MAX: u64 = 7 * DAY_MS;
/// A full month, also if an alert takes a while to be read. At most half of a token's life is spent in warnings.
const NOTICE_MS_MAX: u64 = 35 * DAY_MS;
/// If nobody has acted this long after its expiry, nobody needs the token.
const FORGOTTEN_AFTER_MS: u64 = 7 * DAY_MS;
/// More would crowd out the other conditions and events.
const NAMED_MAX: usize = 10;

struct LongLived<'a> {
    name: &'a str,
    life_ms: u64,
    expires_ms: u64,
}

fn long_lived(tokens: &[TokenInfo], now_ms: u64) -> impl Iterator<Item = LongLived<'_>> {
    tokens.iter().filter_map(move |info| {
        let expires_ms = info.expires_ms?;
        let life_ms = expires_ms.saturating_sub(info.created_ms);
        let counts = life_ms > SHORT_LIFE_MS_MAX && now_ms.saturating_sub(expires_ms) < FORGOTTEN_AFTER_MS;
        counts.then_some(LongLived { name: &info.name, life_ms, expires_ms })
    })
}

/// The earliest expiry of a long-lived token that is not forgotten yet.
pub fn first_token_expiry_ms(tokens: &[TokenInfo], now_ms: u64) -> Option<u64> {
    long_lived(tokens, now_ms).map(|token| token.expires_ms).min()
}

/// Names the tokens whose expiry is nearest, and counts the rest.
pub fn of_tokens(tokens: &[TokenInfo], now_ms: u64) -> Vec<Condition> {
    let mut due: Vec<_> = long_lived(tokens, now_ms)
        .filter(|token| token.expires_ms.saturating_sub(now_ms) <= NOTICE_MS_MAX.min(token.life_ms / 2))
        .collect();
    due.sort_by_key(|token| (token.expires_ms.abs_diff(now_ms), token.name));
    let mut found: Vec<_> = due.iter().take(NAMED_MAX).map(|token| token.condition(now_ms)).collect();
    if due.len() > NAMED_MAX {
        let message = format!("{} tokens in all expire soon or have just expired", due.len());
        let remedy = "find them with `borough token list`, and replace or revoke them";
        found.push(Kind::TOKEN_EXPIRING.warning("cluster", message, remedy));
    }
    found
}

impl LongLived<'_> {
    fn condition(&self, now_ms: u64) -> Condition {
        let (name, time) = (self.name, format_time(self.expires_ms));
        let message = match self.expires_ms.saturating_sub(now_ms) {
            0 => format!("token {name} expired at {time}, so requests with it get 401"),
            left_ms => {
                let left = text::duration(left_ms / 1000);
                format!("token {name} expires in {left}, at {time}, and requests with it will then get 401")
            }
        };
        let remedy = format!(
            "if it is in use, run `borough token create NAME --right RIGHT --ttl {}d` with a new name and the rights and \
             limits that `borough token list` shows, and switch to the new token; then run `borough token revoke {name}`",
            self.life_ms.div_ceil(DAY_MS)
        );
        Kind::TOKEN_EXPIRING.warning(format!("token {name}"), message, remedy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::conditions::Severity::Warning;

    /// Created on day 0.
    fn token(name: &str, life_days: u64) -> TokenInfo {
        TokenInfo { name: name.to_owned(), expires_ms: Some(life_days * DAY_MS), ..Default::default() }
    }

    #[test]
    fn a_token_is_announced_from_well_before_its_expiry_until_a_week_after() {
        for (life_days, day, expected) in [
            (90, 54, None),
            (90, 55, Some(Warning)),
            (90, 89, Some(Warning)),
            (90, 96, Some(Warning)),
            (90, 97, None),
            (30, 14, None),
            (30, 15, Some(Warning)),
        ] {
            let found = of_tokens(&[token("shop", life_days)], day * DAY_MS);
            assert_eq!(found.first().map(|found| found.severity), expected, "day {day} of {life_days}");
            assert!(found.iter().all(|found| found.remedy.ends_with("`borough token revoke shop`")));
        }
        let tokens = [token("later", 365), token("shop", 90)];
        let first = [0, 96, 97].map(|day| first_token_expiry_ms(&tokens, day * DAY_MS));
        assert_eq!(first, [90, 90, 365].map(|day| Some(day * DAY_MS)));
    }

    #[test]
    fn short_lived_and_lasting_tokens_are_never_announced() {
        let tokens = [token("daily", 1), token("weekly", 7), TokenInfo::default()];
        for now_ms in (0..20).map(|day| day * DAY_MS) {
            assert_eq!(of_tokens(&tokens, now_ms), []);
            assert_eq!(first_token_expiry_ms(&tokens, now_ms), None);
        }
    }

    #[test]
    fn many_tokens_give_few_conditions() {
        let mut tokens: Vec<_> = (0..500).map(|number| token(&number.to_string(), 93)).collect();
        tokens.push(token("expired", 85));
        let found = of_tokens(&tokens, 90 * DAY_MS);
        assert_eq!(found.len(), NAMED_MAX + 1);
        let rest = found.last().unwrap();
        assert!(rest.severity == Warning && rest.message.starts_with("501 tokens"), "{rest:?}");
    }
}
