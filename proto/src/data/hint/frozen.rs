//! The sentences that apply stores below data format 6, exactly as release 0.5 stores them.
//!
//! **Never reword these.** A replica would then differ from a replica of 0.5 that applies the same entry (I5), and the
//! replay of format 5's log would fail. To improve a message, change `explain_hint`.

use crate::data::field_path::{dotted, has_each, parsable, steps};
use crate::wire::Hint;
use crate::wire::hint::Code;

pub(super) fn words(hint: &Hint) -> String {
    match (hint.code(), hint.arguments.as_slice()) {
        (Code::MisreadPath, [path, meant]) => misread_path(path, meant),
        (Code::RestoreBegan, _) => "a restore began; start it again afterwards".to_owned(),
        (Code::NodeNotPurged, [node]) => {
            format!("node {node} was removed before it had finished, so wipe its disk")
        }
        (
            Code::Unspecified
            | Code::MisreadPath
            | Code::NodeNotPurged
            | Code::RevivalBegan
            | Code::UnreadableTime,
            _,
        ) => String::new(),
    }
}

fn misread_path(path: &str, meant: &str) -> String {
    let advice = if path.contains("[-") || path.ends_with(".-1") {
        "no position counts from the end, so store the last element in a field of its own".to_owned()
    } else if has_each(meant) {
        format!(
            "write {meant}, which is an array: a condition finds an element with {meant}:VALUE, an index needs \
             \"array\": true, and an order, an aggregate or an update needs a position, as in {}",
            meant.replace("[]", "[0]")
        )
    } else {
        format!("write it as in {}", parsable(meant))
    };
    let literal = dotted(&steps(path));
    format!("{path:?} is taken as plain member names; {advice}. If you do mean those names, write {literal}")
}
