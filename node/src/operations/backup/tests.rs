//! The phases of a cut in one shard, under a paused clock.

use std::time::Duration;

use borough_state::tests::{command, put, unit};
use wire::barrier_request::Phase;

use super::*;
use crate::raft::proposal;
use crate::shard::tests::Alone;

async fn phase(alone: &Alone, phase: Phase, attempt: u64) -> Result<u64, String> {
    let request = wire::BarrierRequest { phase: phase.into(), term: 1, attempt, shards: vec![0] };
    let reply = phases::serve(&alone.node, &request).await;
    reply.shards.first().map(|shard| shard.position).ok_or(reply.refused)
}

#[tokio::test(start_paused = true)]
async fn writes_wait_until_the_cut_is_confirmed() {
    let alone = Alone::start(Duration::from_millis(1)).await;
    phase(&alone, Phase::Close, 1).await.unwrap();
    tokio::join!(alone.write(1, vec![put("a", "{}")]), async {
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert_eq!(alone.shard.machine.header().documents, 0);
        phase(&alone, Phase::Confirm, 1).await.unwrap();
    });
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_cut_fails_only_if_a_write_got_through() {
    let alone = Alone::start(Duration::from_secs(1)).await;
    phase(&alone, Phase::Close, 1).await.unwrap();
    phase(&alone, Phase::Confirm, 1).await.unwrap();
    phase(&alone, Phase::Close, 2).await.unwrap();
    alone.write(1, vec![put("a", "{}")]).await;
    assert!(phase(&alone, Phase::Confirm, 2).await.unwrap_err().contains("limits.cut-hold-max"));
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_write_that_raced_with_closing_voids_the_cut() {
    let alone = Alone::start(Duration::from_millis(1)).await;
    phase(&alone, Phase::Close, 1).await.unwrap();
    let write = proposal(&command(1, vec![unit(vec![put("a", "{}")])]));
    alone.shard.group.propose_with(write, true).await.unwrap();
    assert!(phase(&alone, Phase::Confirm, 1).await.is_err());
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn only_the_newest_attempt_is_confirmed() {
    let alone = Alone::start(Duration::from_millis(1)).await;
    phase(&alone, Phase::Close, 1).await.unwrap();
    phase(&alone, Phase::Close, 3).await.unwrap();
    for (late, attempt) in [(Phase::Close, 2), (Phase::Close, 3), (Phase::Confirm, 1), (Phase::Confirm, 4)] {
        assert!(phase(&alone, late, attempt).await.is_err(), "{late:?} {attempt}");
    }
    assert_eq!(phase(&alone, Phase::Close, 2).await.unwrap_err(), "shard 0: another backup took over");
    phase(&alone, Phase::Confirm, 3).await.unwrap();
    alone.end().await;
}
