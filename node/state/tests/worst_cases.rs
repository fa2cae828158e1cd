//! The largest products of the limits, in a process of its own, so that its peak memory is theirs.
//!
//! With `--nocapture` it prints how long each takes.
#![cfg(feature = "testing")]

use std::error::Error;
use std::time::Instant;

use borough_proto::data::work::BUDGET_DEFAULT;
use borough_proto::wire;
use borough_query::Projection;
use borough_state::tests::{Shard, budgeted, define, planned, put, unit};
use serde_json::{Map, Value, json};

/// For one operation without a budget. It includes this test's documents, and what the allocator keeps.
const PEAK_BYTES_MAX: u64 = 96 << 20;

fn peak_bytes() -> Result<u64, Box<dyn Error>> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).ok_or("no VmHWM")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<u64>()? * 1024)
}

fn joined(count: usize, separator: &str, part: impl Fn(usize) -> String) -> String {
    Vec::from_iter((0..count).map(part)).join(separator)
}

fn all_of(comparison: impl Fn(usize) -> String) -> String {
    joined(64, " AND ", comparison)
}

fn check(comparison: impl Fn(usize) -> String) -> Value {
    json!({"check": true, "if": all_of(comparison)})
}

fn ones(count: usize, path: impl Fn(usize) -> String) -> Map<String, Value> {
    (0..count).map(|number| (path(number), json!(1))).collect()
}

fn nested(depth: usize, value: &str) -> String {
    format!("{}{value}{}", r#"{"a":"#.repeat(depth), "}".repeat(depth))
}

struct Case<'a> {
    name: &'a str,
    body: &'a str,
    op: Value,
    /// Of 16 rules, and of 16 indexes.
    condition: Option<String>,
    /// Whether the default budget allows the operation once. It allows none of them 100 times.
    fits: bool,
}

impl Case<'_> {
    fn run(&self, times: usize, budget: Option<u64>) -> bool {
        let (mut shard, rules) =
            (Shard::default(), Vec::from_iter((0..16).filter_map(|_| self.condition.clone())));
        shard.op(0, put("a", self.body));
        for (id, condition) in (2..).zip(&rules) {
            shard.apply(define(id, &["n".to_owned()], condition));
        }
        let command = budgeted(budget, &rules, vec![unit(vec![planned("a", self.op.clone()); times])]);
        let start = Instant::now();
        let replies = Vec::from_iter(shard.apply(command).units.into_iter().flat_map(|unit| unit.ops));
        let is_over = replies.iter().any(|reply| reply.over_budget);
        println!(
            "{}, {times} times, budget {budget:?}: {:.0?}, refused: {is_over}",
            self.name,
            start.elapsed()
        );
        assert!(is_over || replies.iter().all(wire::OpReply::succeeded), "{}", self.name);
        !is_over
    }
}

#[test]
fn the_worst_cases_have_bounded_work_and_memory() -> Result<(), Box<dyn Error>> {
    let numbers = format!("[{}1]", "1,".repeat(499_999));
    let [flat, deep] = [1, 55].map(|depth| nested(depth, &numbers));
    let arrays = nested(1, &format!("[[[[[[{numbers}]]]]]]"));
    let wide = format!("{{{}}}", joined(90_000, ",", |number| format!(r#""k{number:05}":1"#)));
    let [text, accents] = ["aa", "é"].map(|pair| json!({"t": pair.repeat(500_000)}).to_string());
    let objects = nested(1, &format!("[{}]", nested(95, &json!("x".repeat(1_000_000)).to_string())));
    let (down, thousand) = (".a".repeat(55), Vec::from_iter(2..1002));
    let spelling =
        |bits: usize| joined(6, "", |bit| if (bits >> bit) & 1 == 0 { "[]" } else { "[0]" }.to_owned());
    let (pattern, list) =
        (|n: usize| format!(r#"t NOT LIKE "%a_{n}%""#), joined(450, ",", |_| "1".to_owned()));
    let case = |name, body, op, fits| Case { name, body, op, condition: None, fits };
    let cases = [
        case(
            "64 paths to one array",
            arrays.as_str(),
            check(|n| format!("NOT .a{}[]:2", spelling(n))),
            false,
        ),
        case("64 elements", &flat, check(|n| format!("NOT a:{}", n + 2)), true),
        case("64 deep paths", &deep, check(|n| format!("{down}[{n}] = 1")), true),
        case("64 last positions", &flat, check(|n| format!(".a[{}] = 1", 499_999 - n)), false),
        case("64 paths into each element", &flat, check(|n| format!("NOT .a[].k{n}:1")), false),
        case("64 members of a wide object", &wide, check(|n| format!(".k{n:05}[0] = null")), true),
        case("64 patterns", &text, check(pattern), false),
        case("64 folded patterns", &accents, check(|n| format!(r#"t NOT ILIKE "%É{n}%""#)), false),
        case("64 lists", "{}", check(|_| format!("n NOT IN ({list})")), true),
        case(
            "64 deep sets",
            &deep,
            json!({"update": {"set": ones(64, |n| format!("{down}[{}]", 9000 + n))}}),
            true,
        ),
        case(
            "16 adds in two runs",
            &wide,
            json!({"add": ones(16, |n| format!("{}k{n:05}", &"."[n % 2..]))}),
            true,
        ),
        case("a set of numbers", &flat, json!({"update": {"remove": {"a": thousand}}}), true),
        case("a set of deep objects", &objects, json!({"update": {"remove": {"a": [{}]}}}), true),
        Case {
            condition: Some(all_of(|n| format!("k{n:05} = 1"))),
            ..case("all rules and indexes on a wide object", &wide, json!({"patch": {"n": 1}}), false)
        },
    ];
    let baseline = peak_bytes()?;
    for case in &cases {
        assert_eq!(case.run(1, Some(BUDGET_DEFAULT)), case.fits, "{}", case.name);
        // As below data format 5. It would only take long for what an administrator has defined.
        assert!(case.condition.is_some() || case.run(1, None));
        let fields = [format!("{down}[]"), ".a[][][][][][][].b".to_owned()];
        let mut document = wire::Document { body: case.body.to_owned().into(), ..Default::default() };
        Projection::new(&fields)?.apply(&mut document);
        let grown = peak_bytes()? - baseline;
        assert!(grown < PEAK_BYTES_MAX, "{}: {grown} bytes", case.name);
    }
    println!("peak memory grew by {} MiB", (peak_bytes()? - baseline) >> 20);
    for case in &cases {
        assert!(!case.run(100, Some(BUDGET_DEFAULT)), "{}", case.name);
    }
    for body in [&flat, &wide] {
        assert!(case("a plain patch", body, json!({"patch": {"n": 1}}), true).run(59, Some(0)));
    }
    Ok(())
}
