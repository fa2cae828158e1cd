//! Requests that meet the window. Nothing sweeps it here, so a place stays taken until the test frees it.

use std::pin::pin;

use axum::body::Body;
use bytes::Bytes;
use futures::future::join_all;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::World;
use crate::config::{Config, LimitsConfig};
use crate::fair::Client;
use crate::fair::window::{LOAD_MIN, Ticket};

const PATIENT: &[(&str, &str)] = &[("borough-timeout-ms", "60000")];

/// A router that has its map.
async fn world(limits: LimitsConfig) -> World {
    let world = World::with(Config { limits, ..Config::default() }).await;
    assert_eq!(world.send("GET", "/v1/users/a", PATIENT, "").await.status, 404);
    world
}

/// Turns the window on, and fills it in the name of the client that the tests' requests come from.
fn fill(world: &World) -> Ticket<'_> {
    let enter = |client| {
        let ticket = world.app.window.ticket(client);
        assert!(ticket.enter(LOAD_MIN).is_none());
        ticket
    };
    drop((enter(Client::default()), enter(Client(1 << 63))));
    enter(Client::default())
}

/// Drives `requests`, which must not end, until `condition` holds.
async fn until(requests: impl Future, condition: impl Fn() -> bool) {
    let holds = async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        _ = requests => panic!("the requests did not wait"),
        () = holds => {}
    }
}

#[tokio::test]
async fn a_parked_request_waits_for_a_place_and_admin_calls_do_not() {
    let world = world(LimitsConfig::default()).await;
    let (place, asked) = (fill(&world), world.node.store.lock().requests.len());
    let mut put = Box::pin(world.send("PUT", "/v1/users/a", PATIENT, "{}"));
    let cancelled = Box::pin(world.send("PUT", "/v1/users/b", PATIENT, "{}"));
    until(futures::future::join(put.as_mut(), cancelled), || world.app.window.parked() == 2).await;
    assert_eq!((world.app.window.parked(), world.app.in_flight()), (1, 0));
    assert_eq!(world.send("GET", "/admin/v1/cluster", PATIENT, "").await.status, 200);
    assert_eq!(world.node.store.lock().requests.len(), asked);
    drop(place);
    assert_eq!(put.await.status, 201);
    assert_eq!(world.send("GET", "/v1/users/b", PATIENT, "").await.status, 404);
}

#[tokio::test]
async fn a_request_that_gets_no_place_is_refused_as_not_applied_only_in_a_long_queue() {
    let long = world(LimitsConfig { queue_length_min: 0, ..LimitsConfig::default() }).await;
    let (_place, asked) = (fill(&long), long.node.store.lock().requests.len());
    let reply = long.send("PUT", "/v1/users/a", &[("borough-timeout-ms", "100")], "{}").await;
    assert_eq!((reply.status, reply.json()["outcome"].as_str()), (503, Some("not-applied")));
    assert_eq!(reply.json()["type"], "urn:borough:problem:overloaded");
    assert_eq!((long.app.window.parked(), long.node.store.lock().requests.len()), (0, asked));

    // Half of one connection is no room to park.
    let short = world(LimitsConfig { connections_max: 1, ..LimitsConfig::default() }).await;
    let _place = fill(&short);
    assert_eq!(short.send("PUT", "/v1/users/a", PATIENT, "{}").await.status, 201);
}

#[tokio::test]
async fn an_upload_takes_its_place_only_once_it_has_arrived() {
    const UPLOADS: usize = 20;
    let world = world(LimitsConfig::default()).await;
    let (app, paths) = (&world.app, Vec::from_iter((0..UPLOADS).map(|nth| format!("/v1/users/{nth}"))));
    drop(fill(&world));
    let (senders, bodies): (Vec<_>, Vec<_>) =
        (0..UPLOADS).map(|_| mpsc::channel::<Result<Bytes, std::io::Error>>(1)).unzip();
    let uploads = paths.iter().zip(bodies);
    let mut uploads = pin!(join_all(uploads.map(|(path, body)| {
        world.send("PUT", path, PATIENT, Body::from_stream(ReceiverStream::new(body)))
    })));
    until(uploads.as_mut(), || app.in_flight() + app.window.parked() == UPLOADS).await;
    assert_eq!(app.window.parked(), 0);
    let place = fill(&world);
    for sender in senders {
        sender.try_send(Ok("{}".into())).unwrap();
    }
    until(uploads.as_mut(), || app.window.parked() == UPLOADS).await;
    drop(place);
    assert!(uploads.await.iter().all(|reply| reply.status == 201));
}

#[tokio::test]
async fn the_nodes_can_tell_the_writes_of_different_clients_apart() {
    let mut config = Config::default();
    config.rate_limit.trust_forwarded = true;
    let (world, mut callers) = (World::with(config).await, Vec::new());
    for address in ["192.0.2.1", "192.0.2.2", "192.0.2.1"] {
        let headers = [("borough-timeout-ms", "60000"), ("x-forwarded-for", address)];
        assert!(world.send("PUT", "/v1/users/a", &headers, "{}").await.status < 300);
        callers.push(world.node.store.lock().requests.last().unwrap().caller);
    }
    assert!(callers[0] != callers[1] && callers[0] == callers[2], "{callers:?}");
}
