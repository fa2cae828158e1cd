//! Retries the rows of an import that a reference has refused, because their target may come later in the input.
//!
//! - Such a row **waits** in a temporary file, and only its place stays in memory. It is not finished, so a resumed
//!   import reads it again.
//! - After the input, a **pass** sends all waiting rows again, in batches called **windows**. Rows that are refused
//!   again go to a new file, for the next pass.
//! - Once a pass has stored nothing, one more pass collects the refusals, which are then final.
//! - With `--replace`, the last row of a key wins. So at most one row waits for each key, and a later row can
//!   **supersede** it. Otherwise every row waits for its own result.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{BufReader, BufWriter, Seek as _};
use std::iter::Peekable;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use serde_json::de::IoRead;
use serde_json::{Deserializer, StreamDeserializer};

use super::rows::{Batch, Destination, Document, Place, Status};

/// Their keys take about 50 MB. Further rows are rejected at once.
const WAITING_MAX: usize = 1_000_000;
const WINDOW_ROWS_MAX: usize = 50_000;
const WINDOW_BYTES_MAX: usize = 16 << 20;
const FILE: &str = "keep the rows that wait for their targets in a temporary file (see TMPDIR)";

#[derive(Serialize, Deserialize)]
struct Row {
    /// A position in [`Deferred::destinations`].
    destination: usize,
    document: Document,
}

type Pass = Peekable<StreamDeserializer<'static, IoRead<BufReader<File>>, Row>>;

#[derive(Default)]
pub struct Deferred {
    destinations: Vec<Arc<Destination>>,
    replaces: bool,
    /// The row that waits in each [slot](Self::slot). The files can also have rows that were superseded.
    waiting: HashMap<u64, Place>,
    /// The rows that this pass has yet to send.
    pass: Option<Pass>,
    next_pass: Option<BufWriter<File>>,
    waiting_at_pass_start: usize,
    is_last_pass: bool,
    /// Alternates, so that a chain of rows takes few passes whichever way it points.
    is_backwards: bool,
}

impl Deferred {
    pub fn new(replaces: bool) -> Self {
        Self { replaces, ..Self::default() }
    }

    /// Rows that can supersede each other share a slot.
    fn slot(&self, document: &Document) -> u64 {
        if self.replaces { document.key_hash } else { document.place.row }
    }

    /// The waiting row, if any, that this row's result finishes. It must not overwrite this row later.
    pub fn supersede(&mut self, document: &Document, status: &Status) -> Option<Place> {
        let replaces_earlier = status.is_stored() || matches!(status, Status::Dangling(_));
        if !replaces_earlier || self.is_waiting(document) {
            return None;
        }
        self.waiting.remove(&self.slot(document))
    }

    /// Takes the result of a row, after [`Self::supersede`]. Returns both, unless the row will be sent again.
    pub fn settle(
        &mut self,
        destination: &Arc<Destination>,
        document: Document,
        status: Status,
    ) -> Result<Option<(Document, Status)>> {
        if self.is_waiting(&document) {
            self.waiting.remove(&self.slot(&document));
        }
        let can_wait = !self.is_last_pass && self.waiting.len() < WAITING_MAX;
        if !matches!(status, Status::Dangling(_)) || !can_wait {
            return Ok(Some((document, status)));
        }
        self.defer(destination, document)?;
        Ok(None)
    }

    /// Adds a row to the next pass.
    fn defer(&mut self, destination: &Arc<Destination>, document: Document) -> Result<()> {
        let earlier = self.waiting.insert(self.slot(&document), document.place);
        assert!(earlier.is_none(), "two rows wait for one key: {earlier:?} and {:?}", document.place);
        let row = Row { destination: self.position_of(destination), document };
        let file = match self.next_pass.take() {
            Some(file) => file,
            None => BufWriter::new(tempfile::tempfile().context(FILE)?),
        };
        serde_json::to_writer(self.next_pass.insert(file), &row).context(FILE)
    }

    /// Its position in [`Self::destinations`], to which it is added if it is new.
    fn position_of(&mut self, destination: &Arc<Destination>) -> usize {
        if let Some(position) = self.destinations.iter().rposition(|known| Arc::ptr_eq(known, destination)) {
            return position;
        }
        self.destinations.push(Arc::clone(destination));
        self.destinations.len() - 1
    }

    /// The rows to send again, once the input has ended and no row is in flight.
    pub fn next_window(&mut self) -> Result<Option<Batch>> {
        if let Some(window) = self.read_window()? {
            return Ok(Some(window));
        }
        let Some(file) = self.next_pass.take() else { return Ok(None) };
        self.start_pass(file)?;
        self.read_window()
    }

    fn start_pass(&mut self, file: BufWriter<File>) -> Result<()> {
        let mut file = file.into_inner().context(FILE)?;
        file.rewind().context(FILE)?;
        self.pass = Some(Deserializer::from_reader(BufReader::new(file)).into_iter::<Row>().peekable());
        // If the pass before has finished no row, no later one will.
        self.is_last_pass = self.waiting_at_pass_start == self.waiting.len();
        self.waiting_at_pass_start = self.waiting.len();
        self.is_backwards = !self.is_backwards;
        Ok(())
    }

    /// The next rows of this pass that share a destination, but no key. `None` at the end of the pass.
    fn read_window(&mut self) -> Result<Option<Batch>> {
        let mut current: Option<usize> = None;
        let mut documents = Vec::new();
        let (mut bytes, mut keys) = (0, HashSet::new());
        while documents.len() < WINDOW_ROWS_MAX && bytes < WINDOW_BYTES_MAX {
            let belongs = |row: &serde_json::Result<Row>| match (row, current) {
                (Ok(row), Some(current)) => {
                    row.destination == current && !keys.contains(&row.document.key_hash)
                }
                _ => true,
            };
            let Some(row) = self.pass.as_mut().and_then(|pass| pass.next_if(belongs)) else {
                break;
            };
            let Row { destination, document } = row.context(FILE)?;
            if self.is_waiting(&document) {
                current = Some(destination);
                keys.insert(document.key_hash);
                bytes += document.item.bytes();
                documents.push(document);
            }
        }
        documents.sort_by_key(|document| document.place.row);
        if self.is_backwards {
            documents.reverse();
        }
        let destination = current.and_then(|current| self.destinations.get(current));
        Ok(destination.map(|destination| (Arc::clone(destination), documents)))
    }

    /// Whether this very row waits, and not another with its key.
    fn is_waiting(&self, document: &Document) -> bool {
        self.waiting.get(&self.slot(document)).is_some_and(|place| place.row == document.place.row)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::Value;

    use super::*;
    use crate::import::read::tests::windows;

    #[derive(Default)]
    struct Outcome {
        stored: BTreeMap<String, String>,
        rejected_lines: Vec<u64>,
        finished: usize,
        writes: usize,
    }

    /// Writes rows one by one, and refuses those whose `up` is not stored.
    fn import(rows: &[String], replaces: bool) -> Outcome {
        let (mut deferred, mut outcome) = (Deferred::new(replaces), Outcome::default());
        let input = windows(rows.join("\n"), "").into_iter();
        let mut input = input.map(|window| (window.destination.unwrap(), window.documents));
        while let Some((destination, documents)) = input.next().or_else(|| deferred.next_window().unwrap()) {
            for document in documents {
                let (id, text) = (document.item.id.clone(), document.item.text().to_owned());
                let up = serde_json::from_str::<Value>(&text).unwrap().get("up").map(Value::to_string);
                let status = if up.is_some_and(|up| !outcome.stored.contains_key(&up)) {
                    Status::Dangling(String::new())
                } else if !replaces && outcome.stored.contains_key(&id) {
                    Status::Conflict(String::new())
                } else {
                    outcome.stored.insert(id, text);
                    Status::Created
                };
                outcome.writes += 1;
                outcome.finished += usize::from(deferred.supersede(&document, &status).is_some());
                if let Some((document, status)) = deferred.settle(&destination, document, status).unwrap() {
                    outcome.finished += 1;
                    outcome.rejected_lines.extend((!status.is_stored()).then_some(document.place.line));
                }
            }
        }
        assert_eq!(outcome.finished, rows.len(), "each row has one result");
        outcome
    }

    fn row(id: u32, up: u32) -> String {
        format!(r#"{{"id":{id}, "up":{up}}}"#)
    }

    fn root(id: u32) -> String {
        format!(r#"{{"id":{id}}}"#)
    }

    #[test]
    fn a_chain_takes_few_passes_whichever_way_it_points() {
        let mut chain: Vec<_> = (1..=100).map(|id| row(id, id - 1)).collect();
        for _ in 0..2 {
            let outcome = import(&[chain.clone(), vec![root(0)]].concat(), false);
            assert_eq!((outcome.stored.len(), &outcome.stored["7"]), (101, &row(7, 6)));
            assert!(outcome.writes <= 301, "{} writes", outcome.writes);
            chain.reverse();
        }
    }

    #[test]
    fn only_orphans_and_cycles_are_rejected() {
        let mut outcome = import(&[row(1, 0), row(2, 9), row(3, 4), row(4, 3), root(0)], false);
        outcome.rejected_lines.sort_unstable();
        assert_eq!((outcome.stored.len(), outcome.rejected_lines), (2, vec![2, 3, 4]));
    }

    #[test]
    fn a_waiting_row_is_replaced_only_on_request() {
        let rows = [row(1, 0), root(1), root(0)];
        assert_eq!(import(&rows, true).stored["1"], root(1));
        assert_eq!(import(&rows, false).rejected_lines, [1]);
        let rows = [row(1, 0), row(1, 2), root(0), root(2)];
        assert_eq!(import(&rows, true).stored["1"], rows[1]);
        assert_eq!(import(&rows, false).rejected_lines, [2]);
    }
}
