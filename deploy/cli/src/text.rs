//! Reads small text inputs, such as a document or a configuration file, in UTF-8 or UTF-16.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use borough_proto::text::encoding;

/// Far above any document or configuration; keeps a wrong file from filling memory.
const BYTES_MAX: u64 = 16 << 20;

/// [`read`] for a file.
pub fn read_file(path: &Path) -> Result<String> {
    let text = File::open(path).map_err(anyhow::Error::from).and_then(read);
    text.with_context(|| format!("cannot read {}", path.display()))
}

/// Decodes the whole input and drops its byte order mark.
pub fn read(input: impl Read) -> Result<String> {
    let mut bytes = Vec::new();
    let length = input.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    ensure!(length as u64 <= BYTES_MAX, "the input is larger than {} MiB", BYTES_MAX >> 20);
    Ok(encoding::decode(&bytes)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_input_is_refused() {
        assert!(read(std::io::repeat(b' ')).unwrap_err().to_string().contains("larger than 16 MiB"));
    }
}
