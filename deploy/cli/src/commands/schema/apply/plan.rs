//! The steps from a cluster's definitions to a file's. An option that the file leaves out keeps its value.
//!
//! `--prune` deletes last, so that an old index serves queries until its replacement is ready. The limits on
//! indexes, references and subscriptions therefore count the old and the new ones together.

use std::fmt;

use anyhow::{Result, ensure};
use borough_proto::data::subscription::{IDLE_DROP_RULE, TYPES};
use borough_proto::rest::http_api::{Folding, IndexDefinition, ReferenceDefinition};
use borough_proto::wire::SubscriptionInfo;
use borough_query::index::conflict;
use borough_query::index::definition::is_same_index;
use borough_query::language::path;
use serde_json::Value;

use super::check;
use super::definitions::{Collection, Definitions, Members, rules, set, short, short_definition, text};
use super::usage::Usage;
use super::write::{assignments, inline};

const RETYPING: &str =
    "to change a field's type, prune its old indexes, convert the documents, and then add the new ones";

#[derive(Debug, Default)]
pub struct Plan {
    /// In the order in which they are taken.
    pub steps: Vec<Step>,
    pub warnings: Vec<String>,
    /// What the cluster has beyond the file, and keeps.
    kept: Vec<String>,
    /// What cannot be changed in place.
    obstacles: Vec<String>,
}

#[derive(Debug)]
pub struct Step {
    pub action: Action,
    /// Such as `create collection posts`.
    title: String,
    details: Vec<String>,
}

#[derive(Debug, Clone)]
pub enum Action {
    CreateCollection { name: String, options: Members },
    PatchCollection { name: String, options: Members },
    PutSubscription { name: String, options: Members },
    CreateIndex { collection: String, name: String, definition: IndexDefinition },
    PutReference { collection: String, name: String, definition: ReferenceDefinition },
    ReplaceReference { collection: String, name: String, definition: ReferenceDefinition },
    DeleteReference { collection: String, name: String },
    DeleteSubscription { name: String },
    DeleteIndex { collection: String, name: String },
    StopChanges { collection: String },
}

impl Action {
    pub fn removes(&self) -> bool {
        matches!(
            self,
            Self::DeleteReference { .. }
                | Self::DeleteSubscription { .. }
                | Self::DeleteIndex { .. }
                | Self::StopChanges { .. }
        )
    }

    /// A step may depend on those of a lower rank.
    fn rank(&self) -> u8 {
        match self {
            Self::CreateCollection { .. } | Self::PatchCollection { .. } => 0,
            Self::PutSubscription { .. } => 1,
            // The oldest index of a field decides on its case, and these were the oldest where the file was dumped.
            Self::CreateIndex { definition, .. } if definition.folding == Some(Folding::Ascii) => 2,
            Self::CreateIndex { .. } => 3,
            Self::PutReference { .. } | Self::ReplaceReference { .. } => 4,
            Self::DeleteReference { .. } => 5,
            Self::DeleteSubscription { .. } | Self::DeleteIndex { .. } => 6,
            Self::StopChanges { .. } => 7,
        }
    }
}

impl Step {
    pub fn failure(&self) -> String {
        format!("cannot {}, so the later steps were not taken", self.title)
    }

    /// For a request with this step and later ones whose outcome is open.
    pub fn doubt(&self) -> String {
        format!("cannot confirm the steps from `{}` on; apply the file again", self.title)
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Step { title, details, .. } in &self.steps {
            let colon = if details.is_empty() { "" } else { ": " };
            writeln!(f, "{title}{colon}{}", details.join(", "))?;
        }
        self.kept.iter().try_for_each(|kept| writeln!(f, "keep {kept}"))
    }
}

/// # Errors
/// Every reason why the cluster would refuse a step, as far as definitions show it.
pub fn make(wanted: &Definitions, current: &Definitions, usage: &Usage, prune: bool) -> Result<Plan> {
    // The cluster after the additions and before the removals.
    let (mut plan, mut merged) = (Plan::default(), current.clone());
    for (name, collection) in &wanted.collections {
        let found = current.collections.get(name);
        plan.collection(name, &collection.options, found.map(|found| &found.options), prune);
        plan.indexes(name, collection, found, prune);
        plan.conflicts(name, collection, found, usage, prune);
        plan.references(name, collection, found, usage, prune);
        let merged = merged.collections.entry(name.clone()).or_default();
        merged.options.extend(collection.options.clone());
        merged.indexes.extend(collection.indexes.clone());
        merged.references.extend(collection.references.clone());
    }
    for (name, options) in &wanted.subscriptions {
        let options = plan.subscription(name, options, current.subscriptions.get(name));
        merged.subscriptions.insert(name.clone(), options);
    }
    for (name, options) in &merged.subscriptions {
        let source = text(options, "collection").unwrap_or_default();
        let Some(collection) = wanted.collections.get(source) else { continue };
        let is_listed = wanted.subscriptions.contains_key(name);
        let is_migrating = usage.migrating.contains(name);
        if !is_listed && prune && !is_migrating {
            let action = Action::DeleteSubscription { name: name.clone() };
            plan.add(action, format!("delete subscription {name} and its backlog"), Vec::new());
        } else if collection.options.get("changes").is_some_and(Value::is_null) {
            plan.obstacles.push(format!("collection {source}: subscription {name} needs its changes"));
        } else if is_migrating {
            plan.kept.push(format!(
                "subscription {name} (a migration's way back; `borough subscription delete` ends it)"
            ));
        } else if !is_listed {
            plan.kept.push(format!("subscription {name} (not in the file; --prune deletes it)"));
        }
    }
    plan.obstacles.extend(check::mistakes(wanted, &merged));
    plan.obstacles.extend(check::expiring_targets(wanted, current));
    for (name, collection) in &wanted.collections {
        let mut misuses = check::misused_arrays(name, collection, current.collections.get(name));
        misuses.retain(|misuse| !plan.obstacles.contains(misuse));
        plan.obstacles.extend(misuses);
    }
    ensure!(plan.obstacles.is_empty(), "nothing was changed:\n  {}", plan.obstacles.join("\n  "));
    plan.steps.sort_by_key(|step| step.action.rank());
    Ok(plan)
}

impl Plan {
    fn add(&mut self, action: Action, title: String, details: Vec<String>) {
        self.steps.push(Step { action, title, details });
    }

    /// The members of `wanted` that differ from `current`. Notes the others that `current` has.
    fn compare(&mut self, subject: &str, wanted: &Members, current: &Members) -> Members {
        let mut others = short(current);
        others.retain(|member, _| !wanted.contains_key(member));
        if !others.is_empty() {
            self.kept.push(format!("{subject}: {} (not in the file)", assignments(&others).join(", ")));
        }
        let mut changed = wanted.clone();
        changed.retain(|member, _| set(wanted, member) != set(current, member));
        changed
    }

    fn collection(&mut self, name: &str, wanted: &Members, current: Option<&Members>, prune: bool) {
        let (subject, name) = (format!("collection {name}"), name.to_owned());
        let Some(current) = current else {
            let action =
                Action::CreateCollection { name, options: with_rule_changes(short(wanted), &Members::new()) };
            return self.add(action, format!("create {subject}"), assignments(&short(wanted)));
        };
        let mut current = current.clone();
        // A subscription turns them on, so they are no surprise.
        if !wanted.contains_key("changes") {
            current.shift_remove("changes");
        }
        let mut wanted = wanted.clone();
        if !prune && let Some(Value::Object(listed)) = wanted.get_mut("rules") {
            for (rule, condition) in rules(&current) {
                if !listed.contains_key(&rule) {
                    self.kept.push(format!("rule {name}/{rule} (not in the file; --prune deletes it)"));
                    listed.insert(rule, condition.into());
                }
            }
        }
        let mut options = self.compare(&subject, &wanted, &current);
        if options.contains_key("sortKey") {
            self.obstacles.push(format!(
                "{subject}: sortKey cannot be changed; use another name, and copy the documents with export and import"
            ));
        }
        if options.get("changes").is_some_and(Value::is_null) {
            options.shift_remove("changes");
            let action = Action::StopChanges { collection: name.clone() };
            self.add(action, format!("stop recording the changes of {subject}"), Vec::new());
            self.warnings.push(format!(
                "once {name} stops recording changes, saved positions in its feed are unusable"
            ));
        }
        if !options.is_empty() {
            let details = transitions(&options, &current);
            let options = with_rule_changes(options, &current);
            self.add(Action::PatchCollection { name, options }, format!("change {subject}"), details);
        }
    }

    fn indexes(&mut self, collection: &str, wanted: &Collection, current: Option<&Collection>, prune: bool) {
        for (name, definition) in &wanted.indexes {
            let details = assignments(&short_definition(definition));
            match current.and_then(|current| current.indexes.get(name)) {
                Some(found) if is_same_index(found, definition) => {}
                Some(found) => {
                    let conflicts = conflict::between((name, definition), (name, found));
                    let remedy = if conflicts.iter().any(|conflict| conflict.is_of_type) {
                        RETYPING
                    } else {
                        "give the new one another name, and --prune deletes the old one once that is ready"
                    };
                    self.obstacles.push(format!(
                        "index {collection}/{name}: cannot be changed from {{ {} }} to {{ {} }}; {remedy}",
                        assignments(&short_definition(found)).join(", "),
                        details.join(", ")
                    ));
                }
                None => {
                    let title = format!("create index {collection}/{name}");
                    let (collection, name) = (collection.to_owned(), name.clone());
                    self.add(
                        Action::CreateIndex { collection, name, definition: definition.clone() },
                        title,
                        details,
                    );
                }
            }
        }
        let existing = current.into_iter().flat_map(|current| &current.indexes);
        for (name, old) in existing.filter(|(name, _)| !wanted.indexes.contains_key(*name)) {
            if prune {
                if old.unique && !wanted.indexes.values().any(|new| is_same_index(new, old)) {
                    self.warnings.push(format!(
                        "once deleted, index {collection}/{name} no longer keeps values unique"
                    ));
                }
                let action = Action::DeleteIndex { collection: collection.to_owned(), name: name.clone() };
                self.add(action, format!("delete index {collection}/{name}"), Vec::new());
            } else {
                self.kept.push(format!("index {collection}/{name} (not in the file; --prune deletes it)"));
            }
        }
    }

    /// Programs expand a reference by its name, so a changed one is replaced instead of getting another name.
    fn references(
        &mut self,
        owner: &str,
        wanted: &Collection,
        current: Option<&Collection>,
        usage: &Usage,
        prune: bool,
    ) {
        for (name, definition) in &wanted.references {
            let found = current.and_then(|current| current.references.get(name));
            let (subject, details) =
                (format!("reference {owner}/{name}"), assignments(&short_definition(definition)));
            let (collection, name, mut definition) = (owner.to_owned(), name.clone(), definition.clone());
            let is_unenforced = usage.unenforced.contains(&(collection.clone(), name.clone()));
            let starts = definition.accepts_orphans() && is_unenforced;
            match found {
                None => self.add(
                    Action::PutReference { collection, name, definition },
                    format!("create {subject}"),
                    details,
                ),
                Some(found) if found.is_same_as(&definition) && !starts => {}
                Some(found) if checks_alike(found, &definition) => self.add(
                    Action::PutReference { collection, name, definition },
                    format!("change {subject}"),
                    details,
                ),
                Some(found) if prune => {
                    let was_enforced = found.on_delete.is_some() && !is_unenforced;
                    let binds = definition.on_delete.is_some() && definition.enforce_at_once != Some(false);
                    if was_enforced && binds {
                        definition.enforce_at_once = Some(true);
                        self.warnings
                            .push(format!("{subject} is not enforced for a moment while it is replaced"));
                    } else if found.on_delete.is_some() {
                        let until =
                            definition.on_delete.map_or("", |_| " until its documents are checked again");
                        self.warnings.push(format!("once replaced, {subject} is not enforced{until}"));
                    }
                    self.add(
                        Action::ReplaceReference { collection, name, definition },
                        format!("replace {subject}"),
                        details,
                    );
                }
                Some(found) => self.obstacles.push(format!(
                    "{subject}: cannot be changed from {{ {} }} to {{ {} }}; --prune replaces it",
                    assignments(&short_definition(found)).join(", "),
                    details.join(", ")
                )),
            }
        }
        let existing = current.into_iter().flat_map(|current| &current.references);
        for (name, old) in existing.filter(|(name, _)| !wanted.references.contains_key(*name)) {
            let subject = format!("reference {owner}/{name}");
            if !prune {
                self.kept.push(format!("{subject} (not in the file; --prune deletes it)"));
                continue;
            }
            if old.on_delete.is_some() && !wanted.references.values().any(|new| new.is_same_as(old)) {
                self.warnings.push(format!("once deleted, {subject} is no longer enforced"));
            }
            let action = Action::DeleteReference { collection: owner.to_owned(), name: name.clone() };
            self.add(action, format!("delete {subject}"), Vec::new());
        }
    }

    /// Compares each index that has yet to become ready with all that exist beside it until then.
    fn conflicts(
        &mut self,
        collection: &str,
        wanted: &Collection,
        current: Option<&Collection>,
        usage: &Usage,
        prune: bool,
    ) {
        let scoped = |name: &str| (collection.to_owned(), name.to_owned());
        let exists = |name: &str| current.is_some_and(|current| current.indexes.contains_key(name));
        let is_ready = |name: &str| exists(name) && !usage.building.contains(&scoped(name));
        let existing = current.into_iter().flat_map(|current| &current.indexes);
        let unlisted = existing.filter(|(name, _)| !wanted.indexes.contains_key(*name));
        let (mut others, pending): (Vec<_>, Vec<_>) =
            wanted.indexes.iter().partition(|(name, _)| is_ready(name));
        others.extend(unlisted);
        for (name, definition) in pending {
            for &(other, theirs) in &others {
                let is_pruned = prune && !wanted.indexes.contains_key(other);
                for found in conflict::between((name, definition), (other, theirs)) {
                    let message = format!("collection {collection}: {}", found.message);
                    // Only a ready index keeps documents from being converted.
                    let may_block = is_ready(other) && !usage.unused_fields.contains(&scoped(&found.field));
                    if found.is_of_type && (may_block || !is_pruned) {
                        self.obstacles.push(format!("{message}; {RETYPING}"));
                    } else if !is_pruned && (!exists(name) || !exists(other)) {
                        self.warnings.push(message);
                    }
                }
            }
            others.push((name, definition));
        }
    }

    /// Adds what `notBefore` implies, or the file would never match the cluster.
    fn fit_to_jobs(&mut self, subject: &str, wanted: &mut Members, current: Option<&Members>) {
        let effective = |member: &str| wanted.get(member).or_else(|| current?.get(member));
        let Some(field) = effective("notBefore").and_then(Value::as_str) else { return };
        let types = effective("types").and_then(Value::as_array);
        let kinds =
            TYPES.iter().filter(|(name, _)| types.is_none_or(|types| types.iter().any(|it| it == name)));
        let mut info = SubscriptionInfo {
            kinds: kinds.map(|&(_, kind)| kind.into()).collect(),
            not_before: Some(field.to_owned()),
            ..Default::default()
        };
        let checked = path::validate_plain(field, "notBefore").map_err(|invalid| invalid.to_string());
        if let Err(mistake) = checked.and_then(|()| info.fit_to_jobs().map_err(str::to_owned)) {
            self.obstacles.push(format!("{subject}: {mistake}"));
        }
        let types = TYPES.iter().filter(|(_, kind)| info.delivers(*kind)).map(|&(name, _)| name);
        wanted.insert("types".to_owned(), types.collect());
        wanted.insert("whenFull".to_owned(), "refuse".into());
    }

    /// Returns all options that the subscription will have.
    fn subscription(&mut self, name: &str, wanted: &Members, current: Option<&Members>) -> Members {
        let (subject, mut wanted) = (format!("subscription {name}"), wanted.clone());
        self.fit_to_jobs(&subject, &mut wanted, current);
        let when_full = text(&wanted, "whenFull").or_else(|| text(current?, "whenFull"));
        let refuses = when_full != Some("drop");
        if refuses && text(&wanted, "whenIdle") == Some("drop") {
            if !wanted.contains_key("whenFull") {
                self.obstacles.push(format!("{subject}: whenIdle {IDLE_DROP_RULE}"));
            }
            wanted.shift_remove("whenIdle");
        }
        let put =
            |options: &Members| Action::PutSubscription { name: name.to_owned(), options: options.clone() };
        let Some(current) = current else {
            self.add(put(&wanted), format!("create {subject}"), assignments(&short(&wanted)));
            return wanted;
        };
        if wanted.get("deadLetters").is_some_and(Value::is_null) {
            wanted.entry("maxAttempts").or_insert(Value::Null);
        }
        let changed = self.compare(&subject, &wanted, current);
        if changed.contains_key("collection") {
            self.obstacles.push(format!(
                "{subject}: belongs to collection {}, and cannot move; give the new one another name",
                text(current, "collection").unwrap_or_default()
            ));
        }
        let mut all = current.clone();
        all.extend(wanted);
        if refuses && text(&all, "whenIdle") == Some("drop") {
            all.shift_remove("whenIdle");
        }
        if !changed.is_empty() {
            self.add(put(&all), format!("change {subject}"), transitions(&changed, current));
        }
        all
    }
}

/// Whether both are enforced, and differ at most in their action.
pub fn checks_alike(one: &ReferenceDefinition, other: &ReferenceDefinition) -> bool {
    one.on_delete.and(other.on_delete).is_some_and(|action| one.clone().on_delete(action).is_same_as(other))
}

/// Replaces the `rules` of `options` with their differences from the `current` ones, so that a run undoes no concurrent
/// change of another rule.
fn with_rule_changes(mut options: Members, current: &Members) -> Members {
    let (before, after) = (rules(current), rules(&options));
    if options.shift_remove("rules").is_some() {
        let changed = before.keys().chain(after.keys()).filter(|&rule| before.get(rule) != after.get(rule));
        let changes: Members = changed.map(|rule| (rule.clone(), after.get(rule).cloned().into())).collect();
        options.insert("ruleChanges".to_owned(), changes.into());
    }
    options
}

fn transitions(changed: &Members, current: &Members) -> Vec<String> {
    let transition = |(member, value): (&String, &Value)| {
        format!("{member} = {} (was {})", inline(value), inline(current.get(member).unwrap_or(&Value::Null)))
    };
    changed.iter().map(transition).collect()
}
