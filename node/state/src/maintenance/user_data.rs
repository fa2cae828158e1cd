//! Tells records that may hold users' data from those that only keep a replica's books.
//!
//! Nearly every log entry overwrites some of the latter. A purge need not rewrite a replica for them.

use crate::dedup::{periods, sessions};
use crate::keys;

/// Whether a key or its value may hold an id, a sort key or a part of a document. Unknown kinds of keys may.
pub fn holds_user_data(key: &[u8], value: &[u8]) -> bool {
    match key {
        // Raft's applied position.
        [b'r', b'/', ..] => false,
        [keys::SESSION | keys::COUNT | keys::COLLECTION_SIZE | keys::HOLD | keys::IDEMPOTENCY_CALLER, ..] => {
            false
        }
        [keys::IDEMPOTENCY_AGE, ..] => !periods::is_period(key),
        [keys::SESSION_PAGE, ..] => sessions::page_holds_user_data(value),
        [keys::SESSION_REPLY, ..] => sessions::reply_holds_user_data(value),
        _ => key != keys::HEADER,
    }
}

#[cfg(test)]
mod tests {
    use borough_proto::wire;
    use prost::Message as _;

    use super::*;

    #[test]
    fn an_outcome_is_users_data_only_with_a_document() {
        let holds = |document: &'static str| {
            let op = wire::OpReply { version: 7, document: document.into(), ..Default::default() };
            let unit = wire::UnitReply { ops: vec![op], ..Default::default() };
            let reply = wire::CommandReply { units: vec![unit], ..Default::default() };
            holds_user_data(&keys::session_reply(1, 1), &reply.encode_to_vec())
        };
        assert_eq!(["", "{}"].map(holds), [false, true]);
        assert!(holds_user_data(&keys::session_page(1, 0), b"\xff"), "when in doubt");
        assert!(holds_user_data(&keys::document_key(1, "id", None), b""));
        assert!(!holds_user_data(&keys::HEADER, b"any") && !holds_user_data(&keys::session(1), b"any"));
    }
}
