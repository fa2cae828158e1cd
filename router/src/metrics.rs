//! What the router counts.
//!
//! Handles are made once for each (route, status), so a request costs two atomic operations.

use std::sync::OnceLock;
use std::time::Duration;

use borough_net::metrics::recorder;
use http::StatusCode;
use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};

const REFUSALS: &str = "borough_router_refusals_total";
const REQUESTS: &str = "borough_router_requests_total";
const CHANGE_READS: &str = "borough_router_change_reads_total";
const SECONDS: &str = "borough_router_request_duration_seconds";
const DENIED: &str = "borough_router_auth_refusals_total";

macro_rules! routes {
    ($($variant:ident = $name:literal),* $(,)?) => {
        /// Groups of calls that are counted together.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Route { $($variant,)* }

        impl Route {
            const ALL: &[Self] = &[$(Self::$variant,)*];

            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }
        }
    };
}

routes! {
    Get = "get", Put = "put", Post = "post", Patch = "patch", Delete = "delete", List = "list",
    BatchGet = "batch_get", BatchWrite = "batch_write", Transact = "transact", Watch = "watch",
    Add = "add", Update = "update", DeleteAll = "delete_all", WriteMany = "write_many",
    Count = "count", Aggregate = "aggregate", Pull = "pull", Lease = "lease", Admin = "admin", Other = "other",
}

struct PerRoute {
    seconds: Histogram,
    /// By status code from 100.
    counters: Vec<OnceLock<Counter>>,
}

/// The router's metrics.
pub struct Metrics {
    routes: Vec<PerRoute>,
    /// In the order of the reasons given to [`Self::new`].
    denied: Vec<Counter>,
    pub in_flight: Gauge,
    pub map_epoch: Gauge,
    pub nodes_connected: Gauge,
}

impl Route {
    fn class(self) -> Class {
        match self {
            Self::Get
            | Self::Put
            | Self::Post
            | Self::Patch
            | Self::Delete
            | Self::List
            | Self::BatchGet
            | Self::BatchWrite
            | Self::Transact
            | Self::Add
            | Self::Update
            | Self::DeleteAll
            | Self::WriteMany
            | Self::Count
            | Self::Aggregate
            | Self::Lease => Class::Data,
            Self::Watch | Self::Pull => Class::Waiting,
            Self::Admin | Self::Other => Class::Control,
        }
    }

    /// Whether admission control measures and sheds its requests.
    pub fn is_data(self) -> bool {
        self.class() == Class::Data
    }

    /// Whether it waits by design, so that its duration is not latency.
    pub fn waits(self) -> bool {
        self.class() == Class::Waiting
    }
}

#[derive(PartialEq)]
enum Class {
    Data,
    Waiting,
    Control,
}

/// Counts a request that was refused for load.
pub fn refused(reason: &'static str) {
    counter!(REFUSALS, "reason" => reason).increment(1);
}

/// Counts a read of changes from a node, by a shared `tail` or by one `watcher`.
pub fn change_read(reader: &'static str) {
    counter!(CHANGE_READS, "reader" => reader).increment(1);
}

impl Metrics {
    /// `denials` names the reasons for which a caller can be refused.
    pub fn new(denials: impl IntoIterator<Item = &'static str>) -> Self {
        recorder::install();
        // Prometheus's `rate()` misses the first event of a series that does not start at 0.
        for route in Route::ALL {
            for status in ["200", "429", "500", "503", "504"] {
                counter!(REQUESTS, "route" => route.name(), "status" => status).increment(0);
            }
        }
        for reason in [
            "share",
            "window",
            "requests",
            "connections",
            "memory",
            "bodies",
            "answers",
            "rate",
            "node",
            "watches",
        ] {
            counter!(REFUSALS, "reason" => reason).increment(0);
        }
        for reader in ["tail", "watcher"] {
            counter!(CHANGE_READS, "reader" => reader).increment(0);
        }
        let per_route = |route: &Route| PerRoute {
            seconds: histogram!(SECONDS, "route" => route.name()),
            counters: (100..600).map(|_| OnceLock::new()).collect(),
        };
        Self {
            routes: Route::ALL.iter().map(per_route).collect(),
            denied: denials.into_iter().map(|reason| counter!(DENIED, "reason" => reason)).collect(),
            in_flight: gauge!("borough_router_requests_in_flight"),
            map_epoch: gauge!("borough_router_map_epoch"),
            nodes_connected: gauge!("borough_router_nodes_connected"),
        }
    }

    /// Counts a finished request.
    pub fn request(&self, route: Route, status: StatusCode, took: Duration) {
        let Some(per_route) = self.routes.get(route as usize) else { return };
        if !route.waits() {
            per_route.seconds.record(took.as_secs_f64());
        }
        if let Some(slot) = per_route.counters.get(usize::from(status.as_u16()).saturating_sub(100)) {
            let name = || counter!(REQUESTS, "route" => route.name(), "status" => status.as_str().to_owned());
            slot.get_or_init(name).increment(1);
        }
    }

    /// Counts a request whose token was missing, bad, or did not allow it.
    pub fn denied(&self, reason: usize) {
        if let Some(counter) = self.denied.get(reason) {
            counter.increment(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_by_route_and_status() {
        let metrics = Metrics::new([]);
        metrics.request(Route::Transact, StatusCode::OK, Duration::from_millis(3));
        metrics.request(Route::Transact, StatusCode::OK, Duration::from_millis(3));
        let page = recorder::render(&borough_proto::ClusterMap::default());
        assert!(page.contains("requests_total{route=\"list\",status=\"500\"} 0"), "{page}");
        assert!(
            page.contains("borough_router_requests_total{route=\"transact\",status=\"200\"} 2"),
            "{page}"
        );
        assert!(
            page.contains(
                "borough_router_request_duration_seconds_bucket{route=\"transact\",le=\"0.005\"} 2"
            ),
            "{page}"
        );
    }
}
