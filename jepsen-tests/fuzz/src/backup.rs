//! Backup files: no input makes a reader panic, and whatever is accepted survives being written again.
//!
//! An input is also read as a file's content, because a fuzzer cannot guess checksums.

use borough_backup::Keys;
use borough_backup::format::data::{Builder, decompress, parse};
use borough_backup::format::{Cut, VERSION, decode_json, encode_json};
use bytes::Bytes;

/// # Panics
/// When a round trip changes something, or a truncated file is accepted.
pub fn run(bytes: &[u8]) {
    if let Some(cut) = decode_json::<Cut>("cut", bytes).ok().or_else(|| serde_json::from_slice(bytes).ok()) {
        let mut file = encode_json(VERSION, &cut).unwrap_or_default();
        assert_eq!(decode_json("cut", &file), Ok(cut));
        file.pop();
        assert!(decode_json::<Cut>("cut", &file).is_err());
    }
    if let Ok(records) = parse(decompress(bytes).unwrap_or_else(|_| Bytes::copy_from_slice(bytes))) {
        let mut builder = Builder::default();
        let written = builder.extend(&records).and_then(|()| builder.finish("data", &Keys::default()));
        let (entry, mut file) = written.unwrap_or_else(|error| panic!("{error:#}"));
        assert_eq!(entry.decode(&file, &Keys::default()), Ok(records));
        file.pop();
        assert!(entry.decode(&file, &Keys::default()).is_err());
    }
}
