//! Reads JSON with every float correctly rounded.
//!
//! The `float_roundtrip` feature of `serde_json` would do the same, but Cargo would turn it on for the whole program,
//! including the servers in the `borough` binary.

use std::cell::Cell;
use std::io;

use borough_proto::rest::hook::{Hook, Hooked};
use serde::de::DeserializeOwned;

/// Reads `json` a second time if `serde_json` has misread a float in it.
pub(crate) fn from_slice<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    let source = Source { json, position: Cell::new(0), has_floats: Cell::new(false) };
    let mut first = serde_json::Deserializer::from_slice(json);
    let value = T::deserialize(Hooked(&mut first, &source))?;
    first.end()?;
    if !source.has_floats.get() || !json.split(is_separator).any(is_misread) {
        return Ok(value);
    }
    // Only a reader shows the position. It fails for a hand-written `Deserialize` that borrows.
    let mut second = serde_json::Deserializer::from_reader(&source);
    Ok(T::deserialize(Hooked(&mut second, &source)).unwrap_or(value))
}

fn is_separator(byte: &u8) -> bool {
    !matches!(*byte, b'0'..=b'9' | b'-' | b'+' | b'.' | b'e' | b'E')
}

fn parse(number: &[u8]) -> Option<f64> {
    std::str::from_utf8(number).ok()?.parse().ok()
}

fn is_misread(number: &[u8]) -> bool {
    parse(number).is_some_and(|exact| serde_json::from_slice::<f64>(number).is_ok_and(|fast| fast != exact))
}

struct Source<'a> {
    json: &'a [u8],
    /// How much has been read through [`io::Read`].
    position: Cell<usize>,
    has_floats: Cell<bool>,
}

impl Source<'_> {
    /// `serde_json` buffers nothing, so it has read at most one byte past the number that it reports.
    fn last_number(&self) -> Option<f64> {
        let read = self.json.get(..self.position.get())?;
        parse(read.rsplit(is_separator).find(|number| !number.is_empty())?)
    }
}

impl io::Read for &Source<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut rest: &[u8] = self.json.get(self.position.get()..).unwrap_or_default();
        let count = io::Read::read(&mut rest, buffer)?;
        self.position.set(self.position.get() + count);
        Ok(count)
    }
}

impl Hook for &Source<'_> {
    fn correct_float(self, value: f64) -> f64 {
        self.has_floats.set(true);
        self.last_number().unwrap_or(value)
    }
}
