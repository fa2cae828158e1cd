//! Tests against real `borough` processes. They are one binary, so they link once and run in parallel.
//!
//! Tests share the machine, so they wait on conditions and leave time limits to the full run (see `size`).
//! `.ci/run` always runs the modules outside `slow`. `docs/internals/testing.md` says when it runs the others.

mod apply;
mod auth;
mod backups;
mod change_records;
mod cli;
mod cli_usage;
mod client;
mod external;
mod indexes;
mod manual;
mod monitoring;
mod real_input;
mod released_paths;
mod rest_contract;
mod retries;
mod security;
mod serve;
mod sink;
mod size;
mod subscriptions;
mod transfer;
mod upgrade;
mod watch;

/// Tests of faults and of changes to a cluster's shape. Their files are in this folder too.
#[path = "."]
mod slow {
    pub mod bounded_disk;
    pub mod chaos;
    pub mod clocks;
    pub mod conversion;
    pub mod costly;
    pub mod cuts;
    pub mod damage;
    pub mod defects;
    pub mod dev_startup;
    pub mod elastic;
    pub mod embedded;
    pub mod erasure;
    pub mod full_disks;
    pub mod full_follower;
    pub mod future_cuts;
    pub mod growth;
    pub mod identity;
    pub mod locality;
    pub mod lost_quorum;
    pub mod moves;
    pub mod node_kills;
    pub mod operating_system;
    pub mod operator_faults;
    pub mod overload;
    pub mod preload;
    pub mod readiness;
    pub mod recovery;
    pub mod relay;
    pub mod remedies;
    pub mod replica_count;
    pub mod replicas;
    pub mod resharding;
    pub mod rollback_warnings;
    pub mod serve_faults;
    pub mod slow_links;
    pub mod slow_start;
    pub mod tenants;
    pub mod time_repair;
    pub mod unavailable;
    pub mod unconfirmed;
}
