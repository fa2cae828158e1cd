//! The catalog's tokens, revoked certificates and security state. Applying a change twice is harmless.

use borough_proto::limits::{REVOKED_CERTIFICATES_MAX, TOKENS_MAX};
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
        Some(Action::RevokeCertificate(new))
            if security.revoked.iter().any(|old| old.key_sha256 == new.key_sha256) => {}
        Some(Action::RevokeCertificate(new)) => {
            // Expired ones stay while there is room, because a renewed certificate may have the same key.
            if security.revoked.len() >= REVOKED_CERTIFICATES_MAX {
                let Some(expired) = security.revoked.iter().position(|old| old.expires_ms < new.revoked_ms)
                else {
                    return refuse(format!(
                        "the cluster has reached its limit of {REVOKED_CERTIFICATES_MAX} revoked certificates; replace the CA"
                    ));
                };
                security.revoked.remove(expired);
            }
            security.revoked.push(new);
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

    #[test]
    fn only_an_expired_certificate_makes_room_for_another_revocation() {
        let mut catalog = wire::Catalog { map: Some(wire::ClusterMap::default()), ..Default::default() };
        let mut revoke = |number: usize, revoked_ms: u64| {
            let revoked = wire::RevokedCertificate {
                key_sha256: number.to_string().into(),
                expires_ms: 10,
                revoked_ms,
                ..Default::default()
            };
            apply(&mut catalog, wire::SecurityChange { action: Some(Action::RevokeCertificate(revoked)) })
        };
        assert!((0..REVOKED_CERTIFICATES_MAX).all(|number| revoke(number, 1).changed));
        assert_eq!(revoke(0, 2), wire::CatalogReply::default());
        assert!(revoke(REVOKED_CERTIFICATES_MAX, 10).refused.contains("limit"));
        assert!(revoke(REVOKED_CERTIFICATES_MAX, 11).changed);
        assert_eq!(revoke(1, 11), wire::CatalogReply::default());
    }
}
