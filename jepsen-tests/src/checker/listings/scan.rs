//! Listings of a whole collection, page by page: what exists throughout is there once, what does not exist is not.
//!
//! A listing takes time, so an item added or removed meanwhile may be in it or not.

use std::cmp::Reverse;
use std::collections::HashMap;

use serde_json::Value;

use crate::checker::{Findings, Report, by_key, describe, ok_end};
use crate::record::{Call, Kind};

/// An add or remove that may have taken effect.
struct Change<'a> {
    call: &'a Call,
    start: u64,
    /// `u64::MAX` when nothing shows that it did.
    applied_by: u64,
}

#[derive(Default)]
struct Item<'a> {
    adds: Vec<Change<'a>>,
    removes: Vec<Change<'a>>,
    failed: Option<&'a Call>,
    /// The number, from 1, of the last listing that had it.
    last_seen: usize,
    with: Listings,
    without: Listings,
}

/// Listings of one kind, told in the order of their begins, so that no more are kept than overlap.
#[derive(Default)]
struct Listings {
    /// (start, end) of those that had not ended when the last of them began.
    open: Vec<(u64, u64)>,
    /// Of those that had, the last begin.
    last: Option<u64>,
}

impl Listings {
    fn add(&mut self, start: u64, end: u64) {
        self.before(start);
        self.open.push((start, end));
    }

    /// The last begin of one that had ended before `start`. For each `start` not below those before.
    fn before(&mut self, start: u64) -> Option<u64> {
        let last = &mut self.last;
        self.open.retain(|&(began, ended)| {
            if ended < start {
                *last = (*last).max(Some(began));
            }
            ended >= start
        });
        self.last
    }
}

/// Every item that a call names, each once.
#[derive(Default)]
struct Items<'a> {
    places: HashMap<&'a Value, usize>,
    all: Vec<Item<'a>>,
}

impl<'a> Items<'a> {
    fn place(&mut self, value: &'a Value) -> usize {
        let place = *self.places.entry(value).or_insert(self.all.len());
        if place == self.all.len() {
            self.all.push(Item::default());
        }
        place
    }
}

/// A listing: its call, end and what it had, by place in [`Items::all`].
type Scan<'a> = (&'a Call, u64, Vec<usize>);

/// Checks calls `add` and `remove` of an item, and `scan` of all items, for each key.
pub fn check(calls: &[Call]) -> Report {
    let mut findings = Findings::default();
    let mut scans = 0;
    for (key, of_key) in by_key(calls) {
        scans += check_key(key, &of_key, &mut findings);
    }
    if scans == 0 {
        findings.unknown(|| "no acknowledged scan".to_owned());
    }
    findings.report("scan", calls)
}

fn check_key(key: &str, calls: &[&Call], findings: &mut Findings) -> usize {
    let mut items = Items::default();
    let mut scans: Vec<Scan<'_>> = Vec::new();
    for &call in calls {
        match (call.f.as_str(), &call.input, &call.output) {
            ("add" | "remove", Value::String(_) | Value::Number(_), _) => change(&mut items, call),
            ("scan", _, Value::Array(listed)) => {
                let mut places = || listed.iter().map(|value| items.place(value)).collect();
                scans.extend(ok_end(call).map(|end| (call, end, places())));
            }
            ("scan", ..) if call.end != Kind::Ok => {}
            _ => findings.not_understood(call),
        }
    }
    let mut items = items.all;
    scans.sort_by_key(|(scan, ..)| scan.start_ns);
    for (_, end, listed) in &scans {
        for &place in listed {
            // With several adds it is unknown which one was seen.
            if let Some([add]) = items.get_mut(place).map(|item| item.adds.as_mut_slice()) {
                add.applied_by = add.applied_by.min(*end);
            }
        }
    }
    // Those that no listing can miss any more are not looked at again: most of a long history.
    let mut expected: Vec<usize> = Vec::new();
    let starts = items.iter().enumerate().filter_map(|(place, item)| Some((item.first_start()?, place)));
    let mut to_come: Vec<(u64, usize)> = starts.collect();
    to_come.sort_unstable_by_key(|&start| Reverse(start));
    for (number, (scan, end, listed)) in scans.iter().enumerate() {
        let values = scan.output.as_array().into_iter().flatten();
        for (value, &place) in values.zip(listed) {
            if let Some(item) = items.get_mut(place) {
                note(key, item, value, (number + 1, scan, *end), findings);
            }
        }
        while let Some((_, place)) = to_come.pop_if(|(start, _)| *start <= *end) {
            expected.push(place);
        }
        let mut missed: Vec<(u64, &Call)> = Vec::new();
        expected.retain(|&place| {
            let Some(item) = items.get_mut(place) else { return false };
            if item.last_seen > number {
                return true;
            }
            if item.is_gone_for_good(scan.start_ns) {
                return false;
            }
            item.missed_by(scan.start_ns, *end);
            if item.is_there(scan.start_ns, *end) || item.has_vanished(scan.start_ns, *end) {
                missed.extend(item.adds.first().map(|add| (add.start, add.call)));
            }
            true
        });
        missed.sort_by_key(|&(start, _)| start);
        for (_, add) in missed {
            findings.add("missed item", key, || format!("{} is not in {}", describe(add), describe(scan)));
        }
    }
    scans.len()
}

fn change<'a>(items: &mut Items<'a>, call: &'a Call) {
    let place = items.place(&call.input);
    let Some(item) = items.all.get_mut(place) else { return };
    if call.end == Kind::Fail {
        if call.f == "add" {
            item.failed = Some(call);
        }
        return;
    }
    let change = Change { call, start: call.start_ns, applied_by: ok_end(call).unwrap_or(u64::MAX) };
    if call.f == "add" { item.adds.push(change) } else { item.removes.push(change) }
}

fn note(
    key: &str,
    item: &mut Item<'_>,
    value: &Value,
    (number, scan, end): (usize, &Call, u64),
    findings: &mut Findings,
) {
    if item.last_seen == number {
        findings.add("doubled item", key, || format!("{value} twice in {}", describe(scan)));
        return;
    }
    item.last_seen = number;
    item.with.add(scan.start_ns, end);
    // It was gone at some time after that listing had begun.
    if let Some(gone) = item.without.before(scan.start_ns)
        && !item.adds.iter().any(|add| add.start <= end && add.applied_by >= gone)
    {
        findings.add("item that came back", key, || format!("{value} in {}", describe(scan)));
        return;
    }
    if item.may_be_there(scan.start_ns, end) {
        return;
    }
    let (name, call) = match (item.adds.first(), item.removes.last(), item.failed) {
        (Some(add), ..) if item.adds.iter().all(|add| end < add.start) => {
            ("item from the future", Some(add.call))
        }
        (Some(_), Some(remove), _) => ("removed item listed", Some(remove.call)),
        (None, _, Some(failed)) => ("item of a failed add", Some(failed)),
        (Some(_), None, _) | (None, _, None) => ("phantom item", None),
    };
    let of = call.map(|call| format!(" of {}", describe(call))).unwrap_or_default();
    findings.add(name, key, || format!("{value}{of} in {}", describe(scan)));
}

impl Item<'_> {
    /// When its first add began.
    fn first_start(&self) -> Option<u64> {
        self.adds.iter().map(|add| add.start).min()
    }

    fn missed_by(&mut self, start: u64, end: u64) {
        self.without.add(start, end);
        // It had been added, and nothing else can have taken it away: that remove excuses no later absence.
        if let [remove] = self.removes.as_mut_slice()
            && remove.start <= end
            && self.adds.iter().any(|add| add.applied_by < start)
        {
            remove.applied_by = remove.applied_by.min(end);
        }
    }

    /// It was listed before, and no remove can have taken effect since.
    fn has_vanished(&mut self, start: u64, end: u64) -> bool {
        let Some(there) = self.with.before(start) else { return false };
        !self.removes.iter().any(|remove| remove.start <= end && remove.applied_by >= there)
    }

    /// A remove had taken effect before `time`, and no add can have come after it: nothing may list it from then on.
    fn is_gone_for_good(&self, time: u64) -> bool {
        let mut removes = self.removes.iter().filter(|remove| remove.applied_by < time);
        removes.any(|remove| self.adds.iter().all(|add| add.applied_by < remove.start))
    }

    /// An add took effect before the scan began, and no remove can have undone it before the scan ended.
    fn is_there(&self, start: u64, end: u64) -> bool {
        let added = self.adds.iter().filter(|add| add.applied_by < start).map(|add| add.start).max();
        added.is_some_and(|added| {
            let mut removes = self.removes.iter().filter(|remove| remove.start <= end);
            removes.all(|remove| remove.applied_by < added)
        })
    }

    /// An add can have taken effect before the scan ended and not have been undone before it began.
    fn may_be_there(&self, start: u64, end: u64) -> bool {
        self.adds.iter().filter(|add| add.start <= end).any(|add| {
            let mut removes = self.removes.iter();
            !removes.any(|remove| add.applied_by < remove.start && remove.applied_by < start)
        })
    }
}

#[cfg(test)]
mod tests;
