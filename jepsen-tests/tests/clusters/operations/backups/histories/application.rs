//! Random writes and changes of definitions, made in the cluster and in the model.

use anyhow::{Context as _, Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::HEAL_LIMIT;
use jepsen_tests::wait::until;
use rand::RngExt as _;
use serde_json::{Value, json};

use super::model::{AUDIT, Backlog, CARDS, Collection, Document, LISTS, MAIL, REMIND};
use super::{History, TENANTS, observe};

impl History<'_> {
    /// Does `count` things, and remembers the moment after each.
    pub async fn work(&mut self, count: usize) -> Result<()> {
        for _ in 0..count {
            let name = self.any_collection();
            match self.rng.random_range(0..24) {
                0 | 1 => self.change_options(&name).await?,
                2 => self.toggle_index(&name).await?,
                3 => self.toggle_reference().await?,
                4 => self.toggle_subscription(&name, MAIL).await?,
                5 => self.toggle_subscription(&name, AUDIT).await?,
                6 => self.run_jobs(&name).await?,
                _ => self.transact().await?,
            }
            self.remember().await?;
        }
        Ok(())
    }

    pub fn any_collection(&mut self) -> String {
        let index = self.rng.random_range(0..self.model.0.len());
        self.model.0.keys().nth(index).cloned().unwrap_or_default()
    }

    fn collection(&mut self, name: &str) -> Result<&mut Collection> {
        self.model.0.get_mut(name).context("no such collection")
    }

    pub async fn create(&mut self, name: &str) -> Result<()> {
        self.note(format!("create {name}"));
        self.model.0.insert(name.to_owned(), Collection::default());
        self.http.create_collection(name, &json!({"sortKey": true})).await?;
        self.change_options(name).await?;
        self.toggle_index(name).await?;
        for kind in [MAIL, if name == LISTS { REMIND } else { AUDIT }] {
            self.toggle_subscription(name, kind).await?;
        }
        self.era += 1;
        Ok(())
    }

    pub async fn delete(&mut self, name: &str) -> Result<()> {
        if self.model.0.remove(name).is_some() {
            self.note(format!("delete {name}"));
            self.http.delete(&format!("/admin/v1/collections/{name}")).expect(204).await?;
            self.era += 1;
        }
        Ok(())
    }

    async fn change_options(&mut self, name: &str) -> Result<()> {
        let forbidden = self.rng.random_bool(0.7).then(|| self.rng.random_range(0..12).to_string());
        let mut options = json!({
            "sortKey": true,
            "requirePreconditions": false,
            "changes": {"images": if self.rng.random() { "after" } else { "both" }},
            "maxPartitionBytes": self.rng.random_range(1_000_000..2_000_000),
        });
        let collection = self.collection(name)?;
        collection.options = serde_json::from_value(options.clone())?;
        options["rules"] = observe::rules(forbidden.as_deref());
        collection.forbidden = forbidden;
        self.note(format!("options of {name}: {options}"));
        self.http.patch(&format!("/admin/v1/collections/{name}"), &options).expect(200).await.map(drop)
    }

    async fn toggle_index(&mut self, name: &str) -> Result<()> {
        let path = format!("/admin/v1/collections/{name}/indexes/code");
        self.toggle(name, |collection| &mut collection.is_unique, &path, &observe::unique_index()).await
    }

    pub async fn toggle_reference(&mut self) -> Result<()> {
        let path = format!("/admin/v1/collections/{CARDS}/references/list");
        self.toggle(CARDS, |collection| &mut collection.refers, &path, &observe::reference()).await
    }

    /// Deletes a constraint, or creates it if the documents meet it.
    async fn toggle(
        &mut self,
        name: &str,
        flag: fn(&mut Collection) -> &mut bool,
        path: &str,
        definition: &Value,
    ) -> Result<()> {
        let mut next = self.model.clone();
        let exists = flag(next.0.get_mut(name).context("no such collection")?);
        let creates = !*exists;
        *exists = creates;
        if !next.is_consistent() {
            return Ok(());
        }
        self.model = next;
        self.note(format!("{} {path}", if creates { "create" } else { "delete" }));
        let http = &self.http;
        if !creates {
            http.delete(path).expect(204).await?;
            return until(HEAL_LIMIT, path, || http.get(path).expect(404)).await.map(drop);
        }
        // The name of a deleted one is free once every shard has closed it.
        until(HEAL_LIMIT, path, || async {
            let answer = http.put(path, definition).send().await?;
            ensure!(matches!(answer.json()?["state"].as_str(), Some("ready" | "enforced")), "{answer}");
            Ok(())
        })
        .await
    }

    async fn toggle_subscription(&mut self, name: &str, kind: &str) -> Result<()> {
        let path = format!("/admin/v1/subscriptions/{name}-{kind}");
        let subscriptions = &mut self.collection(name)?.subscriptions;
        if subscriptions.remove(kind).is_some() {
            self.note(format!("delete {path}"));
            return self.http.delete(&path).expect(204).await.map(drop);
        }
        subscriptions.insert(kind.to_owned(), Backlog::default());
        self.note(format!("create {path}"));
        self.http.put(&path, &observe::subscription(name, kind)).expect(201).await.map(drop)
    }

    async fn run_jobs(&mut self, name: &str) -> Result<()> {
        let kind = if self.rng.random() { MAIL } else { AUDIT };
        let Some(backlog) = self.collection(name)?.subscriptions.get_mut(kind) else { return Ok(()) };
        let expected = std::mem::take(backlog);
        self.note(format!("run the jobs of {name}-{kind}"));
        check_eq!(observe::backlog(&self.http, name, kind, true).await?, expected);
        Ok(())
    }

    fn new_document(&mut self, id: &str) -> Document {
        let mut number = |end: u32| self.rng.random_range(0..end).to_string();
        let fields = [
            ("title", number(u32::MAX)),
            ("owner", number(u32::MAX)),
            ("size", number(12)),
            ("list", number(2)),
            ("code", format!("{id}-{}", number(12))),
            ("at", "2999-01-01T00:00:00Z".to_owned()),
        ];
        fields.into_iter().map(|(field, value)| (field.to_owned(), value)).collect()
    }

    /// Writes a document of one or two ids. The definitions decide whether the cluster must refuse that.
    async fn transact(&mut self) -> Result<()> {
        let (first, count) = (self.rng.random_range(0..TENANTS), self.rng.random_range(1..=2));
        let (mut next, mut ops, mut is_allowed) = (self.model.clone(), Vec::new(), true);
        for id in (first..first + count).map(|tenant| (tenant % TENANTS).to_string()) {
            let name = self.any_collection();
            let key = (id.clone(), self.rng.random_range(0..if name == LISTS { 2 } else { 4 }).to_string());
            let (mut op, new) =
                (json!({"collection": name, "id": id, "sort": key.1}), self.new_document(&id));
            let document = match (next.document(&name, &key).cloned(), self.rng.random_range(0..8_usize)) {
                (Some(_), 0) => {
                    op["delete"] = json!(true);
                    None
                }
                (Some(mut old), choice @ 1..7) => {
                    let field = ["title", "owner"][choice % 2];
                    op["patch"] = json!({field: new[field]});
                    old.insert(field.to_owned(), new[field].clone());
                    Some(old)
                }
                _ => {
                    op["put"] = json!(new);
                    Some(new)
                }
            };
            is_allowed &= next.allows(&name, document.as_ref());
            next.write(&name, &key, document);
            is_allowed &= next.is_consistent();
            ops.push(op);
        }
        let answer = self.http.post("/v1:transact", &json!({"ops": ops})).send().await?;
        self.note(format!("{} for {}", answer.status, json!(ops)));
        if is_allowed {
            ensure!(answer.status == 200, "{answer}");
            self.model = next;
        } else {
            ensure!(matches!(answer.status, 409 | 422), "a definition should have refused this: {answer}");
        }
        Ok(())
    }
}
