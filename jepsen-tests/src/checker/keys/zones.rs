//! The calls of one key as those of a register, for what no two calls show by themselves: see [`super::register`].

use std::collections::HashMap;

use serde_json::Value;

use crate::checker::keys::register::{self, Breach, Read, Write};
use crate::checker::{Findings, milliseconds, ok_end, shorten};
use crate::record::{Call, Kind};

/// Writes, and reads as they are added. Times are one later, so that the absence at first lies before everything.
#[derive(Default)]
pub struct Zones<'a> {
    ids: HashMap<&'a Value, u64>,
    writes: Vec<Write>,
    reads: Vec<Read>,
}

impl<'a> Zones<'a> {
    /// `value` gives what a `write` wrote; no two the same.
    pub fn new(calls: &[&'a Call], value: fn(&Call) -> Option<&Value>) -> Self {
        let mut zones = Self::default();
        for call in calls.iter().filter(|call| call.f == "write" && call.end != Kind::Fail) {
            let Some(written) = value(call) else { continue };
            let value = zones.ids.len() as u64 + 1;
            zones.ids.insert(written, value);
            let (start, end) = (call.start_ns + 1, ok_end(call).map(|end| end + 1));
            zones.writes.push(Write { value, start, end, refused: false });
        }
        zones
    }

    /// Of what was current at some time from `since` to the end of `read`.
    pub fn read(&mut self, read: &Call, since: u64) {
        let value = self.ids.get(&read.output).copied();
        if let Some(end) = read.end_ns.filter(|_| value.is_some() || read.output.is_null()) {
            self.reads.push(Read { value, start: since + 1, end: end + 1 });
        }
    }

    /// Tells values that cannot each have been current once, one after the other.
    pub fn check(&self, key: &str, findings: &mut Findings) {
        if let Err(breach) = register::check(&self.writes, &self.reads) {
            findings.add("in no order", key, || self.tell(&breach));
        }
    }

    fn tell(&self, breach: &Breach) -> String {
        let value = |number: Option<u64>| {
            let written = self.ids.iter().find(|&(_, &of)| Some(of) == number);
            written.map_or_else(|| "nothing".to_owned(), |(value, _)| shorten(&value.to_string()))
        };
        let time = |time: u64| milliseconds(Some(time.saturating_sub(1)));
        let found = match *breach {
            Breach::Interleaved { first, first_zone, second, second_zone } => format!(
                "{} was current from {} to {}, and {} from {} to {}",
                value(first),
                time(first_zone.0),
                time(first_zone.1),
                value(second),
                time(second_zone.0),
                time(second_zone.1)
            ),
            Breach::Overwritten { inner, inner_zone, outer, outer_zone } => format!(
                "{} was current from {} to {}, and {} at some time between {} and {}",
                value(outer),
                time(outer_zone.0),
                time(outer_zone.1),
                value(inner),
                time(inner_zone.0),
                time(inner_zone.1)
            ),
            Breach::Phantom { .. }
            | Breach::Refused { .. }
            | Breach::Future { .. }
            | Breach::TwoWrites { .. } => breach.to_string(),
        };
        format!("{found}, as its writes and reads show")
    }
}
