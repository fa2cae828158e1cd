//! Captures log lines.

use std::sync::Arc;

/// The few warnings that `work` logs.
pub fn warnings(work: impl FnOnce()) -> String {
    let (reader, writer) = std::io::pipe().unwrap();
    let log = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_ansi(false);
    tracing::subscriber::with_default(log.with_writer(Arc::new(writer)).finish(), work);
    std::io::read_to_string(reader).unwrap()
}
