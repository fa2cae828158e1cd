//! Undoing an interval in place. These cases share the cluster of `partitions::guards`.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_backup::{Point, Storage, in_place};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT};
use jepsen_tests::wait::until;
use serde_json::json;

use super::Shell;
use super::moments::moment;

/// Runs these commands, and returns a moment after them.
async fn run(shell: &Shell, lines: &[&str]) -> Result<u64> {
    for line in lines {
        shell.ok(line).await?;
    }
    moment().await
}

fn has_all(printed: &str, texts: &[&str]) -> Result<()> {
    let missing = texts.iter().find(|&text| !printed.contains(text));
    missing.map_or(Ok(()), |text| Err(anyhow::anyhow!("{text:?} is not in {printed}")))
}

pub async fn later_writes(shell: &Shell) -> Result<()> {
    let start = run(
        shell,
        &[
            "collection create people",
            r#"put people ada {"mail":"a","n":12345678901234567890123,"home":{"city":"x","zip":1}}"#,
            r#"put people bob {"mail":"b","name":"Bob"}"#,
            "backup run --to @",
            r#"put people gone {"mail":"g"}"#,
            r#"put people reborn {"mail":"r"}"#,
        ],
    )
    .await?;
    let end = run(
        shell,
        &[
            r#"put people ada {"n":12345678901234567890123,"home":{"city":"?","zip":1}}"#,
            "backup run --to @",
            r#"put people bob {"mail":"?","name":"?"}"#,
            "cluster split 0 --wait",
            "delete people gone",
            "backup run --to @ --full",
            "delete people reborn",
            "put people junk {}",
            "put people used {}",
        ],
    )
    .await?;
    run(
        shell,
        &[
            r#"put people ada {"n":12345678901234567890123,"home":{"city":"?","zip":2},"new":1}"#,
            r#"put people bob {"mail":"newer","name":"?"}"#,
            r#"put people reborn {"mail":"newer"}"#,
            r#"put people used {"n":1}"#,
            "put people newest {}",
        ],
    )
    .await?;
    let (line, damaged) = (
        format!("restore --from @ --at {start} --until {end} --collection people"),
        shell.export("people").await?,
    );
    shell.fails(&format!("restore --from @ --at {end} --until {start}"), "is not after").await?;
    shell.fails(&format!("{line} --fields name,mial --yes"), "has the field mial").await?;
    shell.says(&format!("{line} --dry-run"), "people: add 1, change 2, delete 1, keep 3").await?;
    check_eq!(shell.export("people").await?, damaged);

    shell
        .says(&format!("{line} --fields home.city,name --yes"), "people: add 0, change 2, delete 0\n")
        .await?;
    shell.says("get people ada", r#""n":12345678901234567890123,"home":{"city":"x","zip":2}"#).await?;
    // The second run finds nothing more to write.
    for expected in ["restored 3 documents", "add 0, change 0, delete 0, keep 3"] {
        let printed = shell.fails(&format!("{line} --yes"), expected).await?;
        has_all(
            &printed,
            &[
                r#""bob": mail changed again"#,
                r#""reborn": it was created again"#,
                r#""used": it was changed"#,
            ],
        )?;
    }
    let restored = shell.export("people").await?;
    has_all(
        &restored,
        &[
            r#""mail":"a","n":12345678901234567890123,"home":{"city":"x","zip":2},"new":1}"#,
            r#""mail":"newer","name":"Bob""#,
            r#""mail":"g""#,
            r#""mail":"newer"}"#,
            r#""n":1}"#,
        ],
    )?;
    check_eq!(restored.matches(r#""record""#).count(), 6, "{restored}");
    Ok(())
}

pub async fn changed_back(shell: &Shell) -> Result<()> {
    const DAMAGE: &str = r#"put flags ada {"active":false,"n":2}"#;
    let start = run(
        shell,
        &[
            "collection create flags",
            r#"put flags ada {"active":true,"n":1}"#,
            "put flags twice {}",
            "put flags back {}",
        ],
    )
    .await?;
    let end = run(shell, &[DAMAGE, "delete flags twice", "delete flags back", "put flags new {}"]).await?;
    // Some of these changes are in a backup, and the cluster holds the others.
    run(
        shell,
        &[
            r#"patch flags ada {"active":true}"#,
            "put flags twice {}",
            "backup run --to @",
            DAMAGE,
            "delete flags twice",
            r#"put flags new {"n":1}"#,
            "put flags new {}",
        ],
    )
    .await?;
    let line = format!("restore --from @ --at {start} --until {end} --collection flags --yes");
    let printed = shell.fails(&line, "add 1, change 1, delete 0, keep 3").await?;
    has_all(
        &printed,
        &[r#""ada": active changed"#, r#""twice": it was deleted"#, r#""new": it was changed"#],
    )?;
    shell.says("get flags ada", r#""active":false,"n":1"#).await?;
    shell.ok("delete flags back").await?;
    has_all(&shell.fails(&line, "add 0, change 0, delete 0, keep 4").await?, &[r#""back": it was deleted"#])
}

pub async fn expired(shell: &Shell) -> Result<()> {
    let start =
        run(shell, &["collection create logins", r#"put logins ada {"pw":"old"}"#, "put logins bob {}"])
            .await?;
    let end = run(shell, &[r#"put logins ada {"pw":"old"} --ttl 6"#, "put logins bob {} --ttl 6"]).await?;
    run(shell, &[r#"patch logins ada {"pw":"new"}"#, "delete logins bob"]).await?;
    until(HEAL_LIMIT, "the expiry", || shell.fails("get logins ada", "")).await?;
    let line = format!("restore --from @ --at {start} --until {end} --collection logins --yes");
    has_all(&shell.fails(&line, "add 1, change 0, delete 0, keep 1").await?, &[r#""bob": it was deleted"#])?;
    shell.says("get logins ada", r#""pw":"new""#).await?;
    shell.says(&format!("{line} --partition ada"), "nothing to restore").await.map(drop)
}

pub async fn unrecorded(cluster: &Cluster) -> Result<()> {
    let shell = &Shell::new(cluster, "unrecorded");
    let start = run(shell, &["collection create notes", "backup run --to @", "put notes a {}"]).await?;
    let end = run(shell, &["delete notes a"]).await?;
    let line = format!("restore --from @ --at {start} --until {end} --collection notes --yes");
    run(shell, &["backup run --to @ --one-off"]).await?;
    shell.fails(&line, "cannot read the changes after").await?;
    run(shell, &["collection delete notes --yes", "collection create notes"]).await?;
    shell.fails(&line, "its later changes are unknown").await.map(drop)
}

pub async fn transactions(cluster: &Cluster, shell: &Shell) -> Result<()> {
    let start = run(shell, &["collection create bills", "collection create stock"]).await?;
    let put = |collection: &str, id: &str| json!({"collection": collection, "id": id, "put": {}});
    // The first is within one shard, and the others have many ids.
    let many = |collection: &str, prefix: &str| {
        Vec::from_iter((0..8).map(|id| put(collection, &format!("{prefix}{id}"))))
    };
    let across = [many("bills", "x"), many("stock", "y")].concat();
    for ops in [vec![put("bills", "one"), put("stock", "one")], across, many("bills", "whole")] {
        cluster.http().post("/v1:transact", &json!({"ops": ops})).expect(200).await?;
    }
    let end = format!("--until {}", moment().await?);
    for (flags, partial) in [
        ("--partition one --collection bills".to_owned(), 1),
        ("--partition one".to_owned(), 0),
        ("--partition whole0".to_owned(), 1),
        (format!("{end} --collection bills"), 2),
        (format!("{end} --partition x0"), 1),
        (end, 0),
    ] {
        let printed = shell.ok(&format!("restore --from @ --at {start} {flags} --dry-run")).await?;
        check_eq!(printed.matches("undone only in part").count(), partial, "{flags}: {printed}");
    }
    Ok(())
}

pub async fn across_ids(cluster: &Cluster, shell: &Shell) -> Result<()> {
    let http = cluster.http();
    run(shell, &["collection create staff", "index create staff desk --field desk --unique --wait"]).await?;
    // Together they are too large for one read, and for the memory of a list.
    let employee = |id: u32, desk: u32| json!({"id": id.to_string(), "desk": desk.to_string(), "cv": "x".repeat(700_000)});
    for id in 0..10 {
        http.put(&format!("/v1/staff/{id}"), &employee(id, id)).expect(201).await?;
    }
    let start = moment().await?;
    // Two swap their desks, and each of the others takes that of the next.
    for (id, desk) in [(0, 99), (1, 0), (0, 1)].into_iter().chain((2..10).rev().map(|id| (id, id + 1))) {
        http.put(&format!("/v1/staff/{id}"), &employee(id, desk)).expect(200).await?;
    }
    let line = format!("restore --from @ --at {start} --until {} --collection staff --yes", moment().await?);
    shell.says(&line, "restored 10 documents").await?;
    shell.says(&line, "nothing to restore").await?;
    for id in 0..10 {
        ensure!(http.document(&format!("/v1/staff/{id}")).await? == Some(employee(id, id)), "{id} differs");
    }
    Ok(())
}

pub async fn repeated(cluster: &Cluster, shell: &Shell) -> Result<()> {
    let start = run(
        shell,
        &[
            "collection create seats",
            r#"put seats a {"row":"1"}"#,
            r#"put seats b {"row":"2"}"#,
            "index create seats row --field row --unique --wait",
        ],
    )
    .await?;
    let end = run(shell, &["delete seats a", "delete seats b", r#"put seats c {"row":"3"}"#]).await?;
    let connection = borough_backup::connect(cluster.seeds(), None, None, HEAL_LIMIT)?;
    let (client, storage) = (&connection.client, &Storage::directory(&shell.backup)?);
    let typed_time = start.to_string();
    let options = in_place::Options {
        point: Point::Moment(start),
        until_ms: Some(end),
        typed_until: Some("now"),
        typed_time: Some(&typed_time),
        collections: vec!["seats"],
        ..Default::default()
    };
    let preview = Box::pin(in_place::preview(client, storage, &options, &drop)).await?;
    shell.ok(r#"put seats later {"row":"1"}"#).await?;
    // This stops like a killed command, whose lease has run out.
    let stop = async || {
        Box::pin(in_place::apply(client, &preview, &drop, drop)).await?;
        let name = client.in_place_restores().await?.pop().context("not recorded")?.name;
        client.lease(&name, "restore", Duration::ZERO).await?;
        until(HEAL_LIMIT, "a condition", || shell.fails("doctor", "--collection seats`, or abandon it")).await
    };
    Box::pin(stop()).await?;
    shell.says("restore --from @ --abandon", "--collection seats").await?;
    shell.fails("restore --from @ --abandon", "no restore in place is unfinished").await?;
    Box::pin(stop()).await?;

    // A new `now` would undo the creation of `later`.
    let line = format!("restore --from @ --at {start} --until now --collection seats --yes");
    has_all(&shell.fails(&line, r#"skipped seats "a""#).await?, &["resuming"])?;
    shell.ok(r#"put seats later {"row":"4"}"#).await?;
    shell.says(&line, "restored 1 document").await?;
    shell.says("get seats later", "4").await?;
    ensure!(client.in_place_restores().await?.iter().all(|one| !one.command.contains("seats")));
    Ok(())
}
