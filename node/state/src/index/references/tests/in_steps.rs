//! Deleting one document in steps, and the documents that refusals name.

use borough_proto::cluster::format::V7;
use borough_proto::limits::CASCADE_DEPTH_MAX;

use super::*;
use crate::index::Survey;

/// Collection 1 refers to itself by the fields `cascade`, `restrict` and `unset`. Its sort keys count from 0.
fn graph(documents: impl IntoIterator<Item = Value>) -> Shard {
    let mut shard = Shard::default();
    let fields =
        [("restrict", OnDelete::Restrict), ("cascade", OnDelete::Cascade), ("unset", OnDelete::Unset)];
    for (id, (path, action)) in (REFERENCE..).zip(fields) {
        let mut info = wire::IndexInfo { id, ..index(&checking(1, action)).info };
        info.fields[0].path = path.into();
        task(&mut shard, Task::Define(info));
        let indexes = Indexes::load(&shard.view).unwrap();
        let (step, _) = next_backfill(&shard.view, indexes.reference(1, id).unwrap(), usize::MAX).unwrap();
        task(&mut shard, Task::Backfill(step));
        task(&mut shard, Task::Round(wire::IndexRound { index: id, round: 2, ready: true }));
    }
    shard.apply(wire::Command { format: V7, ..command(0, vec![unit(vec![remove(1, "0")])]) });
    let ops = Vec::from_iter(documents.into_iter().enumerate().map(|(at, body)| stored(at, &body)));
    for part in ops.chunks(3000) {
        assert!(run(&mut shard, part.to_vec()));
    }
    shard
}

fn stored(at: usize, body: &Value) -> wire::Op {
    wire::Op { sort: Some(at.to_string()), ..put("p", &body.to_string()) }
}

fn survey(shard: &Shard) -> Vec<wire::Obstacle> {
    let indexes = Arc::new(Indexes::load(&shard.view).unwrap());
    let mut survey = Survey::new(indexes, &remove(1, "0"), 0, shard.header().format >= V8);
    while survey.next_page(&shard.view).unwrap() {}
    survey.obstacles
}

fn step(shard: &mut Shard, obstacles: Vec<wire::Obstacle>) -> wire::OpReply {
    let options =
        wire::OpOptions { in_steps: Some(wire::InSteps { check: false, obstacles }), ..Default::default() };
    shard.op(0, wire::Op { options: Some(Box::new(options)), ..remove(1, "0") })
}

/// Deletes document 0, and returns the last reply. No step may leave an orphan, or miscount.
fn finish(shard: &mut Shard) -> wire::OpReply {
    let (mut obstacles, mut left) = (survey(shard), audited(shard).len());
    for _ in 0..30 {
        let reply = step(shard, std::mem::take(&mut obstacles));
        left -= reply.deleted as usize;
        assert_eq!(audited(shard).len(), left);
        if !reply.more {
            return reply;
        }
    }
    panic!("{left} documents are left");
}

fn bodies(shard: &Shard) -> Vec<(Option<String>, bytes::Bytes)> {
    let records = dump(&shard.view).into_iter().filter(|(key, _)| parse_key(key).is_some());
    records
        .map(|(key, record)| decode_document(&key, &record).unwrap())
        .map(|one| (one.sort, one.body))
        .collect()
}

fn blame(reply: &wire::OpReply) -> (Why, &str) {
    (reply.reference_refusal(), reply.culprit.as_ref().map_or("", |key| key.sort()))
}

fn agrees_with_a_plain_deletion(links: &[[Option<usize>; 4]], bytes: usize, format: u32) {
    let pad = "x".repeat(bytes);
    let document = |[a, b, restrict, unset]: &[Option<usize>; 4]| json!({"cascade": [a, b], "restrict": restrict, "unset": unset, "pad": pad});
    let [mut plain, mut stepwise] = [(); 2].map(|()| graph(links.iter().map(document)));
    raise(&mut plain, format);
    raise(&mut stepwise, format);
    let expected = plain.op(0, remove(1, "0")).reference_refusal();
    assert_eq!(survey(&stepwise).is_empty(), expected == Why::Unspecified);
    assert_eq!(finish(&mut stepwise).reference_refusal(), expected);
    assert!(bodies(&stepwise) == bodies(&plain), "the documents differ");
}

fn links() -> impl Strategy<Value = Vec<[Option<usize>; 4]>> {
    prop::collection::vec([0.9, 0.5, 0.3, 0.5].map(|share| prop::option::weighted(share, 0..8_usize)), 8)
}

proptest! {
    #[test]
    fn one_step_agrees_with_a_plain_deletion(links in links()) {
        agrees_with_a_plain_deletion(&links, 0, V7);
        agrees_with_a_plain_deletion(&links, 0, V8);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]
    #[test]
    fn the_cuts_of_large_documents_save_none_of_them(links in links(), format in V7..=V8) {
        agrees_with_a_plain_deletion(&links, 900_000, format);
    }
}

#[test]
fn shapes_that_exceed_a_step_are_deleted_whole() {
    const COUNT: usize = 2100;
    let shapes: [fn(usize, usize) -> Value; _] = [
        |_, _| json!({"cascade": 0}),
        |before, _| json!({"cascade": before}),
        |before, after| json!({"cascade": [before, after]}),
        |before, after| json!({"cascade": 0, "restrict": before, "unset": after}),
        |before, after| json!({"cascade": before, "restrict": after}),
    ];
    // From format 8, documents that name both neighbours keep each other.
    for (shape, format) in shapes.into_iter().zip([V8, V8, V7, V8, V8]) {
        let ring = (0..COUNT).map(|at| shape((at + COUNT - 1) % COUNT, (at + 1) % COUNT));
        let mut shard = graph(ring.chain([json!({"unset": 7})]));
        raise(&mut shard, format);
        assert!(finish(&mut shard).succeeded(), "{}", shape(1, 3));
        assert_eq!(bodies(&shard), [(Some(COUNT.to_string()), "{}".into())], "{}", shape(1, 3));
    }
}

#[test]
fn too_long_a_chain_names_the_document_to_delete_first() {
    let last = (CASCADE_DEPTH_MAX + 1).to_string();
    let mut shard = graph((0..=CASCADE_DEPTH_MAX + 1).map(|at| json!({"cascade": at.checked_sub(1)})));
    for obstacles in [survey(&shard), Vec::new()] {
        assert_eq!(blame(&step(&mut shard, obstacles)), (Why::CascadeTooDeep, last.as_str()));
    }
    assert!(run(&mut shard, vec![remove(1, &last)]));
    let obstacles = survey(&shard);
    assert_eq!(step(&mut shard, obstacles).deleted, 1000);
}

#[test]
fn a_restrict_stops_the_first_step_or_the_one_that_meets_it() {
    let mut shard = graph((0..2500).map(|_| json!({"cascade": 0})).chain([json!({"restrict": 999})]));
    let obstacles = survey(&shard);
    assert_eq!(blame(&step(&mut shard, obstacles.clone())), (Why::StillReferenced, "2500"));
    assert!(run(&mut shard, vec![stored(2500, &json!({}))]));
    assert_eq!(step(&mut shard, obstacles).deleted, 1000, "an outdated finding refuses nothing");
    assert!(run(&mut shard, vec![stored(2500, &json!({"restrict": 999}))]));
    assert_eq!(step(&mut shard, Vec::new()).deleted, 1000);
    assert_eq!(blame(&step(&mut shard, Vec::new())), (Why::StillReferenced, "2500"));
    assert_eq!(audited(&shard).len(), 501);
}

#[test]
fn a_shared_document_stops_the_first_step_or_the_one_that_meets_it() {
    let own = (0..1500).map(|_| json!({"cascade": 0}));
    let mut shard =
        graph(own.chain([json!({}), json!({"cascade": [998, 999]}), json!({"cascade": [999, 1500]})]));
    raise(&mut shard, V8);
    let obstacles = survey(&shard);
    assert_eq!(blame(&step(&mut shard, obstacles)), (Why::StillReferenced, "1502"));
    assert_eq!(step(&mut shard, Vec::new()).deleted, 1000);
    assert_eq!(blame(&step(&mut shard, Vec::new())), (Why::StillReferenced, "1502"));
    assert!(run(&mut shard, vec![stored(1502, &json!({"cascade": [1500]}))]));
    assert!(finish(&mut shard).succeeded());
    assert_eq!(Vec::from_iter(audited(&shard).into_keys()), ["1500", "1502"]);
}

#[test]
fn a_step_waits_for_a_transaction_that_moves_a_document_away() {
    let mut shard = graph([json!({}), json!({"cascade": 0}), json!({"cascade": 1, "unset": 0})]);
    assert!(prepare(&mut shard, vec![stored(1, &json!({}))]));
    let entry = shard.index;
    assert_eq!(step(&mut shard, Vec::new()).status(), OpStatus::Blocked);
    commit(&mut shard, entry);
    let reply = step(&mut shard, Vec::new());
    assert_eq!((reply.deleted, reply.unset, reply.more), (1, 1, false));
}

#[test]
fn a_refusal_names_its_document_and_no_stored_response_does() {
    let mut shard = graph([json!({}), json!({}), json!({"restrict": 0}), json!({"unset": 1})]);
    assert_eq!(blame(&shard.op(0, remove(1, "0"))), (Why::StillReferenced, "2"));
    let rules = wire::Rules::from(BTreeMap::from([("set".to_owned(), "unset = 1".to_owned())]));
    let delete = wire::Command { rules: [(1, rules)].into(), ..command(0, vec![unit(vec![remove(1, "1")])]) };
    assert_eq!(blame(&shard.apply(delete).units[0].ops[0]), (Why::Unspecified, "3"));

    let session = Some(wire::Session { id: 1, sequence: 1, acknowledged: 0 });
    let orphan = keyed(vec![stored(4, &json!({"cascade": [0, "secret"]}))]);
    let reply = shard.apply(wire::Command { session, ..command(0, vec![orphan]) });
    assert_eq!(blame(&reply.units[0].ops[0]), (Why::MissingTarget, "secret"));
    assert!(dump(&shard.view).iter().all(|(_, value)| !String::from_utf8_lossy(value).contains("secret")));
}
