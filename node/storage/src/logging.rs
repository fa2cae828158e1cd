//! Logs under the node's name, so that filters such as `RUST_LOG=borough_node::wal=debug` select this crate's lines.

const OWN: &str = env!("CARGO_CRATE_NAME");
const NODE: &str = "borough_node";

/// Use `log!(WARN, %error, "message")` in place of `tracing`'s macros. In `borough_storage::wal::log`, its target is
/// `borough_node::wal::log`.
macro_rules! log {
    ($level:ident, $($fields:tt)+) => {
        tracing::event!(target: log_target!(), tracing::Level::$level, { $($fields)+ })
    };
}

/// `tracing` needs the target at compile time.
macro_rules! log_target {
    () => {{
        const MODULE: &str = module_path!();
        const BYTES: [u8; $crate::logging::target_len(MODULE)] = $crate::logging::target(MODULE);
        const TARGET: &str = match std::str::from_utf8(&BYTES) {
            Ok(target) => target,
            Err(_) => MODULE,
        };
        TARGET
    }};
}

pub(crate) const fn target_len(module: &str) -> usize {
    module.len() - OWN.len() + NODE.len()
}

pub(crate) const fn target<const LEN: usize>(module: &str) -> [u8; LEN] {
    let mut target = [0; LEN];
    let (name, path) = target.split_at_mut(NODE.len());
    name.copy_from_slice(NODE.as_bytes());
    path.copy_from_slice(module.as_bytes().split_at(OWN.len()).1);
    target
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_target_is_the_module_under_the_nodes_name() {
        assert_eq!(log_target!(), "borough_node::logging::tests");
    }
}
