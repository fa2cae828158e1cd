//! The deadlines and timeouts of a cluster under test.

type Settings = &'static [(&'static str, &'static str)];

const LONG_REQUESTS: Settings = &[("BOROUGH_REQUEST_TIMEOUT", "60s"), ("BOROUGH_ATTEMPT_TIMEOUT", "20s")];
/// The default of 50 ms is shorter than a busy machine makes a process wait.
const LONG_CUTS: Settings = &[("BOROUGH_LIMITS__CUT_HOLD_MAX", "2s")];
/// An election must still fit into the five seconds that a `borough` command waits.
const LONG_ELECTIONS: Settings = &[
    ("BOROUGH_RAFT__ELECTION_TIMEOUT_MIN", "3500ms"),
    ("BOROUGH_RAFT__ELECTION_TIMEOUT_MAX", "4s"),
    ("BOROUGH_RAFT__SUSPECT_AFTER", "20s"),
];

/// How much slowness a cluster tolerates. A new cluster starts equally fast with each, because a new group elects
/// its first leader at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Timing {
    /// The product's defaults, for tests of deadlines, overload and faults.
    Production,
    /// Long deadlines, but the default election timeouts. For tests that stop a node and wait for an election.
    Failover,
    /// Long deadlines and election timeouts, so that a busy machine causes no election.
    Steady,
}

impl Timing {
    /// The variables for each node of a cluster that starts with `nodes`.
    pub fn node_env(self, nodes: usize) -> Vec<(String, String)> {
        match self {
            Self::Production => Vec::new(),
            // Nobody can depose a single node, and after a restart it waits for one election timeout.
            Self::Steady if nodes > 1 => owned(&[LONG_CUTS, LONG_ELECTIONS].concat()),
            Self::Steady | Self::Failover => owned(LONG_CUTS),
        }
    }

    /// The variables for each router.
    pub fn router_env(self) -> Vec<(String, String)> {
        match self {
            Self::Production => Vec::new(),
            Self::Failover | Self::Steady => owned(LONG_REQUESTS),
        }
    }

    /// The variables for `borough dev` with its three nodes. Its servers inherit them.
    pub fn dev_env(self) -> Vec<(String, String)> {
        [self.node_env(3), self.router_env()].concat()
    }
}

fn owned(settings: &[(&str, &str)]) -> Vec<(String, String)> {
    settings.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
}
