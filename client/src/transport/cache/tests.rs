//! The cache's clocks and limits. The shared scenarios cover what every client's cache does.

use super::*;
use crate::document::Etag;

const HOUR: u64 = 3600;

fn key(id: &str) -> Key {
    Key { collection: "docs".into(), id: id.into(), sort: None }
}

fn after(start: Moment, seconds: u64) -> Moment {
    let time = Duration::from_secs(seconds);
    Moment { steady: start.steady + time, wall: start.wall + time }
}

fn found(text: &str) -> Found {
    let json = Bytes::from(text.to_owned());
    let document = RawDoc { json, etag: Etag::from_version(1), expires: None, cache_hit: None };
    Found { document, date: None }
}

/// Reads through the cache. After a miss, it returns the seconds that the replica was allowed to lag.
fn asks(cache: &Cache, id: &str, bound_seconds: u64, now: Moment, response: &Found) -> Option<u64> {
    match cache.look_up(&key(id), Duration::from_secs(bound_seconds), now) {
        Lookup::Hit(_) => None,
        Lookup::Miss(miss) => {
            cache.store(&key(id), &miss, Some(response));
            Some(miss.lag.as_secs())
        }
    }
}

#[test]
fn its_age_and_the_replicas_stay_within_the_bound() {
    let (cache, start, response) = (Cache::new(1 << 20, 10), Moment::now(), found("{}"));
    assert_eq!(asks(&cache, "a", 100, start, &response), Some(50));
    let later = after(start, 49);
    assert_eq!(asks(&cache, "a", 100, later, &response), None);
    assert_eq!(asks(&cache, "a", 98, later, &response), Some(49));
    assert_eq!(asks(&cache, "a", 98, later, &response), None);
    let woken = Moment { wall: after(later, 50).wall, ..later };
    assert_eq!(asks(&cache, "a", 98, woken, &response), Some(49));
    assert_eq!(asks(&cache, "b", u64::MAX, start, &response), Some(LAG_MAX.as_secs()));
    assert_eq!(asks(&cache, "b", u64::MAX, later, &response), None);
}

#[test]
fn a_slow_clock_does_not_outlast_the_expiry() {
    let (cache, start, mut response) = (Cache::new(1 << 20, 10), Moment::now(), found("{}"));
    response.date = Some(after(start, 500).wall);
    response.document.expires = Some(after(start, 600).wall);
    let hits = [0, 98, 99].map(|age| asks(&cache, "a", HOUR, after(start, age), &response).is_none());
    assert_eq!(hits, [false, true, false]);
}

#[test]
fn the_least_recently_used_go_first() {
    let (now, response) = (Moment::now(), found(&format!("{:>2000}", "{}")));
    for cache in [Cache::new(6000, 10), Cache::new(1 << 20, 2)] {
        let hits = ["a", "b", "a", "c", "a", "b"].map(|id| asks(&cache, id, HOUR, now, &response).is_none());
        assert_eq!(hits, [false, false, true, false, true, false]);
    }
}

#[test]
fn a_huge_or_damaged_document_is_not_kept_and_evicts_nothing() {
    let (cache, now) = (Cache::new(6000, 1), Moment::now());
    asks(&cache, "a", HOUR, now, &found("{}"));
    for response in [found(&format!("{:>7000}", "{}")), found("{")] {
        assert!((0..2).all(|_| asks(&cache, "b", HOUR, now, &response).is_some()));
    }
    assert_eq!(asks(&cache, "a", HOUR, now, &found("{}")), None);
}

#[test]
fn a_write_outdates_reads_that_began_before_its_end_even_once_it_is_forgotten() {
    let others: Vec<String> = (0..WRITES_MAX).map(|number| number.to_string()).collect();
    for count in [0, WRITES_MAX] {
        let (cache, name, response) = (Cache::new(1 << 20, 10), key("a"), found("{}"));
        let writing = cache.writing([Scope::of(&name)]);
        let Lookup::Miss(raced) = cache.look_up(&name, Duration::from_secs(1), Moment::now()) else {
            panic!("a hit in an empty cache");
        };
        drop(writing);
        drop(cache.writing(others[..count].iter().map(|id| Scope::Partition(id))));
        cache.store(&name, &raced, Some(&response));
        let state = cache.state();
        assert!(state.writes.len() <= WRITES_MAX);
        let end = state.writes.peek(&cache.hasher.hash_one(Scope::of(&name))).copied().or(state.forgotten);
        drop(state);
        let now = Moment { steady: end.unwrap() + Duration::from_millis(7500), ..raced.sent };
        assert_eq!(asks(&cache, "a", HOUR, now, &response), Some(7));
        assert_eq!(asks(&cache, "a", HOUR, now, &response), None);
    }
}
