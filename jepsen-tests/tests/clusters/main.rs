//! Tests against real `borough` processes. They are one binary, so they link once and run in parallel.
//!
//! Tests share the machine, so they wait on conditions and leave time limits to the full run (see `size`).

mod auth;
mod backups;
mod bounded_disk;
mod change_records;
mod chaos;
mod cli;
mod cli_usage;
mod client;
mod cuts;
mod defects;
mod dev_startup;
mod elastic;
mod external;
mod full_follower;
mod growth;
mod identity;
mod indexes;
mod manual;
mod monitoring;
mod moves;
mod node_kills;
mod operating_system;
mod operator_faults;
mod overload;
mod preload;
mod readiness;
mod real_input;
mod recovery;
mod relay;
mod replicas;
mod resharding;
mod rest_contract;
mod retries;
mod security;
mod sink;
mod size;
mod subscriptions;
mod transfer;
mod unavailable;
mod upgrade;
mod watch;
