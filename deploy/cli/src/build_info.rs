//! What kind of build this binary is, and how it says so.

use borough_net::metrics::recorder;
use borough_proto::health::build_info::{Build, PRODUCTION_BUILD};

fn current() -> Build {
    Build {
        unoptimized: matches!(env!("BUILD_OPT_LEVEL"), "0" | "1"),
        // The node knows, because another crate of the same build can turn its features on.
        test_hooks: borough_node::HAS_TEST_HOOKS,
    }
}

/// The warning about a build that is unfit for production. `deploy/package/build` looks for its words "test hooks".
pub fn warning() -> Option<String> {
    current().flaws().map(|flaws| format!("this build {flaws}; for production, {PRODUCTION_BUILD}"))
}

/// Names the build in a service's first log line, its metrics and its diagnostics.
pub fn announce() {
    let (version, commit, build) = (env!("CARGO_PKG_VERSION"), env!("BUILD_COMMIT"), current());
    let flaws = build.flaws().map(|flaws| format!(" from a build that {flaws}")).unwrap_or_default();
    tracing::info!(version, commit, "starting Borough{flaws}");
    recorder::note_build(build);
    recorder::set_build(version, commit);
}
