//! Tells users what kind of build a process is, and which build has a feature that it lacks.

use serde::{Deserialize, Serialize};

/// How to get a binary for production.
pub const PRODUCTION_BUILD: &str = "install a package, or build with `cargo build --release`";

/// What makes a binary unfit for production. The default is a fit one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub struct Build {
    /// It was compiled with little or no optimization, so it is several times slower than a release build.
    pub unoptimized: bool,
    /// It has code with which tests make a node crash or break its guarantees.
    pub test_hooks: bool,
}

impl Build {
    /// What is wrong with it, to follow the words "this build". `None` if it is fit for production.
    pub fn flaws(self) -> Option<&'static str> {
        match (self.unoptimized, self.test_hooks) {
            (false, false) => None,
            (true, false) => Some("is unoptimized"),
            (false, true) => Some("has test hooks"),
            (true, true) => Some("is unoptimized and has test hooks"),
        }
    }
}

/// The message for a user who needs `what`, which this build lacks because the Cargo feature `feature` is off.
pub fn missing_feature(what: &str, feature: &str) -> String {
    format!(
        "this build has no {what}; the packages and `cargo build --release` have it, and `--features {feature}` adds it \
         to any other build"
    )
}
