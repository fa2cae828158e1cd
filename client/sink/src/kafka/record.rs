//! An event as a Kafka record, in the binary mode of CloudEvents, the partition of its key, and batches of records.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Result;
use borough_client::{Change, Json};
use rskafka::chrono::DateTime;
use rskafka::protocol::record as wire;
use rskafka::record::Record;
use serde_json::value::RawValue;

pub fn of(change: &Change<Json>, event: &str, tombstones: bool) -> Result<Record> {
    // The items of a sorted collection share a key, so a tombstone for one would stand for all of them.
    let is_tombstone = tombstones && change.kind.is_removal() && change.sort.is_none();
    let mut headers = BTreeMap::new();
    for (name, value) in serde_json::from_str::<BTreeMap<&str, &RawValue>>(event)? {
        let header = match name {
            "data" => continue,
            "datacontenttype" if is_tombstone => continue,
            "datacontenttype" => "content-type".to_owned(),
            _ => format!("ce_{name}"),
        };
        let text: String = serde_json::from_str(value.get()).unwrap_or_else(|_| value.get().to_owned());
        headers.insert(header, text.into_bytes());
    }
    let millis = change.time.unwrap_or_else(SystemTime::now).duration_since(UNIX_EPOCH)?.as_millis();
    Ok(Record {
        key: Some(change.id.clone().into_bytes()),
        value: (!is_tombstone).then(|| change.document.as_deref().map_or("null", RawValue::get).into()),
        headers,
        timestamp: DateTime::from_timestamp_millis(millis.try_into()?).unwrap_or_default(),
    })
}

/// An uncompressed batch from a producer without an id.
pub fn batch(records: Vec<Record>) -> wire::RecordBatch {
    let times_ms = || records.iter().map(|record| record.timestamp.timestamp_millis());
    let (first_timestamp, max_timestamp) = (times_ms().next().unwrap_or(0), times_ms().max().unwrap_or(0));
    let mut numbered = Vec::new();
    for (offset_delta, Record { key, value, headers, timestamp }) in (0..).zip(records) {
        let headers = headers.into_iter().map(|(key, value)| wire::RecordHeader { key, value }).collect();
        let timestamp_delta = timestamp.timestamp_millis() - first_timestamp;
        numbered.push(wire::Record { timestamp_delta, offset_delta, key, value, headers });
    }
    wire::RecordBatch {
        base_offset: 0,
        partition_leader_epoch: 0,
        last_offset_delta: numbered.last().map_or(0, |record| record.offset_delta),
        first_timestamp,
        max_timestamp,
        producer_id: -1,
        producer_epoch: -1,
        base_sequence: -1,
        records: wire::ControlBatchOrRecords::Records(numbered),
        compression: wire::RecordBatchCompression::NoCompression,
        is_transactional: false,
        timestamp_type: wire::RecordBatchTimestampType::CreateTime,
    }
}

/// The partition that Kafka's Java client chooses, so that topics with the same keys can be joined.
pub fn partition(key: &[u8], partitions: usize) -> usize {
    (murmur2(key) & 0x7fff_ffff) as usize % partitions
}

/// MurmurHash2 with Kafka's seed.
fn murmur2(key: &[u8]) -> u32 {
    let multiply = |value: u32| value.wrapping_mul(0x5bd1_e995);
    let (words, rest) = key.as_chunks();
    let mut hash = 0x9747_b28c ^ key.len() as u32;
    for word in words.iter().map(|word| multiply(u32::from_le_bytes(*word))) {
        hash = multiply(hash) ^ multiply(word ^ (word >> 24));
    }
    if !rest.is_empty() {
        hash = multiply(hash ^ rest.iter().rfold(0, |word, &byte| (word << 8) | u32::from(byte)));
    }
    hash = multiply(hash ^ (hash >> 13));
    hash ^ (hash >> 15)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mark_of_a_restore_is_a_header() {
        let event = r#"{"type":"borough.document.deleted","id":"e","source":"s","restored":true}"#;
        let change: Change<Json> = serde_json::from_str(event).unwrap();
        assert!(change.restored);
        assert_eq!(of(&change, event, true).unwrap().headers["ce_restored"], b"true");
    }

    #[test]
    fn only_the_removal_of_a_whole_key_can_be_a_tombstone() {
        for (sort, tombstones, value) in
            [("", true, None), ("", false, Some("null")), (r#","sortkey":"a""#, true, Some("null"))]
        {
            let event = format!(
                r#"{{"type":"borough.document.expired","id":"e","source":"s","partitionkey":"a\"b"{sort}}}"#
            );
            let record = of(&serde_json::from_str(&event).unwrap(), &event, tombstones).unwrap();
            assert_eq!(record.value.as_deref(), value.map(str::as_bytes));
            assert_eq!(record.headers["ce_partitionkey"], br#"a"b"#);
        }
    }
}
