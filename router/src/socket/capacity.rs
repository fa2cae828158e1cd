//! How many client connections fit within `limits.connections-max` and the process's open-file limit.

use nix::sys::resource::{Resource, getrlimit};
use tracing::warn;

/// Connections accepted briefly beyond the limit, to answer probes and send 503s.
pub const OVERFLOW_MAX: usize = 256;
/// File descriptors set aside for connections to nodes, name lookups and the runtime.
const RESERVED_MAX: usize = 1024;
const RESERVED_MIN: usize = 24;

/// The effective connection limits of a router.
#[derive(Debug, Clone, Copy)]
pub struct Capacity {
    pub connections: usize,
    pub overflow: usize,
    configured: usize,
    open_files: usize,
}

impl Capacity {
    /// The capacity of this process. Warns if it is below `connections_max`. A router that is `embedded` leaves half of
    /// the files to its node, which would stop without them.
    pub fn of_process(connections_max: usize, embedded: bool) -> Self {
        let limit: Option<usize> =
            getrlimit(Resource::RLIMIT_NOFILE).ok().and_then(|(soft, _)| soft.try_into().ok());
        let shares = if embedded { 2 } else { 1 };
        let capacity = Self::new(connections_max, limit.unwrap_or(usize::MAX) / shares);
        if capacity.connections < connections_max {
            warn!(
                limit,
                needed = connections_max.saturating_add(OVERFLOW_MAX + RESERVED_MAX).saturating_mul(shares),
                "open-file limit allows only {} connections, but limits.connections-max is {connections_max}; \
                 raise the hard limit (ulimit -Hn, LimitNOFILE)",
                capacity.connections
            );
        }
        capacity
    }

    fn new(configured: usize, open_files: usize) -> Self {
        let overflow = (open_files / 4).clamp(1, OVERFLOW_MAX);
        let reserved = (open_files / 8).clamp(RESERVED_MIN, RESERVED_MAX);
        let connections = open_files.saturating_sub(overflow + reserved).max(1).min(configured);
        Self { connections, overflow, configured, open_files }
    }

    /// Says which limit was reached, for the log and for 503 responses.
    pub fn exceeded(&self) -> String {
        let Self { connections, configured, open_files, .. } = self;
        if connections < configured {
            format!("too many connections: the router's open-file limit of {open_files} allows {connections}")
        } else {
            format!("too many connections: limits.connections-max is {configured}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lower_limit_applies_and_is_named() {
        for (open_files, connections, named) in [
            (usize::MAX, 16_384, "connections-max"),
            (17_664, 16_384, "connections-max"),
            (1024, 640, "open-file limit of 1024"),
            (16, 1, "open-file limit of 16"),
        ] {
            let capacity = Capacity::new(16_384, open_files);
            assert_eq!(capacity.connections, connections);
            assert!(capacity.exceeded().contains(named), "{capacity:?}");
        }
    }
}
