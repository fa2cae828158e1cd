//! Lists of entity tags, in precondition headers and in the `ifMatch` of batches and transactions.

use crate::data::document::parse_etag;
use crate::wire::Precondition;

/// `If-Match` or `If-None-Match` (RFC 9110 §8.8.3, §13.1).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Tags {
    /// `*`
    Any,
    List(Vec<Tag>),
}

/// One entity tag. A tag that this server never made has no version and matches nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tag {
    pub weak: bool,
    pub version: Option<u64>,
}

impl Tags {
    /// Reads a list of entity tags; `None` when it is not one.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim_matches([' ', '\t']);
        if text == "*" {
            return Some(Self::Any);
        }
        let mut tags = Vec::new();
        let mut rest = text;
        loop {
            rest = rest.trim_start_matches([' ', '\t', ',']);
            if rest.is_empty() {
                break;
            }
            let (weak, opaque) = rest.strip_prefix("W/").map_or((false, rest), |strong| (true, strong));
            let inner = opaque.strip_prefix('"')?;
            let (inside, after) = inner.split_once('"')?;
            if !inside.bytes().all(|byte| byte.is_ascii_graphic() || !byte.is_ascii()) {
                return None;
            }
            let tag = opaque.get(..inside.len() + 2)?;
            tags.push(Tag { weak, version: parse_etag(tag) });
            rest = after.trim_start_matches([' ', '\t']);
            if !rest.is_empty() && !rest.starts_with(',') {
                return None;
            }
        }
        if tags.is_empty() { None } else { Some(Self::List(tags)) }
    }

    /// Versions for `If-Match`: compared strongly, so weak tags match nothing. Never empty: 0 is no document's version.
    pub fn strong(tags: &[Tag]) -> Vec<u64> {
        let mut versions: Vec<u64> =
            tags.iter().filter(|tag| !tag.weak).filter_map(|tag| tag.version).collect();
        if versions.is_empty() {
            versions.push(0);
        }
        versions
    }

    /// Versions for `If-None-Match`: compared weakly.
    pub fn weak(tags: &[Tag]) -> Vec<u64> {
        tags.iter().filter_map(|tag| tag.version).collect()
    }

    /// What a batch's `ifMatch` asks for: `*` or entity tags.
    pub fn if_match(self) -> Precondition {
        match self {
            Self::Any => Precondition { if_present: true, ..Precondition::default() },
            Self::List(tags) => Precondition { if_match: Self::strong(&tags), ..Precondition::default() },
        }
    }
}
