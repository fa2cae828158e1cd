//! Exit codes, what is skipped, and the command that repeats a run.

use serde_json::{Value, json};

use super::*;
use crate::checker::epoch::FENCE;
use crate::nemesis::schedule;
use crate::record::{Kind, NEMESIS};

fn plan() -> Plan {
    Plan::new(Workload::Set, vec![Nemesis::KillLeader, Nemesis::Membership], Duration::from_secs(5), 9)
}

fn report(verdict: Verdict) -> Report {
    Report::new(&plan(), verdict, &[], 1, Vec::new(), None)
}

#[test]
fn a_violation_goes_before_a_failure_of_the_harness_and_nothing_run_is_no_pass() {
    let passed = report(Verdict::Passed);
    let skipped = report(Verdict::Skipped("no rights".to_owned()));
    let broken = report(Verdict::Broken("no port".to_owned()));
    let violation = report(Verdict::Violation("lost".to_owned()));
    assert_eq!(Report::exit_code(&[passed.clone(), skipped.clone()]), 0);
    assert_eq!(Report::exit_code(&[passed.clone(), broken.clone()]), 2);
    assert_eq!(Report::exit_code(&[broken.clone(), violation.clone(), passed]), 1);
    assert_eq!(Report::exit_code(&[]), 2);
    let shown = table(&[skipped, broken, violation]);
    for word in ["skipped", "broken", "VIOLATION", "kill-leader,membership"] {
        assert!(shown.contains(word), "{word} in {shown}");
    }
}

#[test]
fn what_takes_more_nodes_is_skipped_when_it_is_given_fewer() {
    let five = Plan::new(Workload::Set, vec![Nemesis::PartitionRing], Duration::from_secs(5), 9);
    assert_eq!(five.nodes, 5);
    assert!(Plan { nodes: 4, ..five }.skipped().is_some());
    assert!(plan().skipped().is_none());
    for of_routers in [Nemesis::CutCallers, Nemesis::KillRouter] {
        let plan = Plan::new(Workload::Set, vec![of_routers], Duration::from_secs(5), 9);
        assert!(plan.skipped().is_none());
        assert!(Plan { through: crate::workload::Through::Direct, ..plan }.skipped().is_some());
    }
}

#[test]
fn embedded_routers_meet_every_fault_but_those_of_separate_ones() {
    let embedded = |nemesis| Plan {
        embedded_router: true,
        ..Plan::new(Workload::Set, vec![nemesis], Duration::from_secs(5), 9)
    };
    for nemesis in [Nemesis::KillRouter, Nemesis::RouterLinks] {
        assert!(embedded(nemesis).skipped().unwrap().contains("embedded router"), "{nemesis:?}");
    }
    let cut = embedded(Nemesis::CutCallers);
    assert!(cut.skipped().is_none() && cut.command().contains(" --embedded-router"));
    assert_eq!([cut.embedded_routers(), embedded(Nemesis::Membership).embedded_routers()], [3, 4]);
}

#[tokio::test]
async fn a_build_that_is_not_there_is_a_wrong_name_and_no_machine_that_lacks_something() {
    // Not there, and no program.
    for wrong in ["/nonexistent", "/etc/passwd"] {
        let report = Box::pin(run(&Plan { other_binary: Some(wrong.into()), ..plan() })).await;
        assert!(matches!(&report.verdict, Verdict::Broken(why) if why.contains(wrong)), "{report}");
        assert_eq!(Report::exit_code(&[report]), 2);
    }
}

#[tokio::test]
async fn an_upgrade_to_the_build_under_test_is_refused() {
    let upgrade = Plan::new(Workload::Set, vec![Nemesis::Upgrade], Duration::from_secs(5), 9);
    let same = crate::cluster::binary::path().unwrap().to_owned();
    let report = Box::pin(run(&Plan { other_binary: Some(same), ..upgrade })).await;
    assert!(matches!(&report.verdict, Verdict::Broken(why) if why.contains("under test")), "{report}");
}

#[test]
fn what_a_mix_went_without_is_told() {
    let left_out =
        vec!["partition-ring: needs at least 5 nodes".to_owned(), "disk-full: no library".to_owned()];
    let passed = Report { left_out, ..report(Verdict::Passed) };
    let told = passed.to_string();
    assert!(told.contains("passed, 2 kinds of fault skipped"), "{told}");
    assert!(told.contains("\n  skipped: partition-ring: needs at least 5 nodes"), "{told}");
    assert!(table(&[passed]).contains("passed, 2 kinds of fault skipped"));
    assert!(!table(&[report(Verdict::Passed)]).contains("skipped"));
    // As many as all that it is made of takes.
    assert_eq!(Plan::new(Workload::Set, vec![Nemesis::Mix], Duration::from_secs(5), 9).nodes, 5);
}

#[test]
fn the_command_repeats_the_run() {
    let plan = Plan { engine: Some(Engine::Fjall), shards: 3, lease_reads: true, ..plan() };
    let command = plan.command();
    for part in [
        "--workload set",
        "--nemesis kill-leader,membership",
        "--seconds 5",
        "--seed 9",
        "--shards 3",
        "--engine fjall",
        "--lease-reads",
    ] {
        assert!(command.contains(part), "{part} in {command}");
    }
    let small = plan.starting_small().command();
    assert!(small.contains(" --start-small ") && !small.contains("--shards"), "{small}");
}

/// A history that a set passes, then what `more` takes down.
fn judged_with(more: impl FnOnce(&Recorder)) -> (String, u8) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("history.jsonl");
    let recorder = Recorder::create(&path).unwrap();
    let process = recorder.process();
    let ok = |f: &str, input: Value, output: Value| {
        recorder.invoke(process, f, "k", input);
        recorder.end(process, Kind::Ok, f, "k", output, None);
    };
    ok("add", json!(1), json!(1));
    ok("read", Value::Null, json!([1]));
    more(&recorder);
    recorder.finish().unwrap();
    check_file(Some(Workload::Set), &path).unwrap()
}

#[test]
fn epochs_are_judged_beside_the_workload_and_moves_that_nobody_probed_show_nothing() {
    let fence = |recorder: &Recorder, named: u64, epoch: u64| {
        let process = recorder.process();
        recorder.invoke(process, FENCE, "shard-0", json!({"stream": 1, "named": named}));
        recorder.end(process, Kind::Ok, FENCE, "shard-0", json!({"node": 1, "epoch": epoch}), None);
    };
    let moved = |recorder: &Recorder| {
        recorder.end(NEMESIS, Kind::Info, "membership", "", json!({"phase": "end", "met": {"gave": 8}}), None)
    };
    assert_eq!(judged_with(|_| {}).1, 0);
    assert_eq!(judged_with(|recorder| fence(recorder, 3, 3)).1, 0);
    let (told, code) = judged_with(|recorder| fence(recorder, 3, 2));
    assert!(code == 1 && told.contains("set: valid") && told.contains("epoch: INVALID"), "{told}");
    assert_eq!(judged_with(moved).1, 2);
    // A violation goes before what shows nothing.
    let both = judged_with(|recorder| {
        moved(recorder);
        fence(recorder, 3, 2);
    });
    assert_eq!(both.1, 1, "{}", both.0);
}

#[test]
fn a_history_is_judged_as_what_it_is_and_as_nothing_else() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("history.jsonl");
    let check = |recorder: Recorder, asked| {
        let process = recorder.process();
        recorder.invoke(process, "add", "k", json!(1));
        recorder.end(process, Kind::Ok, "add", "k", json!(1), None);
        recorder.invoke(process, "read", "k", Value::Null);
        recorder.end(process, Kind::Ok, "read", "k", json!([1]), None);
        let records = recorder.finish().unwrap();
        assert!(records.iter().all(|record| !record.is_fault()));
        check_file(asked, &path).map(|(_, code)| code).map_err(|error| error.to_string())
    };
    let named = || Recorder::of_workload("set", &path).unwrap();
    assert_eq!(check(named(), None), Ok(0));
    assert_eq!(check(named(), Some(Workload::Set)), Ok(0));
    let other = check(named(), Some(Workload::Register)).unwrap_err();
    assert!(other.contains("--workload register") && other.contains("with set"), "{other}");
    let unnamed = || Recorder::create(&path).unwrap();
    assert_eq!(check(unnamed(), Some(Workload::Set)), Ok(0));
    assert!(check(unnamed(), None).unwrap_err().contains("--workload"));
}

#[test]
fn what_a_run_found_besides_its_calls_is_told_again() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("history.jsonl");
    let recorder = Recorder::of_workload("set", &path).unwrap();
    let process = recorder.process();
    recorder.invoke(process, "read", "k", Value::Null);
    recorder.end(process, Kind::Ok, "read", "k", json!([]), None);
    recorder.finish().unwrap();
    assert_eq!(check_file(None, &path).unwrap().1, 0);
    add_found(&path, Found::Broken, "only 1 call succeeded").unwrap();
    let (told, code) = check_file(None, &path).unwrap();
    assert!(code == 2 && told.contains("set: valid") && told.contains("only 1 call succeeded"), "{told}");
    add_found(&path, Found::Violation, "node-1 ended by itself").unwrap();
    let (told, code) = check_file(None, &path).unwrap();
    assert!(code == 1 && told.contains("set: valid") && told.contains("node-1 ended by itself"), "{told}");
    assert!(crate::record::read(&path).unwrap().iter().all(|record| !record.is_fault()));
}

#[test]
fn a_history_with_clocks_that_went_wrong_is_judged_as_its_run_was() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("history.jsonl");
    let read = json!({"maxStaleNs": 1_000_000_000});
    let lines = |with_fault: bool| {
        let ms = 1_000_000_u64;
        let mut records = vec![
            (ms, 0, "invoke", "write", json!(1)),
            (2 * ms, 0, "ok", "write", json!(1)),
            (3 * ms, 0, "invoke", "write", json!(2)),
            (4 * ms, 0, "ok", "write", json!(2)),
            // 1.2 seconds after it was overwritten.
            (1204 * ms, 1, "invoke", "read", read.clone()),
            (1205 * ms, 1, "ok", "read", json!(1)),
        ];
        if with_fault {
            records.insert(0, (0, NEMESIS, "info", "clock-drift", json!({"phase": "start"})));
        }
        let line = |(index, (time_ns, process, kind, f, value)): (usize, (u64, u64, &str, &str, Value))| {
            let key = if process == NEMESIS { "" } else { "k" };
            json!({"index": index, "time_ns": time_ns, "process": process, "kind": kind, "f": f, "key": key, "value": value})
                .to_string()
        };
        records.into_iter().enumerate().map(line).collect::<Vec<_>>().join("\n")
    };
    for (with_fault, expected) in [(false, 1), (true, 0)] {
        std::fs::write(&path, lines(with_fault)).unwrap();
        let (told, code) = check_file(Some(Workload::Stale), &path).unwrap();
        assert_eq!(code, expected, "{told}");
    }
}

#[test]
fn under_wrong_clocks_of_a_minority_documents_must_expire_on_time() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("history.jsonl");
    let written = json!({"value": 1, "ttlNs": 3_000_000_000_u64});
    for (read_at_ms, read, expected) in [(1000, Value::Null, 1), (5000, json!(1), 1), (3500, json!(1), 0)] {
        let records = [
            (0, NEMESIS, "info", "wrong-clock", json!({"phase": "start"})),
            (1, 0, "invoke", "write", written.clone()),
            (2, 0, "ok", "write", written.clone()),
            (read_at_ms, 1, "invoke", "read", Value::Null),
            (read_at_ms + 1, 1, "ok", "read", read),
            (6000, 1, "invoke", "read", Value::Null),
            (6001, 1, "ok", "read", Value::Null),
        ];
        let line = |(index, (ms, process, kind, f, value)): (usize, (u64, u64, &str, &str, Value))| {
            let key = if process == NEMESIS { "" } else { "k" };
            json!({"index": index, "time_ns": ms * 1_000_000, "process": process, "kind": kind, "f": f, "key": key, "value": value})
                .to_string()
        };
        std::fs::write(&path, records.into_iter().enumerate().map(line).collect::<Vec<_>>().join("\n"))
            .unwrap();
        let (told, code) = check_file(Some(Workload::Ttl), &path).unwrap();
        assert_eq!(code, expected, "{told}");
    }
}

#[test]
fn when_documents_go_is_judged_give_or_take_what_the_machines_clock_strayed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("history.jsonl");
    let written = json!({"value": 1, "ttlNs": 2_000_000_000_u64});
    let check = |strayed: Duration, reads: &[Value]| {
        let recorder = Recorder::of_workload("ttl", &path).unwrap();
        let process = recorder.process();
        recorder.invoke(process, "write", "k", written.clone());
        recorder.end(process, Kind::Ok, "write", "k", written.clone(), None);
        for read in reads {
            recorder.invoke(process, "read", "k", Value::Null);
            recorder.end(process, Kind::Ok, "read", "k", read.clone(), None);
        }
        recorder.strayed(strayed);
        assert!(recorder.finish().unwrap().iter().all(|record| !record.is_fault()));
        check_file(None, &path).unwrap()
    };
    // Gone at once, two seconds too early.
    let early = [json!(1), Value::Null];
    for too_little in [Duration::ZERO, Duration::from_secs(1)] {
        let (told, code) = check(too_little, &early);
        assert!(code == 1 && told.contains("expired too early"), "{too_little:?}: {told}");
    }
    let (told, code) = check(Duration::from_secs(3), &early);
    assert!(code == 2 && told.contains("drifted by 3.0s") && told.contains("expired too early"), "{told}");
    let (told, code) = check(Duration::from_secs(3), &[json!(1), Value::Null, json!(1)]);
    assert!(code == 1 && !told.contains("expired too early"), "{told}");
}

#[test]
fn of_several_nemeses_each_must_take_effect() {
    let kills = |nemesis| usize::from(nemesis == Nemesis::KillLeader);
    let judged =
        |nemeses: &[Nemesis], all| quota::took_effect(nemeses, all, kills).map_err(|no| no.to_string());
    assert_eq!(judged(&[Nemesis::KillLeader, Nemesis::None], 1), Ok(()));
    let missing = judged(&[Nemesis::KillLeader, Nemesis::SlowFsync], 1);
    assert_eq!(missing, Err("no fault of slow-fsync took effect".to_owned()));
    assert_eq!(judged(&[Nemesis::Mix], 0), Err("no fault took effect".to_owned()));
    assert_eq!(judged(&[Nemesis::Mix], 1), Ok(()));
    assert_eq!(judged(&[Nemesis::None], 0), Ok(()));
}

#[tokio::test]
async fn a_run_that_is_too_short_for_its_faults_is_refused() {
    // One of these seeds has its first fault behind the end.
    let mut refused = 0;
    for seed in 0..20 {
        let short = Plan::new(Workload::Set, vec![Nemesis::KillLeader], Duration::from_secs(2), seed);
        refused += usize::from(short.named().is_err_and(|error| error.to_string().contains("too short")));
        let long = Plan { length: Duration::from_secs(5), ..short };
        assert!(long.named().is_ok());
    }
    assert!((1..20).contains(&refused), "{refused}");
}

#[test]
fn each_of_several_nemeses_is_looked_at_as_the_run_draws_it() {
    let nemeses = vec![Nemesis::KillLeader, Nemesis::Pause];
    for seed in 0..40 {
        let plan = Plan::new(Workload::Set, nemeses.clone(), Duration::from_secs(2), seed);
        let events = schedule(&plan.nemeses, seed, plan.length, plan.means());
        let first = |lane| events.iter().find(|event| event.lane == lane).map(|event| event.at);
        let too_late = (0..2).any(|lane| first(lane).is_none_or(|at| at > plan.length));
        assert_eq!(plan.long_enough().is_err(), too_late, "seed {seed}");
    }
}

#[test]
fn a_part_of_the_matrix_that_is_none_is_told() {
    let only = ["set/", "registr/none", "/none"].map(str::to_owned);
    assert_eq!(unmatched(&only), ["registr/none"]);
    assert!(unmatched(&[]).is_empty());
}
