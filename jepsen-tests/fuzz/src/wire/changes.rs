//! Change records from a peer or from disk, and those that any log leaves in a shard.

use borough_node_storage::store::Space;
use borough_proto::data::change::EventContext;
use borough_proto::data::document::inspect;
use borough_proto::wire::{ChangeRecord, Images};
use borough_state::Header;
use borough_state::changes::scan;
use bytes::BytesMut;
use prost::Message;

/// Whatever a record holds, its events are single lines. They are JSON if its images are.
pub fn events(record: &ChangeRecord) {
    let valid = record.after.iter().chain(&record.before).all(|body| inspect(body).is_ok());
    for event in record.events() {
        let mut line = BytesMut::new();
        event.write(
            &mut line,
            EventContext { cluster_id: "c", collection: "c", images: Images::Both, ends_unit: true },
        );
        assert!(!line.contains(&b'\n') && !line.contains(&b'\r'), "{line:?}");
        assert!(!valid || serde_json::from_slice::<&serde_json::value::RawValue>(&line).is_ok(), "{line:?}");
    }
}

pub fn decoded(bytes: &[u8]) {
    ChangeRecord::decode(bytes).iter().for_each(events);
}

/// Every stored record can be read, and lies where the header says.
pub fn stored(space: &dyn Space, header: &Header) {
    for record in scan(space, 0, u64::MAX) {
        let record = record.unwrap_or_else(|error| panic!("a stored change record: {error}"));
        assert!(header.changes_trimmed < record.position && record.position <= header.changes_last);
        events(&record);
    }
}
