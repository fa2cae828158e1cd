//! Stores explanations in replicated data.
//!
//! Replicas of different releases must store the same bytes (I5), so apply stores a [`Hint`]: a code and its arguments.
//! Whoever shows it chooses the words. Below data format 6 apply stores the words themselves, from [`frozen`].

mod frozen;

use crate::cluster::format::Feature;
use crate::wire::hint::Code;
use crate::wire::{self, Hint};

impl Hint {
    fn new(code: Code, arguments: Vec<String>) -> Self {
        Self { code: code.into(), arguments }
    }

    /// The plain `path` was probably meant as `meant`, which starts with a dot.
    pub fn misread_path(path: &str, meant: String) -> Self {
        Self::new(Code::MisreadPath, vec![path.to_owned(), meant])
    }

    pub fn restore_began() -> Self {
        Self::new(Code::RestoreBegan, Vec::new())
    }

    pub fn revival_began() -> Self {
        Self::new(Code::RevivalBegan, Vec::new())
    }

    pub fn node_not_purged(node: u64) -> Self {
        Self::new(Code::NodeNotPurged, vec![node.to_string()])
    }

    /// The field at `path`, from which `subscription` takes the times of its jobs, holds something else.
    pub fn unreadable_time(subscription: &str, path: &str) -> Self {
        Self::new(Code::UnreadableTime, vec![subscription.to_owned(), path.to_owned()])
    }
}

impl wire::OpReply {
    /// This refusal with the hint about a misread path, as a shard with data format `format` stores it.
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
}

impl wire::Operation {
    /// Records `hint`, as a catalog with data format `format` stores it.
    pub fn add_hint(&mut self, hint: Hint, format: u32) {
        if Feature::CodedHints.is_in(format) {
            return self.hints.push(hint);
        }
        if !self.reason.is_empty() {
            self.reason.push_str("; ");
        }
        self.reason.push_str(&frozen::words(&hint));
    }
}
