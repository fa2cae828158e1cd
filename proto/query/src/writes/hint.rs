//! Words the explanations that apply stores as codes.

use borough_proto::wire::hint::Code;
use borough_proto::wire::{self, Hint};

use crate::language::path::mistakes::Meant;

/// The message for people, which any release may reword. `None` for a hint of a newer release.
pub(crate) fn explain_hint(hint: &Hint) -> Option<String> {
    match (hint.code(), hint.arguments.as_slice()) {
        (Code::MisreadPath, [path, meant]) => Some(Meant::Path(meant.clone()).explain(path)),
        (Code::RestoreBegan, _) => Some("a restore began; start it again afterwards".to_owned()),
        (Code::RevivalBegan, _) => Some("a revival has begun".to_owned()),
        (Code::NodeNotPurged, [node]) => {
            Some(format!("node {node} was removed before it had finished, so wipe its disk"))
        }
        (Code::UnreadableTime, [name, path]) => {
            Some(borough_proto::data::subscription::unreadable_time(name, path))
        }
        (Code::Unspecified | Code::UnreadableTime | Code::MisreadPath | Code::NodeNotPurged, _) => None,
    }
}

/// Explains the path that this refusal blames, if it blames one.
pub(crate) fn misread_advice(reply: &wire::OpReply) -> Option<String> {
    let words = reply.hint.as_deref().and_then(explain_hint);
    words.or_else(|| (!reply.misread.is_empty()).then(|| reply.misread.clone()))
}

/// Why it ended as it did, if there is anything to say.
pub fn explanation_of(operation: &wire::Operation) -> Option<String> {
    let reason = (!operation.reason.is_empty()).then(|| operation.reason.clone());
    let parts: Vec<String> =
        reason.into_iter().chain(operation.hints.iter().filter_map(explain_hint)).collect();
    (!parts.is_empty()).then(|| parts.join("; "))
}

#[cfg(test)]
mod tests {
    use borough_proto::cluster::format::{V5, V6};

    use super::*;

    #[test]
    fn a_refusal_gives_advice_in_both_formats() {
        let hint = Hint::misread_path("items[0].qty", ".items[0].qty".to_owned());
        for format in [V5, V6] {
            let reply = wire::OpReply::default().with_misread(Some(hint.clone()), format);
            assert!(misread_advice(&reply).unwrap().contains("write it as in .items[0].qty"), "{reply:?}");
            assert_eq!(reply.hint.is_some(), format == V6);
            assert_eq!(reply.misread == "items[0].qty", format == V6);
        }
        assert_eq!(misread_advice(&wire::OpReply::default().with_misread(None, V6)), None);
    }

    #[test]
    fn an_operation_keeps_its_hints_from_before_and_after_an_upgrade() {
        let mut operation = wire::Operation::default();
        assert_eq!(explanation_of(&operation), None);
        operation.add_hint(Hint::node_not_purged(4), V5);
        operation.add_hint(Hint::node_not_purged(7), V6);
        operation.add_hint(Hint { code: 999, arguments: Vec::new() }, V6);
        assert!(!operation.reason.contains('7'), "{operation:?}");
        let explanation = explanation_of(&operation).unwrap();
        assert_eq!(explanation.matches("wipe its disk").count(), 2, "{explanation}");
        assert!(explanation.contains("node 4 ") && explanation.contains("node 7 "), "{explanation}");
    }
}
