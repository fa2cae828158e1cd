//! Stores explanations in replicated data, and words them for people.
//!
//! Replicas of different releases must store the same bytes (I5), so apply stores a [`Hint`]: a code and its arguments.
//! Whoever shows it chooses the words. Below data format 6 apply stores the words themselves, from [`frozen`].

mod frozen;

use crate::format::Feature;
use crate::query::path::mistakes::Meant;
use crate::wire::hint::Code;
use crate::wire::{self, Hint};

impl Hint {
    fn new(code: Code, arguments: Vec<String>) -> Self {
        Self { code: code.into(), arguments }
    }

    /// The plain `path` was probably meant as `meant`, which starts with a dot.
    pub(crate) fn misread_path(path: &str, meant: String) -> Self {
        Self::new(Code::MisreadPath, vec![path.to_owned(), meant])
    }

    #[doc(hidden)]
    pub fn restore_began() -> Self {
        Self::new(Code::RestoreBegan, Vec::new())
    }

    #[doc(hidden)]
    pub fn revival_began() -> Self {
        Self::new(Code::RevivalBegan, Vec::new())
    }

    #[doc(hidden)]
    pub fn node_not_purged(node: u64) -> Self {
        Self::new(Code::NodeNotPurged, vec![node.to_string()])
    }

    /// The field at `path`, from which `subscription` takes the times of its jobs, holds something else.
    #[doc(hidden)]
    pub fn unreadable_time(subscription: &str, path: &str) -> Self {
        Self::new(Code::UnreadableTime, vec![subscription.to_owned(), path.to_owned()])
    }

    /// The message for people, which any release may reword. `None` for a hint of a newer release.
    pub(crate) fn words(&self) -> Option<String> {
        match (self.code(), self.arguments.as_slice()) {
            (Code::MisreadPath, [path, meant]) => Some(Meant::Path(meant.clone()).explain(path)),
            (Code::RestoreBegan, _) => Some("a restore began; start it again afterwards".to_owned()),
            (Code::RevivalBegan, _) => Some("a revival has begun".to_owned()),
            (Code::NodeNotPurged, [node]) => {
                Some(format!("node {node} was removed before it had finished, so wipe its disk"))
            }
            (Code::UnreadableTime, [name, path]) => Some(crate::subscription::unreadable_time(name, path)),
            (Code::Unspecified | Code::UnreadableTime | Code::MisreadPath | Code::NodeNotPurged, _) => None,
        }
    }
}

impl wire::OpReply {
    /// This refusal with the hint about a misread path, as a shard with data format `format` stores it.
    #[doc(hidden)]
    #[must_use]
    pub fn with_misread(self, hint: Option<Hint>, format: u32) -> Self {
        let Some(hint) = hint else { return self };
        if !Feature::CodedHints.is_in(format) {
            return Self { misread: frozen::words(&hint), ..self };
        }
        // Routers and direct clients of release 0.5 choose the error's type by whether `misread` is empty, and show it.
        let misread = hint.arguments.first().cloned().unwrap_or_default();
        Self { misread, hint: Some(Box::new(hint)), ..self }
    }

    /// Explains the path that this refusal blames, if it blames one.
    pub(crate) fn misread_advice(&self) -> Option<String> {
        let words = self.hint.as_deref().and_then(Hint::words);
        words.or_else(|| (!self.misread.is_empty()).then(|| self.misread.clone()))
    }
}

impl wire::Operation {
    /// Records `hint`, as a catalog with data format `format` stores it.
    #[doc(hidden)]
    pub fn add_hint(&mut self, hint: Hint, format: u32) {
        if Feature::CodedHints.is_in(format) {
            return self.hints.push(hint);
        }
        if !self.reason.is_empty() {
            self.reason.push_str("; ");
        }
        self.reason.push_str(&frozen::words(&hint));
    }

    /// Why it ended as it did, if there is anything to say.
    #[doc(hidden)]
    pub fn explanation(&self) -> Option<String> {
        let reason = (!self.reason.is_empty()).then(|| self.reason.clone());
        let parts: Vec<String> =
            reason.into_iter().chain(self.hints.iter().filter_map(Hint::words)).collect();
        (!parts.is_empty()).then(|| parts.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::{V5, V6};

    #[test]
    fn a_refusal_gives_advice_in_both_formats() {
        let hint = Hint::misread_path("items[0].qty", ".items[0].qty".to_owned());
        for format in [V5, V6] {
            let reply = wire::OpReply::default().with_misread(Some(hint.clone()), format);
            assert!(reply.misread_advice().unwrap().contains("write it as in .items[0].qty"), "{reply:?}");
            assert_eq!(reply.hint.is_some(), format == V6);
            assert_eq!(reply.misread == "items[0].qty", format == V6);
        }
        assert_eq!(wire::OpReply::default().with_misread(None, V6).misread_advice(), None);
    }

    #[test]
    fn an_operation_keeps_its_hints_from_before_and_after_an_upgrade() {
        let mut operation = wire::Operation::default();
        assert_eq!(operation.explanation(), None);
        operation.add_hint(Hint::node_not_purged(4), V5);
        operation.add_hint(Hint::node_not_purged(7), V6);
        operation.add_hint(Hint { code: 999, arguments: Vec::new() }, V6);
        assert!(!operation.reason.contains('7'), "{operation:?}");
        let explanation = operation.explanation().unwrap();
        assert_eq!(explanation.matches("wipe its disk").count(), 2, "{explanation}");
        assert!(explanation.contains("node 4 ") && explanation.contains("node 7 "), "{explanation}");
    }
}
