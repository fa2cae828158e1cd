//! Why a caller is refused, and the response for it. No message contains a token.

use borough_proto::rest::error::ProblemType;
use http::HeaderValue;
use http::header::WWW_AUTHENTICATE;

use crate::http::refusal::Refusal;
use crate::routes::Right;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Reason {
    /// No bearer token.
    Missing,
    /// What was sent cannot be a token, or is two.
    Malformed,
    /// An unknown token or issuer.
    Unknown,
    /// The token lacks the right.
    Right,
    /// The token is restricted to other collections.
    Collection,
    /// The token has expired or is not valid yet.
    Expired,
    Signature,
    Audience,
    /// The token is restricted to another id.
    Partition,
    /// The issuer's keys are unavailable, so the token cannot be checked.
    Keys,
}

impl Reason {
    pub const ALL: &[Self] = &[
        Self::Missing,
        Self::Malformed,
        Self::Unknown,
        Self::Right,
        Self::Collection,
        Self::Expired,
        Self::Signature,
        Self::Audience,
        Self::Partition,
        Self::Keys,
    ];

    /// As metrics name it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Missing => "missing",
            Self::Malformed => "malformed",
            Self::Unknown => "unknown",
            Self::Right => "right",
            Self::Collection => "collection",
            Self::Expired => "expired",
            Self::Signature => "signature",
            Self::Audience => "audience",
            Self::Partition => "partition",
            Self::Keys => "keys",
        }
    }

    pub fn problem(self) -> ProblemType {
        match self {
            Self::Missing
            | Self::Malformed
            | Self::Unknown
            | Self::Expired
            | Self::Signature
            | Self::Audience => ProblemType::Unauthorized,
            Self::Right | Self::Collection | Self::Partition => ProblemType::Forbidden,
            // Applications log their users out after a 401.
            Self::Keys => ProblemType::Unavailable,
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub struct Denied {
    pub reason: Reason,
    pub(super) detail: String,
    /// The right that was needed, if the caller is known.
    pub(super) needed: Option<Right>,
}

impl Denied {
    pub(super) fn new(reason: Reason, detail: impl Into<String>) -> Self {
        Self { reason, detail: detail.into(), needed: None }
    }

    pub(super) fn missing() -> Self {
        Self::new(Reason::Missing, "a token is required: send Authorization: Bearer TOKEN")
    }

    pub(super) fn unknown() -> Self {
        Self::new(Reason::Unknown, "unknown token")
    }
}

impl From<Denied> for Refusal {
    /// With the challenge of RFC 6750 §3.
    fn from(denied: Denied) -> Self {
        let refusal = Self::new(denied.reason.problem(), denied.detail);
        let challenge = match (denied.reason, denied.needed) {
            (Reason::Keys, _) => return refusal,
            (Reason::Missing, _) => r#"Bearer realm="borough""#,
            (_, None) => r#"Bearer realm="borough", error="invalid_token""#,
            (_, Some(Right::Read)) => r#"Bearer realm="borough", error="insufficient_scope", scope="read""#,
            (_, Some(Right::Write)) => r#"Bearer realm="borough", error="insufficient_scope", scope="write""#,
            // Released routes name `admin` here, which is always enough. The detail names the narrower rights.
            (_, Some(Right::Admin | Right::Monitor | Right::Backup | Right::Schema)) => {
                r#"Bearer realm="borough", error="insufficient_scope", scope="admin""#
            }
        };
        refusal.header(WWW_AUTHENTICATE, HeaderValue::from_static(challenge))
    }
}
