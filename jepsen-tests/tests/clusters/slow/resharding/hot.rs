//! A split and a merge end while the same large documents keep changing.

use std::cell::Cell;

use anyhow::{Context as _, Result};
use futures::future::try_join_all;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::reshard;
use serde_json::json;

use super::{COPY_RATE, one_shard};

/// Each is larger than a page of the journal.
const DOCUMENTS: usize = 4;
/// Together they change the documents faster than pages are copied.
const WRITERS: usize = 6 * DOCUMENTS;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_split_and_a_merge_end_while_large_documents_keep_changing() -> Result<()> {
    // At this rate, the writers fill the journal before the copy reaches it.
    let cluster = one_shard(1, &[(COPY_RATE, "1048576")]).await?;
    let (http, working) = (&cluster.http(), &Cell::new(true));
    for id in 0..DOCUMENTS {
        http.put(&format!("/v1/users/{id}"), &json!({"n": 0, "pad": "x".repeat(300_000)}))
            .expect(201)
            .await?;
    }
    let writers = (0..WRITERS).map(async |writer| {
        let id = writer % DOCUMENTS;
        let request = json!({"ops": [{"collection": "users", "id": id.to_string(), "add": {"n": 1}}]});
        let mut count = 0_u64;
        while working.get() {
            // Tests share the machine, so a request may take long.
            http.post("/v1:transact", &request).header("borough-timeout-ms", "20000").expect(200).await?;
            count += 1;
        }
        anyhow::Ok(count)
    });
    let split_and_merge = async {
        let halves = reshard::run(http, 0, false).await?;
        reshard::run(http, halves[0], true).await.map(|_| working.set(false))
    };
    let (counts, ()) =
        tokio::try_join!(try_join_all(writers), split_and_merge).with_context(|| cluster.logs(10))?;
    for id in 0..DOCUMENTS {
        let count: u64 = counts.iter().skip(id).step_by(DOCUMENTS).sum();
        check_eq!(
            http.get(&format!("/v1/users/{id}")).expect(200).await?.json()?["n"],
            count,
            "document {id}"
        );
    }
    Ok(())
}
