//! Tests of faults and of changes to a cluster's shape. `.ci/run faults` runs those that `.ci/lib.sh` does not defer.

pub mod chaos;
pub mod defects;
pub mod lifecycle;
pub mod load;
pub mod outages;
pub mod placement;
pub mod preload;
pub mod remedies;
pub mod resharding;
pub mod storage;
pub mod time;
