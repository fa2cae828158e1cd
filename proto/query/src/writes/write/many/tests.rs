use borough_proto::cluster::format;
use borough_proto::wire::op_reply::ReferenceRefusal;
use serde_json::{Value, json};

use super::*;

fn map(format: u32) -> ClusterMap {
    let posts = CollectionInfo { id: 1, name: "posts".to_owned(), sort_key: true, ..Default::default() };
    let shards = vec![wire::ShardInfo { last: u64::MAX, ..Default::default() }];
    ClusterMap::try_from(wire::ClusterMap { format, collections: vec![posts], shards, ..Default::default() })
        .unwrap()
}

fn start(map: &ClusterMap, partition: Option<&str>, body: &Value) -> Result<(WriteMany, Step), Problem> {
    let (info, request) = (Arc::clone(map.collection("posts").unwrap()), body.to_string());
    WriteMany::new(map, info, partition, serde_json::from_str(&request).unwrap(), || [7; 16])
}

fn items(id: &str, count: u64) -> Vec<Match> {
    (1..=count).map(|version| Match { id: id.to_owned(), sort: Some(version.to_string()), version }).collect()
}

fn reply(status: OpStatus) -> wire::OpReply {
    wire::OpReply { status: status.into(), ..Default::default() }
}

#[test]
fn a_mistake_names_its_member() {
    for (body, field) in [
        (json!({}), "filter"),
        (json!({"filter": " "}), "filter"),
        (json!({"filter": "n = "}), "filter"),
        (json!({"scan": true, "ttl": "1s"}), "ttl"),
        (json!({"scan": true, "update": {}, "ttl": "soon"}), "ttl"),
        (json!({"scan": true, "update": {"if": "n = 1"}}), "update.if"),
        (json!({"scan": true, "update": {"orCreate": {}}}), "update.orCreate"),
        (json!({"scan": true, "update": {"add": {"n": "1"}}}), "update.add.n"),
        (json!({"scan": true, "step": "AAAAAAAAAAAAAAAA"}), "step"),
    ] {
        let problem = start(&map(format::CURRENT), None, &body).unwrap_err();
        assert_eq!((problem.status, problem.field.as_deref()), (400, Some(field)), "{body}");
    }
}

#[test]
fn a_step_continues_only_its_own_request_and_partition() {
    let map = map(format::CURRENT);
    let (write, first) = start(&map, Some("a"), &json!({"filter": "n = 1"})).unwrap();
    let resume = |id: &str, filter: &str| {
        let mut step = first.clone();
        write.add_matches(&map, &mut step, items(id, 300));
        let resumed = start(&map, Some("a"), &json!({"filter": filter, "step": write.token(&step)}));
        resumed.map(|(_, resumed)| resumed == step).map_err(|problem| problem.problem_type())
    };
    assert_eq!(resume("a", "n = 1"), Ok(true));
    assert_eq!(resume("a", "n = 2"), Err(Some(ProblemType::BadPageToken)));
    assert_eq!(resume("b", "n = 1"), Err(Some(ProblemType::BadPageToken)));
}

#[test]
fn each_match_is_in_one_unit_and_each_unit_has_its_own_key() {
    for (format, units) in [(format::V7, 50), (format::CURRENT, 13)] {
        let map = map(format);
        let (write, mut last) = start(&map, None, &json!({"scan": true, "update": {}})).unwrap();
        let mut steps = write.add_matches(&map, &mut last, [items("a", 2500), items("a", 9)].concat());
        steps.push(last);
        assert_eq!(
            steps.iter().map(|step| step.cursor().is_some()).collect::<Vec<_>>(),
            [false, false, true]
        );
        let batches = steps.iter().flat_map(|step| &step.batches);
        let sent: Vec<_> = batches.map(|batch| write.unit(&map, batch, 0)).collect();
        assert_eq!(sent.iter().map(|unit| unit.ops.len()).sum::<usize>(), 2500);
        assert!(sent.iter().all(|unit| unit.filter.is_some() == map.has(Feature::WritesByFilter)));
        let keys: std::collections::BTreeSet<_> =
            sent.into_iter().map(|unit| unit.idempotency.unwrap().key).collect();
        assert_eq!(keys.len(), units);
    }
}

#[test]
fn a_batch_gets_a_new_key_only_after_a_recorded_reply() {
    let map = map(format::CURRENT);
    let (write, mut step) = start(&map, Some("a"), &json!({})).unwrap();
    write.add_matches(&map, &mut step, items("a", 2));
    let batch = step.batches.remove(0);
    let conclude = |batch: &Batch, replies: &[wire::OpReply]| write.conclude(&map, batch.clone(), replies);
    for replies in [vec![reply(OpStatus::Blocked); 2], Vec::new()] {
        assert!(matches!(conclude(&batch, &replies), Verdict::Refused(_, kept) if kept == batch));
    }
    let partly = [reply(OpStatus::Deleted), wire::OpReply { more: true, ..reply(OpStatus::Skipped) }];
    let Verdict::Changed(1, rest) = conclude(&batch, &partly) else { panic!("one is deleted") };
    assert!(rest[0].matches == batch.matches[1..] && rest[0].seed() != batch.seed());

    let across_shards = [partly[1].clone(), partly[0].clone()];
    let Verdict::Changed(1, rest) = conclude(&batch, &across_shards) else { panic!("one is deleted") };
    assert!(rest.len() == 1 && rest[0].matches == batch.matches[..1], "{rest:?}");

    let refused = [reply(OpStatus::Aborted), reply(OpStatus::TooLarge)];
    let Verdict::Changed(0, singles) = conclude(&batch, &refused) else { panic!("it is divided") };
    let Verdict::Changed(0, alone) = conclude(&singles[1], &refused[1..]) else { panic!("it is retried") };
    let Verdict::Refused(problem, _) = conclude(&alone[0], &refused[1..]) else { panic!("it is refused") };
    assert_eq!(problem.stopped_at, Some(StoppedAt { id: "a".to_owned(), sort: Some("2".to_owned()) }));

    let reference_refusal = ReferenceRefusal::StillReferenced.into();
    let referenced = [wire::OpReply { reference_refusal, ..reply(OpStatus::BadValue) }];
    let Verdict::Blocked(blocked) = conclude(&singles[0], &referenced) else { panic!("it is put off") };
    step.block(blocked);
    write.retry_blocked(&map, &mut step);
    assert!(matches!(conclude(&step.batches[0], &referenced), Verdict::Refused(..)), "nothing has changed");
}

#[test]
fn a_patch_changes_the_paths_that_it_names_or_replaces() {
    let filter = "a = 1 AND b.c = 1 AND b.d = 1 AND e.f = 1 AND .g[].h:1 AND i = 1";
    let mut changed = merged_paths(br#"{"a":{"x":1},"b":{"c":2},"e":null,"g":[]}"#, filter);
    changed.sort();
    assert_eq!(changed, [".g[].h", "a", "b.c", "e.f"]);
}
