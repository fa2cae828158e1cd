//! A compile test of the released paths that are re-exported from another crate, which cargo-semver-checks cannot see.
//! It checks their items in the crate that defines them. `.ci/semver.py` reads this file, so keep one path per line.

#![expect(unused_imports, reason = "the test is that they resolve")]

use borough::cli::ColumnType as _;
use borough::cli::DecimalMark as _;
use borough::cli::ExportArgs as _;
use borough::cli::Format as _;
use borough::cli::ImportArgs as _;
use borough::cli::Secret as _;
use borough::cli::Target as _;
use borough::exit::print as _;
use borough::exit::say as _;
use borough::local_cluster as _;
use borough::process as _;
use borough_client::BadToken as _;
use borough_client::Condition as _;
use borough_client::Finding as _;
use borough_client::Level as _;
use borough_client::Outcome as _;
use borough_client::Problem as _;
use borough_client::ProblemKind as _;
use borough_client::ProblemType as _;
use borough_client::Report as _;
use borough_client::Secret as _;
use borough_client::Severity as _;
use borough_client::http_api as _;
