//! A round of the journal copies each key about once, however often it has changed.

use super::*;

const WRITES: usize = 20;

/// Copies the journal up to the log index `through`. Returns how often each document was copied.
fn round(from: &(HashRange, Shard), to: &mut (HashRange, Shard), through: u64) -> Vec<usize> {
    let mut copies = BTreeMap::<Bytes, usize>::new();
    loop {
        let (page, caught_up) = copy_through(from, to, through);
        for record in page.records.into_iter().filter(|record| record.key[0] == keys::DOCUMENT) {
            *copies.entry(record.key).or_default() += 1;
        }
        if caught_up {
            return copies.into_values().collect();
        }
    }
}

#[test]
fn documents_that_exceed_a_page_are_copied_once_a_round() {
    // With change records, other large values lie between the entries of a document.
    for (documents, bytes, is_recorded) in [(1, 300_000, false), (3, 300_000, true), (100, 5000, false)] {
        let shard = if is_recorded { source(0, 1 << 20) } else { Shard::default() };
        let (mut sources, mut targets) = ([(HashRange::ALL, shard)], [(HashRange::ALL, target())]);
        let write_all = |shard: &mut Shard, version: usize| {
            let body = format!(r#"{{"n":{version},"pad":"{}"}}"#, "p".repeat(bytes));
            (0..documents).for_each(|id| drop(write_one(shard, &id.to_string(), &body)));
        };
        begin(&mut sources);
        write_one(&mut sources[0].1, "first", "{}");
        round(&sources[0], &mut targets[0], sources[0].1.index);

        (0..WRITES).for_each(|version| write_all(&mut sources[0].1, version));
        let through = sources[0].1.index;
        // These writes belong to the next round, which they must neither lengthen nor leave incomplete.
        write_all(&mut sources[0].1, WRITES);
        assert_eq!(round(&sources[0], &mut targets[0], through), vec![1; documents], "{bytes} bytes");

        write_all(&mut sources[0].1, WRITES + 1);
        switch(&mut sources, &mut targets);
        let kinds = [keys::DOCUMENT, keys::CHANGE, keys::SUBSCRIPTION];
        assert!(records(&targets, &kinds) == records(&sources, &kinds), "{bytes} bytes");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// A step writes or deletes a document, and may then copy a page of a round that has ended a few entries before.
    #[test]
    fn skipped_entries_lose_no_change(
        merge in any::<bool>(),
        steps in prop::collection::vec(
            (0..6_u32, prop::option::of(prop_oneof![0..20_usize, Just(140_000)]), prop::option::weighted(0.2, 0..5_u64)),
            1..40,
        ),
    ) {
        let (from, to) = if merge { (&[LOW, HIGH][..], &[HashRange::ALL][..]) } else { (&[HashRange::ALL][..], &[LOW, HIGH][..]) };
        let mut sources: Vec<_> = from.iter().map(|&hashes| (hashes, Shard::default())).collect();
        let mut targets: Vec<_> = to.iter().map(|&hashes| (hashes, target())).collect();
        begin(&mut sources);
        for (number, (id, bytes, page)) in steps.into_iter().enumerate() {
            let id = id.to_string();
            let body = bytes.map(|bytes| format!(r#"{{"n":{number},"pad":"{}"}}"#, "p".repeat(bytes)));
            owner(&mut sources, &id).op(1, body.map_or_else(|| delete(&id), |body| put(&id, &body)));
            let Some(behind) = page else { continue };
            for to in &mut targets {
                sources.iter().for_each(|from| drop(copy_through(from, to, from.1.index.saturating_sub(behind))));
            }
        }
        switch(&mut sources, &mut targets);
        prop_assert!(records(&targets, &[keys::DOCUMENT]) == records(&sources, &[keys::DOCUMENT]));
    }
}
