//! The catalog's tokens and security state. Applying a change twice is harmless.

use borough_proto::limits::TOKENS_MAX;
use borough_proto::wire;
use wire::security_change::Action;

use super::{changed, refuse};

pub(super) fn apply(catalog: &mut wire::Catalog, change: wire::SecurityChange) -> wire::CatalogReply {
    let Some(map) = catalog.map.as_mut() else { return refuse("the cluster is not initialised") };
    let before = map.security.clone().unwrap_or_default();
    let mut security = before.clone();
    match change.action {
        Some(Action::CreateToken(token)) if security.tokens.contains(&token) => {}
        Some(Action::CreateToken(token)) => {
            if security.tokens.iter().any(|other| other.name == token.name) {
                return refuse(format!("a token named {:?} already exists", token.name));
            }
            if security.tokens.len() >= TOKENS_MAX {
                return refuse(format!(
                    "the cluster has reached its limit of {TOKENS_MAX} tokens; revoke unused and expired ones"
                ));
            }
            security.tokens.push(token);
        }
        Some(Action::RevokeToken(name)) => security.tokens.retain(|token| token.name != name),
        Some(Action::RequireTokens(require)) => {
            security.tokens_required = true;
            security.guarded |= require.guard;
        }
        None => return refuse("this version does not support the command"),
    }
    if security == before {
        return wire::CatalogReply::default();
    }
    map.security = Some(security);
    map.epoch += 1;
    changed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resent_token_is_accepted_and_tokens_are_bounded() {
        let mut catalog = wire::Catalog { map: Some(wire::ClusterMap::default()), ..Default::default() };
        let mut create = |number: usize, digest: u8| {
            let token = wire::TokenInfo {
                name: number.to_string(),
                sha256: vec![digest; 32].into(),
                ..Default::default()
            };
            apply(&mut catalog, wire::SecurityChange { action: Some(Action::CreateToken(token)) })
        };
        assert!((0..TOKENS_MAX).all(|number| create(number, 1).changed));
        assert_eq!(create(0, 1), wire::CatalogReply::default());
        assert!(create(0, 2).refused.contains("already exists"));
        assert!(create(TOKENS_MAX, 1).refused.contains("limit"));
    }
}
