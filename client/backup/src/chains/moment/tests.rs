use borough_proto::cluster::key::hash_id;

use super::*;

/// A write at `position` in the shard of `id`. A transaction's is given with the position of its prepare.
fn write(id: &str, position: u64, stamp_ms: u64, transaction: Option<(u64, u64)>) -> CopyRecord {
    let shard = Some(HashRange { first: hash_id(id), last: hash_id(id) });
    let part =
        transaction.map(|(transaction, depends_on)| TransactionPart { transaction, shard, depends_on });
    let origin = Some(Box::new(ChangeOrigin { stamp_ms, position, part, ..Default::default() }));
    CopyRecord {
        id: id.to_owned(),
        version: part.map_or(position, |part| part.depends_on),
        origin,
        ..Default::default()
    }
}

/// The included records, as in `a1 b2`.
fn included(records: &[CopyRecord], time_ms: u64) -> Result<String> {
    let mut survey = Survey::new(time_ms);
    records.iter().for_each(|record| survey.add(record));
    let moment = survey.finish(&Cut { number: 2, time_ms: 100, ..Cut::default() })?;
    let name = |record: &CopyRecord| format!("{}{}", record.id, record.origin.as_ref().unwrap().position);
    Ok(records.iter().filter(|record| moment.includes(record)).map(name).collect::<Vec<_>>().join(" "))
}

#[test]
fn a_transaction_counts_whole_at_its_first_stamp() {
    let records = [write("b", 2, 11, None), write("b", 3, 12, Some((7, 1))), write("a", 1, 10, Some((7, 1)))];
    let found = [9, 10, 11].map(|time_ms| included(&records, time_ms).unwrap());
    assert_eq!(found, ["", "b3 a1", "b2 b3 a1"]);
}

#[test]
fn what_a_transaction_builds_on_counts_too_if_a_clock_is_behind() {
    let records = [
        write("c", 1, 20, None),
        write("c", 3, 23, Some((8, 2))),
        write("c", 4, 24, None),
        write("b", 1, 21, Some((8, 1))),
        write("b", 3, 25, None),
        write("b", 4, 26, Some((7, 2))),
        write("a", 1, 10, Some((7, 1))),
    ];
    assert_eq!(included(&records, 10).unwrap(), "c1 c3 b1 b4 a1");
    assert_eq!(included(&records, 9).unwrap(), "");
}

#[test]
fn a_removal_needs_the_transaction_that_wrote_its_document() {
    let records = [
        write("c", 1, 20, Some((8, 1))),
        write("b", 2, 21, Some((8, 1))),
        CopyRecord { removed: true, ..write("b", 4, 23, Some((7, 1))) },
        write("a", 1, 10, Some((7, 1))),
    ];
    assert_eq!(included(&records, 10).unwrap(), "c1 b2 b4 a1");
}

#[test]
fn missing_and_future_times_are_refused() {
    let old = CopyRecord { id: "a".to_owned(), ..Default::default() };
    for (record, cause) in [(old, "older release"), (write("a", 1, 101, None), "in the future")] {
        let refusal = included(&[record], 50).unwrap_err().to_string();
        assert!(refusal.contains(cause) && refusal.contains("--cut 1 or --cut 2"), "{refusal}");
    }
}
