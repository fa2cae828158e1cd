//! Requests for a leader that the caller cannot reach.

use super::*;

/// Node 1 leads and is unreachable, node 2 is of a build that cannot relay, node 3 relays `answer`.
async fn cluster(answer: Act) -> Cluster {
    let Act::Answer(answer) = answer else { panic!("not an answer") };
    Cluster::start(3, move |node, request| match node {
        1 => Act::Break,
        3 if request.unreachable == [1] => Act::Relay(1, answer.clone()),
        _ => fault(Fault::not_leader(Some(NodeId(1)))),
    })
    .await
}

#[tokio::test]
async fn a_write_finds_a_relay_and_keeps_its_sequence() {
    let cluster = cluster(written()).await;
    for sequence in 1..=10 {
        let answer = cluster.forwarder.write(SHARD, units(), within(60_000)).await.unwrap();
        assert_eq!(answer.node, NodeId(1));
        let seen = std::mem::take(&mut *cluster.seen.lock());
        let (_, relayed) = seen.iter().rfind(|(node, _)| *node == 3).unwrap();
        assert_eq!(session(relayed).sequence, sequence);
    }
}

#[tokio::test]
async fn a_relayed_refusal_names_the_leader() {
    let cluster = cluster(fault(Fault { leader_node: 1, ..Fault::new(FaultCode::DiskFull, "full") })).await;
    let error = cluster.forwarder.write(SHARD, units(), within(60_000)).await.unwrap_err();
    assert_eq!((error.why, error.node), (Why::DiskFull, Some(NodeId(1))));
}

#[tokio::test]
async fn relayed_faults_are_retried_with_pauses() {
    let refusal = || data_reply::Result::Fault(Fault::not_leader(None));
    let script =
        move |node, _: &wire::DataRequest| if node == 1 { Act::Break } else { Act::Relay(1, refusal()) };
    let cluster = Cluster::start(2, script).await;
    let error = cluster.forwarder.read(SHARD, read(), within(500)).await.unwrap_err();
    assert!(error.attempts < 50, "{error}");
}
