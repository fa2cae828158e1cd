//! Logs for the kinds of commands and refusals that only tests of whole clusters reach, which note no entries.

use borough_proto::cluster::format;
use borough_proto::limits::{DOCUMENT_BYTES_MAX, RETURNED_BYTES_MAX};
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::op::Action;
use borough_proto::wire::subscription_task::Task;
use borough_proto::wire::{self, backup_change, reshard_change, security_change, step, subscription_change};
use bytes::Bytes;
use prost::Message;

use crate::log::{Entry, Log};

pub fn logs() -> [Log; 3] {
    let catalog = Some(Bytes::new());
    [
        Log { name: "written refusals".to_owned(), catalog: None, entries: entries(refusals()) },
        Log { name: "written tasks".to_owned(), catalog: None, entries: entries(tasks()) },
        Log { name: "written catalog".to_owned(), catalog, entries: entries(catalog_commands()) },
    ]
}

fn entries<M: Message>(commands: Vec<M>) -> Vec<Entry> {
    let entry =
        |(index, command): (u64, M)| Entry { index, command: command.encode_to_vec().into(), hash: 0 };
    (1..).zip(commands).map(entry).collect()
}

fn op(id: &str, action: Action) -> wire::Op {
    wire::Op { collection: 1, id: id.to_owned(), action: Some(action), ..Default::default() }
}

fn put(id: &str, document: String) -> wire::Op {
    op(id, Action::Put(wire::Put { document: document.into(), flags: 0 }))
}

fn command(ops: Vec<wire::Op>) -> wire::Command {
    wire::Command { units: vec![wire::Unit { ops, ..Default::default() }], ..Default::default() }
}

fn refusals() -> Vec<wire::Command> {
    let document = format!(r#"{{"name":"Ada","text":"{}"}}"#, "x".repeat(DOCUMENT_BYTES_MAX / 2));
    let fields =
        vec![wire::AddField { path: "name".to_owned(), amount: "1".to_owned(), ..Default::default() }];
    let check =
        |options| wire::Op { options: Some(Box::new(options)), ..op("a", Action::Check(Default::default())) };
    let returning = check(wire::OpOptions { returns: true, ..Default::default() });
    let testing =
        check(wire::OpOptions { condition: Some(r#"text LIKE "%y%""#.to_owned()), ..Default::default() });
    let reads = RETURNED_BYTES_MAX / document.len() + 1;
    vec![
        command(vec![put("a", document)]),
        command(vec![op("a", Action::Add(wire::Add { fields }))]),
        command(vec![returning; reads]),
        wire::Command { work_max: Some(1), ..command(vec![testing]) },
    ]
}

fn tasks() -> Vec<wire::Command> {
    let task = |task| {
        let task = wire::SubscriptionTask { subscription: 1, task: Some(task) };
        wire::Command { subscription_task: Some(Box::new(task)), ..Default::default() }
    };
    let letter = wire::Op { collection: 2, sort: Some("1".to_owned()), ..put("a", "{}".to_owned()) };
    let item = wire::redrive::Item {
        sort: "1".to_owned(),
        // The letter is the first operation of entry 1.
        version: 1 << 16,
        record: Some(wire::ChangeRecord { collection: 1, id: "a".to_owned(), ..Default::default() }),
        kind: wire::ChangeKind::Created.into(),
    };
    let close = wire::Step { kind: Some(step::Kind::CloseIndex(3)), ..Default::default() };
    vec![
        command(vec![letter]),
        task(Task::Define(wire::SubscriptionInfo {
            id: 1,
            revision: 1,
            collection: 1,
            ..Default::default()
        })),
        task(Task::Redrive(wire::Redrive { collection: 2, items: vec![item] })),
        wire::Command {
            units: vec![wire::Unit { step: Some(Box::new(close)), ..Default::default() }],
            ..Default::default()
        },
    ]
}

fn catalog_commands() -> Vec<wire::CatalogCommand> {
    let node =
        Some(wire::JoinRequest { version: format!("0.0.0+f{}.run", format::CURRENT), ..Default::default() });
    let backup = |action| {
        Change::Backup(wire::BackupChange {
            stamp_ms: 1,
            name: "b".to_owned(),
            keep_ms: 1000,
            action: Some(action),
            ..Default::default()
        })
    };
    let security = |action| Change::Security(wire::SecurityChange { action: Some(action) });
    let subscription = |action| {
        Change::Subscription(wire::SubscriptionChange { name: "s".to_owned(), action: Some(action) })
    };
    let token =
        wire::TokenInfo { name: "t".to_owned(), rights: vec!["read".to_owned()], ..Default::default() };
    let split = reshard_change::Action::Start(reshard_change::Start {
        sources: vec![0],
        nodes: vec![1],
        ..Default::default()
    });
    let collections = vec![wire::CollectionInfo { name: "restored".to_owned(), ..Default::default() }];
    let changes = [
        Change::Init(wire::InitCatalog {
            shards: 1,
            replicas: 3,
            node,
            meta_replica: 1,
            ..Default::default()
        }),
        Change::SetChanges(wire::SetChanges { collection: 1, images: Some(1) }),
        Change::SetReplicas(wire::SetReplicas { replicas: 2, stamp_ms: 1 }),
        backup(backup_change::Action::Lease("one".to_owned())),
        backup(backup_change::Action::Lease("other".to_owned())),
        backup(backup_change::Action::StartChain(true)),
        backup(backup_change::Action::RenewChain(wire::LastBackup { time_ms: 1, ..Default::default() })),
        security(security_change::Action::CreateToken(token)),
        security(security_change::Action::RequireTokens(Default::default())),
        security(security_change::Action::RevokeToken("t".to_owned())),
        security(security_change::Action::RevokeCertificate(Default::default())),
        subscription(subscription_change::Action::Put(wire::SubscriptionInfo {
            collection: 1,
            ..Default::default()
        })),
        subscription(subscription_change::Action::Delete(true)),
        Change::Confirmed(u64::MAX),
        // The restore cancels the split, and says so.
        Change::Reshard(wire::ReshardChange { action: Some(split), ..Default::default() }),
        backup(backup_change::Action::BeginRestore(wire::BeginRestore { collections, ..Default::default() })),
        Change::SetReplicas(wire::SetReplicas { replicas: 1, stamp_ms: 1 }),
    ];
    changes.into_iter().map(|change| wire::CatalogCommand { change: Some(change) }).collect()
}
