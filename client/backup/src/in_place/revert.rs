//! Decides what becomes of one document, from its states before the interval, after it, and now, and from its later
//! changes.
//!
//! What already has its earlier state needs no write and is not listed, so a repeated restore resumes.

use borough_proto::data::document;
use borough_proto::wire::Document;
use bytes::Bytes;

use super::fields;
use super::later::Later;

/// Expiry times that differ by less than this count as equal. The log stores a time to live instead of a time, so a
/// write in a busy shard can expire a little later than it asked to.
const EXPIRY_TOLERANCE_MS: u64 = 1000;
/// The kept fields that are named for one document.
const NAMED_MAX: usize = 10;
const DELETED: &str = "it was deleted later";

/// Returns the document as it should be, and why some of the interval's changes have to stay, if any do.
pub fn revert(
    [before, after, live]: [Option<&Document>; 3],
    later: &Later,
    chosen: &[String],
    now_ms: u64,
) -> (Option<Document>, Option<String>) {
    let stay = |reason: Option<&str>| (live.cloned(), reason.map(str::to_owned));
    let is_alive = |document: &&Document| !has_expired(document.expires_ms, now_ms);
    if let (Some(before), Some(after), Some(live)) = (before, after, live) {
        return revert_fields([before, after, live], later, chosen, now_ms);
    }
    let before = before.filter(is_alive);
    if !chosen.is_empty() {
        let differs = |(before, after): (&Document, &Document)| {
            fields::digest(&before.body, chosen) != fields::digest(&after.body, chosen)
        };
        return stay(before.zip(after).is_some_and(differs).then_some(DELETED));
    }
    match (before, after, live) {
        (Some(before), Some(after), None) => {
            // The interval may have given it an expiry time that has come since.
            let revived = later
                .expired(after, now_ms)
                .map(|last| revert_fields([before, after, last], later, chosen, now_ms));
            revived
                .filter(|(wanted, _)| wanted.iter().any(|one| is_alive(&one)))
                .unwrap_or_else(|| stay(Some(DELETED)))
        }
        (Some(_), None, None) if later.was_written() => stay(Some(DELETED)),
        (Some(before), None, None) => (Some(before.clone()), None),
        (Some(before), _, Some(live)) => {
            stay((!is_equal(before, live)).then_some("it was created again later"))
        }
        (None, Some(after), Some(live)) if is_unchanged(after, live, later) => (None, None),
        (None, Some(_), Some(_)) => stay(Some("it was changed later, so it is not deleted")),
        (None, ..) => stay(None),
    }
}

fn revert_fields(
    versions: [&Document; 3],
    later: &Later,
    chosen: &[String],
    now_ms: u64,
) -> (Option<Document>, Option<String>) {
    let [before, after, live] = versions;
    let (body, mut kept) = fields::undo(versions.map(text), chosen, &|path| later.has_changed(path));
    let mut expires_ms = live.expires_ms;
    if chosen.is_empty() && !expire_together(before, after) && !expire_together(before, live) {
        let is_over = has_expired(before.expires_ms, now_ms);
        if is_over && is_unchanged(after, live, later) {
            return (None, None);
        } else if !is_over && expire_together(after, live) && !later.has_changed_expiry() {
            expires_ms = before.expires_ms;
        } else {
            kept.insert(0, "its expiry time".to_owned());
        }
    }
    let mut wanted = Document { expires_ms, ..live.clone() };
    if let Some(whole) = [live, before].into_iter().find(|version| version.body == body.as_bytes()) {
        (wanted.body, wanted.flags) = (whole.body.clone(), whole.flags);
    } else {
        let inspected = document::inspect(body.as_bytes());
        match inspected.and_then(|found| document::flags(&found, &live.id, live.sort.as_deref())) {
            Ok(flags) => (wanted.body, wanted.flags) = (Bytes::from(body.into_owned()), flags),
            Err(error) => return (Some(live.clone()), Some(format!("with its later changes, {error}"))),
        }
    }
    if kept.len() > NAMED_MAX {
        let more = kept.split_off(NAMED_MAX).len();
        kept.push(format!("and {more} more"));
    }
    (Some(wanted), (!kept.is_empty()).then(|| format!("{} changed again later", kept.join(", "))))
}

/// Every stored body is a JSON object, and so is UTF-8.
pub fn text(document: &Document) -> &str {
    std::str::from_utf8(&document.body).unwrap_or_default()
}

pub fn has_expired(expires_ms: Option<u64>, time_ms: u64) -> bool {
    expires_ms.is_some_and(|at| at <= time_ms)
}

pub fn expire_together(one: &Document, other: &Document) -> bool {
    let [first_ms, second_ms] = [one, other].map(|document| document.expires_ms.unwrap_or(u64::MAX));
    first_ms.abs_diff(second_ms) < EXPIRY_TOLERANCE_MS
}

fn is_equal(one: &Document, other: &Document) -> bool {
    expire_together(one, other) && fields::is_equal(text(one), text(other))
}

fn is_unchanged(after: &Document, live: &Document, later: &Later) -> bool {
    is_equal(after, live) && !later.has_changed("") && !later.has_changed_expiry()
}

/// Whether they have the same bytes and expiry time, or are both missing.
pub fn is_same(one: Option<&Document>, other: Option<&Document>) -> bool {
    let Some((one, other)) = one.zip(other) else { return one.is_none() && other.is_none() };
    (&one.body, one.flags) == (&other.body, other.flags) && expire_together(one, other)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 50_000;

    /// `-` is a missing document, and `12@70` has `a` = 1 and `b` = 2, and expires at second 70.
    fn parse(text: &str) -> Option<Document> {
        let (digits, expiry) = Some(text).filter(|text| *text != "-")?.split_at(2);
        let (a, b) = digits.split_at(1);
        Some(Document {
            id: "x".to_owned(),
            flags: document::DOCUMENT_ADD_ID,
            body: format!(r#"{{"a":{a},"b":{b}}}"#).into(),
            expires_ms: expiry.strip_prefix('@').map(|seconds| seconds.parse::<u64>().unwrap() * 1000),
            ..Default::default()
        })
    }

    #[test]
    fn later_creations_deletions_and_expiry_times_stay() {
        // The chosen field; the document before, after, live and as wanted, and its later states; and a word of the reason for keeping.
        for (chosen, states, reason) in [
            ("", "- 11 11 -", ""),
            ("", "- 11 12 12", "not deleted"),
            ("", "- 11 - -", ""),
            ("", "11 - - 11", ""),
            ("", "11 - 22 22", "created again"),
            ("", "11 21 - -", "deleted later"),
            ("", "11@70 21@70 22@90 12@90", ""),
            ("", "11@70 21@80 22@80 12@70", ""),
            ("", "11@70 21@80 21@90 11@90", "expiry time"),
            ("", "11 11@40 - 11", ""),
            ("", "11@40 - - -", ""),
            ("", "11@40 11 11 -", ""),
            ("", "11@40 11 12 12", "expiry time"),
            ("a", "11@40 22 22 12", ""),
            ("a", "- 11 11 11", ""),
            ("a", "11 - - -", ""),
            ("a", "11 21 - -", "deleted later"),
            ("a", "11 12 - -", ""),
            ("", "11 22 22 12 23 22", "b changed again"),
            ("", "11 21 21 11 21 22 21", ""),
            ("", "11 21 21 21 - 21", "a changed again"),
            ("", "11 11@70 11@70 11@70 11@80 11@70", "expiry time"),
            ("", "- 11 11 11 12 11", "not deleted"),
            ("", "11 - - - 11 -", "deleted later"),
            ("", "11 - - 11 -", ""),
            ("", "11 21@40 - 12 22@40", ""),
            ("", "11 21@40 - 12 22@40 -", ""),
            ("", "11 21@48 - - 22@48 -", "deleted later"),
            ("", "11 21@40 - - 21@42 -", "deleted later"),
            ("", "11 21@40 - - - 11 -", "deleted later"),
        ] {
            let chosen = Vec::from_iter(chosen.split_whitespace().map(str::to_owned));
            let states = Vec::from_iter(states.split(' '));
            let [before, after, live, expected] = [0, 1, 2, 3].map(|index| parse(states[index]));
            let (mut later, mut version) = (Later::default(), 0);
            // Every removal is at second 45.
            let mut add = |later: &mut Later, state: Option<Document>| {
                version += 1;
                let change = Later::of(Document { version, ..state.unwrap_or_default() }, 45_000);
                later.add([before.as_ref(), after.as_ref()], change);
            };
            states[4..].iter().for_each(|state| add(&mut later, parse(state)));
            // The second time, the restore is repeated.
            for live in [&live, &expected] {
                let (wanted, kept) =
                    revert([&before, &after, live].map(Option::as_ref), &later, &chosen, NOW_MS);
                let wanted = wanted.map(|wanted| Document { version: 0, ..wanted });
                if wanted != *live {
                    add(&mut later, wanted.clone());
                }
                assert_eq!(wanted, expected, "{states:?}");
                assert!(
                    kept.as_ref()
                        .map_or(reason.is_empty(), |kept| !reason.is_empty() && kept.contains(reason)),
                    "{states:?}: {kept:?}"
                );
            }
        }
    }

    #[test]
    fn a_result_that_is_too_large_is_not_written() {
        let with = |name: &str| {
            let body = format!(r#"{{"{name}":"{}"}}"#, "x".repeat(600_000)).into();
            Document { body, ..Default::default() }
        };
        let (after, live) = (Document { body: "{}".into(), ..Default::default() }, with("b"));
        let (wanted, kept) =
            revert([Some(&with("a")), Some(&after), Some(&live)], &Later::default(), &[], NOW_MS);
        assert!(wanted == Some(live) && kept.unwrap().contains("the limit is"));
    }
}
