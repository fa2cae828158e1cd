//! Compiles the `.proto` files without a system `protoc`.
//!
//! Messages in `proto/stored` reach a disk or a backup, so they only grow, and every release's must stay readable.
//! Those in `proto/rpc` only travel between processes, and must suit the previous release.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut files = Vec::new();
    for folder in ["proto/stored", "proto/rpc"] {
        for entry in std::fs::read_dir(folder)? {
            files.push(entry?.path());
        }
    }
    files.sort();
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(files, ["proto"])?;
    // Maps are ordered, because the catalog is replicated as bytes (I5). `Bytes` shares a document's bytes
    // from socket to log to follower instead of copying them.
    tonic_prost_build::configure()
        .bytes(".borough.v1")
        .btree_map(".borough.v1")
        // Rare parts stay out of line, so that plain writes move few bytes.
        .boxed(".borough.v1.Command.install")
        .boxed(".borough.v1.Command.raise")
        .boxed(".borough.v1.ClusterMap.promoted")
        .boxed(".borough.v1.MapUpdate.promoted")
        .boxed(".borough.v1.CopyRecord.backlog")
        .boxed(".borough.v1.CopyRecord.origin")
        .boxed(".borough.v1.Command.reshard_task")
        .boxed(".borough.v1.Reshard.seeds")
        .boxed(".borough.v1.Resharding.reviving")
        .boxed(".borough.v1.Op.action.update")
        .boxed(".borough.v1.Op.action.delete_all")
        .boxed(".borough.v1.Op.options")
        .boxed(".borough.v1.OpOptions.restored")
        .boxed(".borough.v1.ChangeRecord.restored")
        .boxed(".borough.v1.OpReply.hint")
        .boxed(".borough.v1.OpReply.culprit")
        .boxed(".borough.v1.IndexScan.select")
        .boxed(".borough.v1.IndexScan.moment")
        .boxed(".borough.v1.Select.gap")
        .boxed(".borough.v1.Select.words")
        .boxed(".borough.v1.Select.shortcut")
        .boxed(".borough.v1.IndexScanReply.groups")
        .boxed(".borough.v1.Unit.step")
        .boxed(".borough.v1.Unit.checked_cascades")
        .boxed(".borough.v1.Unit.filter")
        .boxed(".borough.v1.UnitReply.step")
        .boxed(".borough.v1.UnitReply.leases")
        .boxed(".borough.v1.Command.subscription_task")
        .boxed(".borough.v1.DataReply.result.subscription")
        .boxed(".borough.v1.Command.index_task")
        .boxed(".borough.v1.Backfill.claims")
        .boxed(".borough.v1.StepReply.unfinished")
        .boxed(".borough.v1.Command.change_task")
        .type_attribute(".borough.v1.Txn", "#[derive(PartialOrd, Ord)]")
        .type_attribute(".borough.v1.DocumentKey", "#[derive(PartialOrd, Ord)]")
        // prost leaves these out for a repeated message, but programs may rely on those of `OpOptions`.
        .type_attribute(".borough.v1.InSteps", "#[derive(Eq, Hash)]")
        .type_attribute(".borough.v1.OpOptions", "#[derive(Eq, Hash)]")
        .compile_fds(descriptors)?;
    Ok(())
}
