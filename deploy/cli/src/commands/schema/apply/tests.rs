//! Reading, writing and planning, without a cluster.

use borough_proto::rest::http_api::Backlog;
use serde_json::json;

use super::usage::Usage;
use super::{backlogs, definitions, plan, read, write};

const FILE: &str = r#"[collections.articles]
defaultTtl = "3600s"
indexes.bySlug = { fields = [{ field = "slug" }], unique = true }

[collections.failed]
changes = { images = "both" }
sortKey = true

[subscriptions."mail.v2"]
collection = "articles"
deadLetters = "failed"
maxAttempts = 3
retryDelay = "60s"
types = ["created", "deleted"]
"#;

/// What applying `file` to a cluster with `FILE` prints, or its error.
fn planned(file: &str, prune: bool) -> String {
    planned_with(file, &Usage::default(), prune)
}

fn planned_with(file: &str, usage: &Usage, prune: bool) -> String {
    let current = read::parse(FILE, false).unwrap();
    let plan = read::parse(file, false).and_then(|wanted| plan::make(&wanted, &current, usage, prune));
    plan.map_or_else(|error| format!("{error:#}"), |plan| plan.to_string() + &plan.warnings.join("\n"))
}

#[test]
fn a_written_file_reads_back_in_both_formats_and_with_a_prefix() {
    let definitions = read::parse(FILE, false).unwrap();
    assert_eq!(write::toml(&definitions), FILE);
    assert_eq!(read::parse(&write::json(&definitions), false).unwrap(), definitions);
    let prefixed = definitions.clone().with_prefix("t1-");
    assert_eq!(prefixed.subscriptions["t1-mail.v2"]["deadLetters"], "t1-failed");
    assert_eq!(prefixed.without_prefix("t1-"), definitions);
    let nothing = definitions.without_prefix("t2-");
    assert_eq!(read::parse(&write::toml(&nothing), false).unwrap(), Default::default());
}

#[test]
fn other_spellings_of_the_same_definitions_change_nothing() {
    for (from, to) in [
        ("\n", "\r\n"),
        ("\n", "\r"),
        ("3600s", "3600.0s"),
        ("3600s", "1h"),
        ("\"slug\"", "\".slug\""),
        ("sortKey = true", "sortKey = true\nrules = {}"),
        ("sortKey = true", "sortKey = true\nrules = false"),
        ("\"3600s\"", "3600"),
        ("sortKey = true", "sortKey = true\nmaxBytes = \"off\""),
        ("\"60s\"", "\"1m\""),
        (r#""created", "deleted""#, r#""Deleted", "borough.document.created""#),
        (r#"field = "slug""#, r#"field = "slug", type = "string", ignoreCase = false"#),
        ("sortKey = true", "sortKey = true\nmaxBytes = false\nrequirePreconditions = false"),
        ("maxAttempts = 3", "maxAttempts = 3\nwhenFull = \"refuse\"\nconsumers = false"),
        ("maxAttempts = 3", "maxAttempts = 3\nwhenIdle = \"keep\""),
        ("maxAttempts = 3", "maxAttempts = 3\nwhenFull = \"refuse\"\nwhenIdle = false"),
    ] {
        assert_eq!(planned(&FILE.replace(from, to), true), "", "{to}");
    }
}

#[test]
fn rules_and_partial_indexes_read_back_and_only_pruning_removes_a_rule() {
    let text = r#"[collections.c]
rules = { a = "n > 0", b = "s != \"\"" }
indexes.i = { fields = [{ field = "s" }], where = "n = 1" }
"#;
    let current = read::parse(text, false).unwrap();
    assert_eq!(write::toml(&current), text);
    let wanted = read::parse("[collections.c.rules]\na = 'n > 0'\nc = 'n < 9'", false).unwrap();
    for (prune, changes) in [(false, json!({"c": "n < 9"})), (true, json!({"b": null, "c": "n < 9"}))] {
        let plan = plan::make(&wanted, &current, &Usage::default(), prune).unwrap();
        let plan::Action::PatchCollection { options, .. } = &plan.steps[0].action else { panic!("{plan}") };
        assert_eq!(json!(options), json!({"ruleChanges": changes}));
        assert_eq!(plan.to_string().contains("keep rule c/b"), !prune);
    }
}

#[test]
fn conditions_are_compared_and_checked_in_their_parsed_form() {
    let text = r#"[collections.c]
indexes.i = { fields = [{ field = "s" }], where = "n = 1" }
indexes.t = { fields = [{ field = "tags", array = true }] }
"#;
    let current = read::parse(text, false).unwrap();
    let make =
        |file: &str| plan::make(&read::parse(file, false).unwrap(), &current, &Usage::default(), false);
    assert!(make(&text.replace("n = 1", "n=1")).unwrap().steps.is_empty());
    assert!(make(&text.replace("n = 1", "n = 2")).is_err());
    for line in
        ["rules = { r = 'tags = 1' }", "indexes.j = { fields = [{ field = 's' }], where = 'tags = 1' }"]
    {
        let error = make(&format!("{text}{line}")).unwrap_err().to_string();
        assert!(error.contains("tags:VALUE"), "{error}");
    }
}

#[test]
fn quotas_take_the_units_of_their_flags() {
    let file = |options| read::parse(&format!("[collections.c]\n{options}"), false).unwrap();
    assert_eq!(
        file("maxBytes = '10GiB'\nmaxPartitionBytes = '5 kB'"),
        file("maxBytes = 10737418240\nmaxPartitionBytes = 5000")
    );
}

#[test]
fn what_the_file_leaves_out_stays_unless_it_is_pruned() {
    let kept = "keep collection articles: defaultTtl = \"3600s\" (not in the file)\n";
    assert_eq!(
        planned("[collections.articles]", false),
        format!(
            "{kept}keep index articles/bySlug (not in the file; --prune deletes it)\n\
             keep subscription mail.v2 (not in the file; --prune deletes it)\n"
        )
    );
    assert_eq!(
        planned("[collections.articles]", true),
        format!(
            "delete index articles/bySlug\ndelete subscription mail.v2 and its backlog\n{kept}\
             once deleted, index articles/bySlug no longer keeps values unique"
        )
    );
    assert_eq!(planned("[collections.other]", true), "create collection other\n");
}

#[test]
fn false_removes_an_option() {
    let file = FILE.replace("\"3600s\"", "false").replace("\"failed\"\nmaxAttempts = 3", "false");
    assert_eq!(
        planned(&file.replace("{ images = \"both\" }", "false"), false),
        "change collection articles: defaultTtl = false (was \"3600s\")\n\
         change subscription mail.v2: deadLetters = false (was \"failed\"), maxAttempts = false (was 3)\n\
         stop recording the changes of collection failed\n\
         once failed stops recording changes, saved positions in its feed are unusable"
    );
}

#[test]
fn mistakes_and_impossible_changes_are_explained() {
    for (from, to, cause) in [
        ("defaultTtl", "defaultTTL", "collections.articles.defaultTTL: unknown field"),
        ("indexes.", "index.", "`indexes`"),
        ("unique", "uniq", "indexes.bySlug.uniq: unknown field"),
        ("field = ", "feld = ", "fields[0].feld"),
        ("[collections.failed]", "[collection.failed]", "unknown member `collection`"),
        ("[collections.failed]", "[[collections.failed]]", "not a list"),
        ("\"3600s\"", "true", "defaultTtl: invalid type"),
        ("3600s", "1M", "defaultTtl: expected a duration"),
        ("sortKey = true", "maxBytes = \"10G\"", "maxBytes: expected a whole size"),
        ("\"60s\"", "\"2h\"", "retryDelay: must be at most"),
        ("[\"created\", \"deleted\"]", "false", "types: invalid type: boolean"),
        ("\"deleted\"", "\"removed\"", "unknown type \"removed\""),
        ("{ images = \"both\" }", "true", "such as {}"),
        ("unique = true", "unique = false", "index articles/bySlug: cannot be changed"),
        ("bySlug = {", "other = { scope = \"partition\",", "needs a sorted collection"),
        ("unique = true", "unique = true, where = 'a = 1'", "index articles/bySlug: cannot be changed"),
        ("bySlug = {", "other = { where = 'a =',", "index articles/other: where: "),
        ("bySlug = {", "other = { where = '',", "the condition is empty"),
        ("sortKey = true", "sortKey = true\nrules.r = 'a ='", "collection failed: rules.r: "),
        ("sortKey = true", "sortKey = false", "sortKey cannot be changed"),
        (
            "sortKey = true",
            "indexes.u = { fields = [{ field = \"a\" }], unique = true }",
            "cannot have a unique",
        ),
        (
            "sortKey = true",
            "references.up = { field = 'up', to = 'failed', onDelete = 'unset' }",
            "cannot have an enforced reference",
        ),
        ("defaultTtl", "changes = false\ndefaultTtl", "subscription mail.v2 needs its changes"),
        ("collection = \"articles\"", "collection = \"failed\"", "cannot move"),
        ("= \"failed\"", "= \"faild\"", "faild is neither in the file nor in the cluster"),
        ("collections.failed", "collections.Failed", "the name must match"),
        ("maxAttempts", "notBefore = \"at\"\nmaxAttempts", "remove deleted and expired from types"),
        ("maxAttempts", "whenIdle = 'drop'\nmaxAttempts", "only if whenFull is \"drop\" too"),
        ("mail.v2", "2mail", "the name must be a letter"),
        ("sortKey =", "sortKey\u{a0}=", "line 7 has the character U+00A0"),
        (FILE, "{\n// note\n}", "line 2 column 1: // note"),
        (FILE, "", "neither `collections` nor"),
        (FILE, "collections:\n  a: {}", "TOML parse error at line 1"),
        (FILE, r#"{"collections": {"a": {}, "a": {}}}"#, "duplicate key `a` at line 1"),
    ] {
        let said = planned(&FILE.replace(from, to), false);
        assert!(said.contains(cause), "{to}: {said}");
    }
}

#[test]
fn the_defaults_that_delayed_jobs_imply_are_no_difference() {
    let file = |options: &str| {
        let text =
            format!("[collections.c]\n[subscriptions.s]\ncollection = 'c'\nnotBefore = 'at'\n{options}");
        read::parse(&text, false).unwrap()
    };
    let current = file("types = ['created', 'replaced', 'merged']\nwhenFull = 'refuse'");
    assert!(
        plan::make(&file("types = []\nwhenFull = 'drop'"), &current, &Usage::default(), false)
            .unwrap()
            .steps
            .is_empty()
    );
}

#[test]
fn a_subscription_that_drops_events_stays_so_until_the_file_says_otherwise() {
    let text = |options: &str| format!("[collections.c]\n\n[subscriptions.s]\ncollection = \"c\"\n{options}");
    let dropping = "retryDelay = \"0s\"\nwhenFull = \"drop\"\nwhenIdle = \"drop\"\n";
    let current = read::parse(&text(dropping), false).unwrap();
    assert_eq!(write::toml(&current), text(dropping));
    for (options, expected) in [
        ("", None),
        (dropping, None),
        ("retryDelay = false\nwhenIdle = false", None),
        ("retryDelay = '1s'", Some(["1s", "drop", "drop"])),
        ("whenIdle = 'keep'", Some(["0s", "drop", "keep"])),
        ("whenFull = 'refuse'", Some(["0s", "refuse", ""])),
    ] {
        let wanted = read::parse(&text(options), false).unwrap();
        let plan = plan::make(&wanted, &current, &Usage::default(), false).unwrap();
        let sent = plan.steps.first().map(|step| {
            let plan::Action::PutSubscription { options, .. } = &step.action else { panic!("{step:?}") };
            ["retryDelay", "whenFull", "whenIdle"]
                .map(|member| definitions::text(options, member).unwrap_or(""))
        });
        assert_eq!(sent, expected, "{options}");
    }
}

#[test]
fn indexes_that_could_not_be_ready_together_are_refused() {
    let index = |name: &str, options: &str| {
        format!("indexes.{name} = {{ fields = [{{ field = 'slug', {options} }}] }}\n")
    };
    let articles = |indexes: &[String]| format!("[collections.articles]\n{}", indexes.concat());
    let retyped = articles(&[index("new", "type = 'number'")]);
    let pair = [index("a", "array = false"), index("b", "array = true")].concat();
    for (file, prune, cause) in [
        (retyped.clone(), false, r#"index new needs "slug" to be a number, but bySlug needs a string"#),
        (retyped.clone(), true, "so no value fits both; to change a field's type"),
        (articles(&[index("bySlug", "type = 'number'")]), true, "}; to change a field's type"),
        (format!("[collections.other]\n{pair}"), true, "an array of strings, but a needs a string"),
    ] {
        let said = planned(&file, prune);
        assert!(said.starts_with("nothing was changed") && said.matches(cause).count() == 1, "{said}");
    }
    let of = |name: &str| [("articles".to_owned(), name.to_owned())].into();
    for usage in [
        Usage { building: of("bySlug"), ..Usage::default() },
        Usage { unused_fields: of("slug"), ..Usage::default() },
    ] {
        assert!(planned_with(&retyped, &usage, true).contains("delete index articles/bySlug"));
        assert!(planned_with(&retyped, &usage, false).starts_with("nothing was changed"));
    }
}

#[test]
fn an_index_keeps_its_folding_and_its_seniority() {
    let index = |name: &str, more: &str| {
        format!("indexes.{name} = {{ fields = [{{ field = 'a', ignoreCase = true }}]{more} }}\n")
    };
    let file = |more: &str| {
        read::parse(&format!("[collections.c]\n{}{}", index("new", ""), index("old", more)), false).unwrap()
    };
    let (stored, usage) = (file(", folding = 'ascii'"), Usage::default());
    assert!(plan::make(&file(""), &stored, &usage, true).unwrap().steps.is_empty());
    assert!(plan::make(&file(", folding = 'unicode'"), &stored, &usage, true).is_err());
    let dumped = read::parse(&write::toml(&stored), false).unwrap();
    let created =
        plan::make(&dumped, &definitions::Definitions::default(), &usage, false).unwrap().to_string();
    assert!(created.contains("folding = \"ascii\"\ncreate index c/new"), "{created}");
}

#[test]
fn a_new_index_that_disagrees_on_case_gets_a_warning_unless_it_replaces_the_other() {
    let file = "[collections.articles]\nindexes.new = { fields = [{ field = 'a' }, { field = 'slug', ignoreCase = true }] }";
    let warning = r#"collection articles: index new ignores the case of "slug" and bySlug does not"#;
    assert_eq!([false, true].map(|prune| planned(file, prune).matches(warning).count()), [1, 0]);
}

#[test]
fn a_backlog_is_empty_only_if_every_shard_says_so() {
    let amount = |events, waiting, unavailable_shards| {
        let mut backlog = Backlog::default();
        (backlog.events, backlog.waiting, backlog.unavailable_shards) = (events, waiting, unavailable_shards);
        backlogs::amount(&backlog)
    };
    assert_eq!(amount(0, Some(0), 0), None);
    assert_eq!(amount(2, Some(1), 0).unwrap(), "3 events, including 1 waiting job");
    assert_eq!(amount(0, None, 1).unwrap(), "0 events, and any in 1 shard that did not respond");
}

const TICKETS: &str = r#"[collections.comments]
sortKey = true
references.author = { field = "author", to = "users" }
references.ticket = { field = "ticket", to = "tickets", onDelete = "cascade" }

[collections.tickets]
sortKey = true

[collections.users]
"#;

/// What applying `file` to a cluster with `TICKETS` prints, or its error.
fn planned_for_tickets(file: &str, prune: bool) -> String {
    let current = read::parse(TICKETS, false).unwrap();
    let plan =
        read::parse(file, false).and_then(|wanted| plan::make(&wanted, &current, &Usage::default(), prune));
    plan.map_or_else(|error| format!("{error:#}"), |plan| plan.to_string() + &plan.warnings.join("\n"))
}

#[test]
fn references_read_back_take_the_prefix_and_follow_all_collections() {
    let definitions = read::parse(TICKETS, false).unwrap();
    assert_eq!(write::toml(&definitions), TICKETS);
    assert_eq!(read::parse(&write::json(&definitions), false).unwrap(), definitions);
    let prefixed = definitions.clone().with_prefix("t1-");
    assert_eq!(prefixed.collections["t1-comments"].references["ticket"].to, "t1-tickets");
    assert_eq!(prefixed.without_prefix("t1-"), definitions);
    let plan = planned(TICKETS, false);
    let kinds: Vec<_> = plan.lines().filter_map(|line| line.split(' ').nth(1)).collect();
    assert_eq!(kinds, ["collection", "collection", "collection", "reference", "reference"], "{plan}");
}

#[test]
fn only_pruning_replaces_or_deletes_a_reference() {
    assert_eq!(planned_for_tickets(&TICKETS.replace("\"ticket\"", "\".ticket\""), true), "");
    let changed = TICKETS.replace("cascade", "restrict");
    assert!(planned_for_tickets(&changed, false).starts_with("change reference comments/ticket: "));
    let changed = TICKETS.replace("field = \"ticket\"", "field = \"issue\"");
    assert!(planned_for_tickets(&changed, false).ends_with("--prune replaces it"));
    let replaced = planned_for_tickets(&changed, true);
    assert!(replaced.starts_with("replace reference comments/ticket: field = \"issue\""), "{replaced}");
    assert!(replaced.ends_with("is not enforced for a moment while it is replaced"), "{replaced}");
    let bare = "[collections.comments]\nsortKey = true";
    assert_eq!(planned_for_tickets(bare, false).matches("keep reference comments/").count(), 2);
    assert_eq!(
        planned_for_tickets(bare, true),
        "delete reference comments/author\ndelete reference comments/ticket\n\
         once deleted, reference comments/ticket is no longer enforced"
    );
}

#[test]
fn a_reference_that_the_cluster_would_refuse_changes_nothing() {
    let seven: String =
        (0..7).map(|n| format!("references.r{n} = {{ field = 'f{n}', to = 'users' }}\n")).collect();
    for (from, to, cause) in [
        ("references.author", "refrences.author", "expected `references`"),
        ("onDelete", "on_delete", "references.ticket.on_delete: unknown field"),
        ("cascade", "null", "unknown variant `null`"),
        ("\"users\" }", "\"people\" }", "people is neither in the file nor in the cluster"),
        ("\"users\" }", "\"users\", onDelete = \"cascade\" }", "reference comments/author: "),
        ("references.author", "references.2nd", "reference comments/2nd: "),
        ("[collections.tickets]", "[collections.tickets]\ndefaultTtl = '1h'", "has a default TTL"),
        (TICKETS, "[collections.comments]\n[collections.tickets]\ndefaultTtl = '1h'", "in an earlier run"),
        ("references.author", format!("{seven}references.author").as_str(), "at most 8"),
    ] {
        let said = planned_for_tickets(&TICKETS.replace(from, to), true);
        assert!(
            said.contains(cause) && !said.starts_with("create ") && !said.starts_with("replace "),
            "{to}: {said}"
        );
    }
}
