//! Selects the short or the full version of a test.
//!
//! `JEPSEN_FULL=1` selects more data, every variant of each fault, and the limits on failover time. Those
//! limits assume an idle machine, so `.ci/full long` also passes `--test-threads=1`.

pub fn full() -> bool {
    std::env::var_os("JEPSEN_FULL").is_some_and(|value| !value.is_empty() && value != "0")
}

pub fn pick<T>(short_run: T, full_run: T) -> T {
    if full() { full_run } else { short_run }
}
