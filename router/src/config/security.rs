//! Settings of TLS on the REST port, JWTs, anonymous reads and CORS.

use std::collections::BTreeMap;
use std::path::PathBuf;

use garde::Validate;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Config, Location, collection, not_empty, right};

/// Stands alone in a grant's `collections`.
const ALL_COLLECTIONS: &str = "*";

/// TLS on the REST port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub struct TlsConfig {
    /// PEM file of the certificate, followed by any intermediates. Empty: plain HTTP.
    pub cert: PathBuf,
    /// PEM file of the certificate's private key.
    pub key: PathBuf,
    /// A proxy terminates TLS, so plain HTTP is intended.
    pub behind_proxy: bool,
}

impl TlsConfig {
    pub fn is_on(&self) -> bool {
        !self.cert.as_os_str().is_empty()
    }
}

/// An issuer of JWTs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, Validate)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub struct JwtConfig {
    /// Must equal `iss`.
    #[garde(length(min = 1))]
    pub issuer: String,
    /// Must be in `aud`, or in the claim that `audience-claim` names.
    #[garde(length(min = 1))]
    pub audience: String,
    /// The claim to check instead of `aud`.
    #[garde(length(min = 1))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub audience_claim: Option<String>,
    /// URL or file of the public keys.
    #[garde(skip)]
    pub jwks: String,
    /// File of the HS256 secret, instead of `jwks`.
    #[garde(skip)]
    pub secret_file: PathBuf,
    /// All that apply to a token add up.
    #[garde(dive)]
    pub grants: Vec<GrantConfig>,
}

impl JwtConfig {
    pub(crate) fn audience_claim(&self) -> &str {
        self.audience_claim.as_deref().unwrap_or("aud")
    }

    /// Whether some of its tokens may read all of `collection`.
    pub(crate) fn can_grant_read(&self, collection: &str) -> bool {
        self.grants.iter().any(|grant| {
            !grant.own
                && grant.rights.iter().any(|right| right == "read")
                && grant.named_collections().is_none_or(|names| names.iter().any(|name| name == collection))
        })
    }
}

/// Rights for JWTs with certain claims.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, Validate)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub struct GrantConfig {
    /// Claims that must all equal or contain these values. Empty: every valid token.
    #[garde(skip)]
    pub when: BTreeMap<String, Value>,
    /// `read`, `write`, `admin`, `monitor`, `backup`, `schema`.
    #[garde(custom(not_empty), inner(custom(right)))]
    pub rights: Vec<String>,
    /// Required with `read` or `write`. `["*"]` means all, including later ones.
    #[garde(inner(custom(granted_collections)))]
    pub collections: Option<Vec<String>>,
    /// Only documents whose id is the token's `sub`.
    #[garde(skip)]
    pub own: bool,
    /// The claim to use instead of `sub`.
    #[garde(skip)]
    pub own_claim: Option<String>,
}

impl GrantConfig {
    /// The collections that it covers. `None` if it covers all.
    pub(crate) fn named_collections(&self) -> Option<&[String]> {
        self.collections.as_deref().filter(|names| *names != [ALL_COLLECTIONS])
    }

    fn fault(&self) -> Option<String> {
        let wide = borough_proto::cluster::token::cluster_wide(&self.rights);
        let reaches_documents = self.rights.iter().any(|right| matches!(right.as_str(), "read" | "write"));
        Some(if self.own && self.named_collections().is_none() {
            "collections: must be set to names with own = true".to_owned()
        } else if reaches_documents && self.collections.is_none() {
            "collections: must be set with the right \"read\" or \"write\"; list the collections, or write [\"*\"] for \
             all, including those created later"
                .to_owned()
        } else if self.own_claim.is_some() && !self.own {
            "own-claim: needs own = true".to_owned()
        } else if let Some(right) = wide.filter(|_| self.named_collections().is_some()) {
            format!("collections: the right {right:?} cannot be restricted to collections")
        } else if let Some(right) = wide.filter(|_| self.when.is_empty()) {
            format!("when: must be set with the right {right:?}, or every user would have it")
        } else if self.when.values().any(|value| value.is_array() || value.is_object()) {
            "when: values must be strings, numbers or booleans; quote nested names, as in \"app.role\""
                .to_owned()
        } else {
            return None;
        })
    }
}

fn granted_collections(names: &[String], (): &()) -> garde::Result {
    if names == [ALL_COLLECTIONS] {
        return Ok(());
    }
    not_empty(names, &())?;
    names.iter().try_for_each(|name| collection(name, &()))
}

/// Reads without a token.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, Validate)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub struct AnonymousConfig {
    /// The collections that everybody may read.
    #[garde(custom(not_empty), inner(custom(collection)))]
    pub collections: Vec<String>,
    /// Whether that includes their change feeds, which also show past versions and deleted documents.
    #[garde(skip)]
    pub watch: bool,
}

/// Requests from web pages of other origins.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, Validate)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub struct CorsConfig {
    /// Origins such as `https://app.example.com`, or `*` for all.
    #[garde(inner(custom(origin)))]
    pub origins: Vec<String>,
}

impl CorsConfig {
    pub(crate) fn allows(&self, origin: &[u8]) -> bool {
        self.origins.iter().any(|own| own == "*" || own.as_bytes().eq_ignore_ascii_case(origin))
    }
}

fn origin(text: &str, (): &()) -> garde::Result {
    let valid = text.split_once("://").is_some_and(|(scheme, host)| {
        let default_port =
            matches!((scheme, host.rsplit(':').next()), ("https", Some("443")) | ("http", Some("80")));
        !scheme.is_empty()
            && !default_port
            && !host.contains(['*', '@'])
            && host.parse::<http::uri::Authority>().is_ok()
    });
    if valid || text == "*" {
        return Ok(());
    }
    Err(garde::Error::new(
        "must be \"*\" or an origin such as https://app.example.com, without a path, trailing slash or default port",
    ))
}

pub(super) fn host_name(text: &str, (): &()) -> garde::Result {
    if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)) {
        return Ok(());
    }
    Err(garde::Error::new("must be a name such as db.example.com, without a scheme, port or wildcard"))
}

/// Two issuers may give different people the same `sub`, who would then share their documents. `own-claim` says that
/// the operator has chosen what identifies an owner.
fn shared_owner_faults(issuers: &[JwtConfig]) -> Vec<String> {
    let (mut first_owners, mut faults) = (BTreeMap::new(), Vec::new());
    for (number, jwt) in issuers.iter().enumerate() {
        for (at, grant) in jwt.grants.iter().enumerate().filter(|(_, grant)| grant.own) {
            let is_chosen = grant.own_claim.is_some();
            for name in grant.collections.iter().flatten() {
                let (issuer, was_chosen) = *first_owners.entry(name).or_insert((&jwt.issuer, is_chosen));
                if *issuer != jwt.issuer && !(is_chosen && was_chosen) {
                    faults.push(format!(
                        "auth.jwt[{number}].grants[{at}].collections: users of {issuer:?} also own documents in \
                         {name:?}, and two people may have the same sub; use another collection, or set own-claim in \
                         both grants to a claim that is unique across the issuers, which may be \"sub\""
                    ));
                }
            }
        }
    }
    faults
}

impl Config {
    /// Whether other machines can reach the REST port, so that it may serve only with tokens.
    pub(crate) fn must_have_tokens(&self) -> bool {
        !self.insecure && borough_net::tls::is_reachable(self.listen)
    }

    /// Why the router must not serve plain HTTP, if that is so.
    pub(crate) fn lacks_tls(&self, guarded: bool) -> Option<String> {
        let way_out = match (guarded, self.insecure) {
            _ if !self.is_exposed() => return None,
            (false, true) => return None,
            (false, false) => "To run without TLS on a trusted network, set insecure = true",
            (true, _) => "This cluster is guarded, so insecure = true does not apply",
        };
        Some(format!(
            "tls.cert: must be set, as listen = {} can be reached from other machines; where a proxy ends TLS, set \
             tls.behind-proxy = true. {way_out}",
            self.listen
        ))
    }

    /// Whether other machines can reach the REST port without TLS.
    pub(crate) fn is_exposed(&self) -> bool {
        borough_net::tls::is_reachable(self.listen) && !self.tls.is_on() && !self.tls.behind_proxy
    }

    pub(super) fn security_faults(&self) -> Vec<String> {
        let mut faults = self.cluster_tls.faults();
        match (self.tls.is_on(), self.tls.key.as_os_str().is_empty()) {
            (true, true) => faults.push("tls.key: must be set with tls.cert".to_owned()),
            (false, false) => faults.push("tls.cert: must be set with tls.key".to_owned()),
            (true, false) | (false, true) => {}
        }
        faults.extend(shared_owner_faults(&self.auth.jwt));
        let mut seen = BTreeMap::new();
        for (number, jwt) in self.auth.jwt.iter().enumerate() {
            let key = format!("auth.jwt[{number}]");
            faults.extend(Location::of(jwt).err().map(|why| format!("{key}.jwks: {why}")));
            if let Some(first) = seen.insert((&jwt.issuer, jwt.audience_claim(), &jwt.audience), number) {
                faults.push(format!("{key}.issuer: duplicates the issuer and audience of auth.jwt[{first}]"));
            }
            let grants = jwt.grants.iter().enumerate();
            faults.extend(
                grants.filter_map(|(at, grant)| Some(format!("{key}.grants[{at}].{}", grant.fault()?))),
            );
        }
        faults
    }
}
