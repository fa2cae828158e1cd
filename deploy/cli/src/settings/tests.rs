use std::time::Duration;

use borough_node::Config;

use super::*;

fn environment(pairs: &[(&str, &str)]) -> Vec<(OsString, OsString)> {
    pairs.iter().map(|(name, value)| (name.into(), value.into())).collect()
}

fn flag(key: &str, text: &str) -> Flag {
    Flag { name: format!("--{key}"), key: key.to_owned(), value: FlagValue::Text(text.to_owned()) }
}

fn file(text: &str) -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    std::fs::write(&path, text).unwrap();
    (dir, path)
}

fn faults(sources: &Sources) -> Vec<String> {
    load::<Config>(sources).unwrap_err().faults.iter().map(Fault::to_string).collect()
}

#[test]
fn later_sources_win_key_by_key() {
    let (_dir, path) = file(
        "data-dir = \"/file\"\nzone = \"file\"\n[raft]\nheartbeat = \"111ms\"\nsuspect-after = \"4s\"\n",
    );
    let sources = Sources {
        file: Some(path),
        environment: environment(&[
            ("BOROUGH_ZONE", "env"),
            ("BOROUGH_RAFT__HEARTBEAT", "222ms"),
            ("BOROUGH_CACHE_BYTES", "2097152"),
            ("BOROUGH_JOIN", "a:1, b:2"),
            ("HOME", "/"),
        ]),
        flags: vec![flag("zone", "flag")],
        ..Sources::default()
    };
    let config: Config = load(&sources).unwrap();
    assert_eq!(config.data_dir, Path::new("/file"));
    assert_eq!(config.zone, "flag");
    assert_eq!(config.raft.heartbeat, Duration::from_millis(222));
    assert_eq!(config.raft.suspect_after, Duration::from_secs(4));
    assert_eq!(config.raft.down_after, Config::default().raft.down_after);
    assert_eq!(config.effective_cache_bytes(), 2 << 20);
    assert_eq!(config.engine_cache_bytes, None);
    assert_eq!(config.join, ["a:1", "b:2"]);
}

#[test]
fn all_faults_of_all_sources_are_reported_together() {
    let (_dir, path) = file(
        "zoen = \"a\"\ncache-bytes = \"many\"\n[raft]\nheartbeat = \"1ms\"\nhartbeat = \"1s\"\n[log]\nsegment-bytes = 5\n",
    );
    let sources = Sources {
        file: Some(path.clone()),
        environment: environment(&[
            ("BOROUGH_ENGINE", "rocks"),
            ("BOROUGH_RAFT__DOWN_AFTER", "1s"),
            ("BOROUGH_THRADS", "1"),
            ("BOROUGH_OUTBOUND_ADDRESS", "10.0.0.1:7070"),
            ("BOROUGH_LIMITS__REQUESTS_MAX", "-3"),
        ]),
        flags: vec![flag("listen", "nowhere")],
        ..Sources::default()
    };
    let faults = faults(&sources);
    let file = path.display().to_string();
    for (key, origin) in [
        ("zoen", file.as_str()),
        ("cache-bytes", &file),
        ("raft.heartbeat", &file),
        ("raft.hartbeat", &file),
        ("log.segment-bytes", &file),
        ("engine", "BOROUGH_ENGINE"),
        ("raft.down-after", "BOROUGH_RAFT__DOWN_AFTER"),
        ("thrads", "BOROUGH_THRADS"),
        ("outbound-address", "BOROUGH_OUTBOUND_ADDRESS"),
        ("limits.requests-max", "BOROUGH_LIMITS__REQUESTS_MAX"),
        ("listen", "--listen"),
        ("data-dir", "the default"),
    ] {
        let named = |fault: &&String| fault.starts_with(&format!("{key}: ")) && fault.contains(origin);
        assert!(faults.iter().any(|fault| named(&fault)), "{key} from {origin} in {faults:#?}");
    }
    assert_eq!(faults.len(), 12, "{faults:#?}");
}

#[test]
fn variables_of_the_command_line_and_of_other_services_are_no_settings() {
    let mut other = Dict::new();
    other.insert("request-timeout".to_owned(), Value::from("2s"));
    let sources = Sources {
        environment: environment(&[
            ("BOROUGH_ROUTER", "http://127.0.0.1:8080"),
            ("BOROUGH_TOKEN", "t"),
            ("BOROUGH_CA", "ca.pem"),
            ("BOROUGH_LOG", "debug"),
            ("BOROUGH_LOG_FORMAT", "json"),
            ("BOROUGH_REQUEST_TIMEOUT", "1s"),
            ("BOROUGH_DATA_DIR", "17"),
        ]),
        others: vec![other],
        ..Sources::default()
    };
    let config: Config = load(&sources).unwrap();
    assert_eq!(config.data_dir, Path::new("17"), "a text stays a text even when it looks like a number");
}

#[test]
fn service_links_and_unknown_variables_do_not_stop_a_service() {
    let environment = environment(&[
        ("BOROUGH_DATA_DIR", "/d"),
        ("BOROUGH_SERVICE_HOST", "10.0.0.1"),
        ("BOROUGH_NODE_SERVICE_PORT_GRPC", "7070"),
        ("BOROUGH_PORT", "tcp://10.0.0.1:8080"),
        ("BOROUGH_PORT_8080_TCP_PROTO", "tcp"),
        ("BOROUGH_LISTEN", "udp://10.0.0.1:53"),
        ("BOROUGH_VERSION", "1"),
    ]);
    let sources = Sources { environment, ..Sources::default() };
    assert_eq!(load::<Config>(&sources).unwrap().listen, Config::default().listen);
    assert_eq!(unread_variables(&sources), ["BOROUGH_VERSION"]);
}

#[test]
fn every_variable_in_the_manual_is_known() {
    fn collect(dir: &Path, names: &mut BTreeSet<String>) {
        for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() {
                collect(&path, names);
            } else if path.extension().is_some_and(|extension| extension == "md") {
                let text = std::fs::read_to_string(path).unwrap();
                let words = text.split(|c: char| !c.is_ascii_uppercase() && c != '_');
                names.extend(
                    words
                        .filter(|word| word.starts_with(ENV_PREFIX) && !word.ends_with('_'))
                        .map(str::to_owned),
                );
            }
        }
    }
    let mut names = BTreeSet::new();
    collect(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs"), &mut names);
    assert!(names.contains("BOROUGH_TOKEN"));
    let environment = names.into_iter().map(|name| (name.into(), "1".into())).collect();
    assert_eq!(unread_variables(&Sources { environment, ..Sources::default() }), [""; 0]);
}

#[test]
fn every_source_takes_the_sizes_and_durations_of_flags() {
    let (_dir, path) = file("data-dir = '/d'\ncache-bytes = '1GiB'\nscrub-period = '1.5d'\n");
    let sources = Sources {
        file: Some(path),
        environment: environment(&[
            ("BOROUGH_LOG__SEGMENT_BYTES", "64 MB"),
            ("BOROUGH_BACKUP_AGE_MAX", "7D"),
            ("BOROUGH_DIR", "not a typo of BOROUGH_BIN"),
        ]),
        flags: vec![flag("limits.idempotency-bytes-max", "2MiB"), flag("zone", "1h")],
        ..Sources::default()
    };
    let config: Config = load(&sources).unwrap();
    assert_eq!((config.cache_bytes, config.log.segment_bytes), (Some(1 << 30), 64_000_000));
    assert_eq!((config.limits.idempotency_bytes_max, &*config.zone), (Some(2 << 20), "1h"));
    assert_eq!([config.scrub_period, config.backup_age_max].map(|time| time.as_secs() / 3600), [36, 168]);
    let flags = vec![flag("nodes", "a:1"), flag("limits.body-bytes-max", "1GiB")];
    let router: borough_router::Config = load(&Sources { flags, ..Sources::default() }).unwrap();
    assert_eq!(router.limits.body_bytes_max, 1 << 30);

    let flags = vec![flag("data-dir", "/d"), flag("cache-bytes", "1G"), flag("threads", "1kB")];
    let faults = faults(&Sources { flags, ..Sources::default() });
    assert!(faults.len() == 2 && faults[0].contains("10MB or 1GiB"), "{faults:#?}");
}

#[test]
fn a_misspelled_variable_is_rejected_with_the_right_name() {
    for (name, hint) in [
        ("BOROUGH_RAFT_HEARTBEAT", "did you mean BOROUGH_RAFT__HEARTBEAT?"),
        ("BOROUGH_CONFG", "did you mean BOROUGH_CONFIG?"),
        ("BOROUGH_RAFT__PULSE", "expected one of: heartbeat"),
    ] {
        let environment = environment(&[("BOROUGH_DATA_DIR", "/d"), (name, "1s")]);
        let faults = faults(&Sources { environment, ..Sources::default() });
        assert!(faults.len() == 1 && faults[0].contains(hint), "{faults:?}");
    }
}

#[test]
fn tokens_are_taken_from_the_file_and_all_their_faults_are_reported() {
    let good =
        format!("[[auth.tokens]]\nname = \"a\"\nsha256 = \"{}\"\nrights = [\"read\"]\n", "a".repeat(64));
    let nodes = "nodes = [\"a:1\"]\n";
    let load_text = |text: &str| {
        let (_dir, path) = file(text);
        load::<borough_router::Config>(&Sources { file: Some(path), ..Sources::default() })
    };
    let config = load_text(&format!("{nodes}{good}")).unwrap();
    assert_eq!((config.auth.tokens.len(), config.auth.tokens[0].name.as_str()), (1, "a"));
    let bad =
        "[[auth.tokens]]\nsha256 = \"token\"\nrights = [\"reed\", \"admin\"]\ncollections = [\"users\"]\n";
    let error = load_text(&format!("{nodes}{good}{bad}{good}[limits]\nrequests-max = 0\n")).unwrap_err();
    for key in [
        "auth.tokens[1].name",
        "auth.tokens[1].sha256",
        "auth.tokens[1].rights[0]",
        "auth.tokens[1].collections",
        "auth.tokens[2].name",
        "auth.tokens[2].sha256",
        "limits.requests-max",
    ] {
        let fault = error.faults.iter().find(|fault| fault.key == key);
        assert!(fault.is_some_and(|fault| fault.origin.ends_with("node.toml")), "{key}: {error}");
    }
    assert_eq!(error.faults.len(), 7, "{error}");
    let secret = format!("{nodes}{good}token = \"s\"\n");
    assert!(load_text(&secret).unwrap_err().to_string().contains("unknown setting"), "{secret}");
}

#[test]
fn a_file_that_cannot_be_read_is_a_fault_like_any_other() {
    let (_dir, broken) = file("a = [");
    for path in [PathBuf::from("/nonexistent/node.toml"), broken] {
        let sources = Sources {
            file: Some(path.clone()),
            environment: environment(&[("BOROUGH_ENGINE", "rocks")]),
            flags: vec![flag("data-dir", "/d")],
            ..Sources::default()
        };
        let faults = faults(&sources);
        assert_eq!(faults.len(), 2, "{faults:#?}");
        assert!(faults.iter().any(|fault| fault.contains(&path.display().to_string())), "{faults:#?}");
    }
}

#[test]
fn listen_addresses_may_be_host_names() {
    let (_dir, path) = file("data-dir = \"/d\"\nadmin-listen = \"localhost:2\"\n");
    let with = |listen| Sources {
        file: Some(path.clone()),
        flags: vec![flag("listen", listen)],
        ..Sources::default()
    };
    for (text, resolved) in [("localhost:1", "127.0.0.1:1"), ("[::1]:1", "[::1]:1")] {
        let config: Config = load(&with(text)).unwrap();
        assert_eq!(config.listen.to_string(), resolved);
        assert_eq!(config.admin_listen.to_string(), "127.0.0.1:2");
    }
    for text in ["7070", ":7070", "localhost", "localhost:70700"] {
        assert!(faults(&with(text))[0].starts_with("listen: expected HOST:PORT, such as"), "{text}");
    }
}

#[test]
fn a_router_without_nodes_is_told_to_set_them() {
    let sources =
        Sources { environment: environment(&[("BOROUGH_LISTEN", "localhost:1")]), ..Sources::default() };
    let error = load::<borough_router::Config>(&sources).unwrap_err();
    assert!(error.faults.len() == 1 && error.to_string().contains("nodes: must be set"), "{error}");
}

#[test]
fn a_table_in_place_of_a_value_and_the_reverse_are_faults() {
    let (_dir, path) = file("raft = 1\n[zone]\nname = \"a\"\n");
    let sources = Sources {
        file: Some(path),
        environment: environment(&[("BOROUGH_LISTEN__PORT", "1"), ("BOROUGH_DATA_DIR", "/d")]),
        ..Sources::default()
    };
    let faults = faults(&sources);
    assert_eq!(faults.len(), 3, "{faults:#?}");
}

#[test]
fn an_optional_setting_can_be_set_and_unset_again() {
    let (_dir, path) = file("data-dir = \"d\"\nplacement.auto-split = true");
    for (text, expected) in [("true", Some(true)), ("false", Some(false)), ("auto", None)] {
        let environment = vec![("BOROUGH_PLACEMENT__AUTO_SPLIT".into(), text.into())];
        let sources = Sources { file: Some(path.clone()), environment, ..Sources::default() };
        assert_eq!(load::<Config>(&sources).unwrap().placement.auto_split, expected, "{text}");
    }
}

#[test]
fn moves_have_a_limit_in_the_cluster_only_if_it_is_set() {
    let with = |text| Sources {
        flags: vec![flag("data-dir", "/d"), flag("placement.moves-max", text)],
        ..Sources::default()
    };
    for (text, expected) in [("4", Some(4)), ("auto", None)] {
        assert_eq!(load::<Config>(&with(text)).unwrap().placement.moves_max, expected);
    }
    assert_eq!(Config::default().placement.moves_max, None);
    for (text, rule) in [("0", "at least 1"), ("65", "at most 64")] {
        assert!(
            faults(&with(text))[0].starts_with(&format!("placement.moves-max: must be {rule}")),
            "{text}"
        );
    }
}

#[test]
fn explicit_cache_sizes_have_a_minimum() {
    for key in ["cache-bytes", "engine-cache-bytes"] {
        let with =
            |text| Sources { flags: vec![flag("data-dir", "/d"), flag(key, text)], ..Sources::default() };
        assert!(faults(&with("0"))[0].starts_with(&format!("{key}: must be at least")), "{key}");
        assert!(load::<Config>(&with("auto")).is_ok(), "{key}");
    }
}

#[test]
fn buffers_shrink_with_the_caches_unless_they_are_set() {
    let flags = vec![
        flag("data-dir", "/d"),
        flag("cache-bytes", "32MiB"),
        flag("engine-cache-bytes", "32MiB"),
        flag("limits.proposed-bytes-max", "64MiB"),
    ];
    let node = load_node(&Sources { flags, ..Sources::default() }).unwrap().node;
    assert_eq!(node.limits.proposed_bytes_max, Config::default().limits.proposed_bytes_max);
    assert_eq!([node.log.cache_bytes, node.limits.engine_buffer_bytes_max], [4 << 20; 2]);
}

#[test]
fn the_section_router_configures_an_embedded_router() {
    let (_dir, path) = file(
        "data-dir = '/d'\nzone = 'a'\nthreads = 2\n[router]\nconsole = false\nrequest-timeout = '3s'\n\
         [router.limits]\nbody-bytes-max = '100MiB'\n",
    );
    let with = |flags| Sources {
        file: Some(path.clone()),
        environment: environment(&[
            ("BOROUGH_LIMITS__REQUESTS_MAX", "100"),
            ("BOROUGH_REQUEST_TIMEOUT", "4s"),
            ("BOROUGH_CORS__ORIGINS", "https://a.example"),
            ("BOROUGH_DRAIN_TIMEOUT", "5s"),
            ("BOROUGH_ROUTER__DRAIN_TIMEOUT", "6s"),
            ("BOROUGH_ROUTER_LISTEN", "no typo"),
        ]),
        others: vec![defaults::<borough_router::Config>()],
        flags,
    };
    assert!(load_node(&with(Vec::new())).unwrap().router.is_none());
    let flags = vec![
        flag("router.listen", "localhost:9"),
        flag("router.advertise", "https://db1.example:8443/"),
        flag("router.cors.origins", "*"),
    ];
    let settings =
        embedded::load(&[], &with(flags), Some(2 << 30)).map_err(|faults| faults.into_error("node")).unwrap();
    let (node, router) = (settings.node, settings.router.unwrap());
    assert_eq!(settings.advertise, Advertise::Url("https://db1.example:8443".to_owned()));
    assert_eq!((router.listen.port(), node.listen.port()), (9, 7070));
    assert_eq!((&*router.zone, router.threads, router.console), ("a", 2, false));
    assert_eq!((node.limits.requests_max, router.limits.requests_max), (100, 16_384));
    assert_eq!([router.request_timeout, router.drain_timeout].map(|time| time.as_secs()), [4, 6]);
    assert_eq!(router.cors.origins, ["*"]);
    assert_eq!(router.allowed_hosts, ["db1.example"]);
    assert_eq!((router.limits.connections_max, router.limits.body_bytes_max), (8192, 100 << 20));
}

#[test]
fn a_variable_for_a_whole_section_protects_an_embedded_router_like_a_separate_one() {
    let auth = format!(r#"{{tokens=[{{name="ci",sha256="{}",rights=["read"]}}]}}"#, "a".repeat(64));
    let with = |flags, other| Sources {
        file: None,
        environment: environment(&[("BOROUGH_AUTH", auth.as_str())]),
        others: vec![other],
        flags,
    };
    let separate = with(vec![flag("nodes", "127.0.0.1:7070")], node_defaults());
    let separate: borough_router::Config = load(&separate).unwrap();
    assert_eq!(separate.auth.tokens.len(), 1);
    let flags = vec![flag("data-dir", "/d"), flag("router.listen", "127.0.0.1:9")];
    let embedded = load_node(&with(flags, defaults::<borough_router::Config>())).unwrap().router.unwrap();
    assert_eq!(embedded.auth, separate.auth);
}

#[test]
fn faults_of_a_node_and_its_router_are_reported_together() {
    let sources = Sources {
        environment: environment(&[("BOROUGH_ROUTER__LISTN", "a:1")]),
        flags: vec![
            flag("router.zone", "a"),
            flag("router.cluster-tls.ca", "ca.crt"),
            flag("router.advertise", "http://a/path"),
            flag("router.tls.cert", "router.crt"),
        ],
        ..Sources::default()
    };
    let error = load_node(&sources).unwrap_err();
    let mut keys: Vec<&str> = error.faults.iter().map(|fault| &*fault.key).collect();
    keys.sort_unstable();
    let router =
        ["advertise", "cluster-tls.ca", "listn", "tls.key", "zone"].map(|key| format!("router.{key}"));
    assert!(keys[0] == "data-dir" && keys[1..] == router, "{error}");
    assert!(error.to_string().contains("--set router.tls.key=…, BOROUGH_ROUTER__TLS__KEY"), "{error}");
}

#[test]
fn the_example_files_show_every_setting_with_its_default() {
    example_shows_the_defaults::<Config>(include_str!("../../../config/node.toml"), "data-dir");
    example_shows_the_defaults::<borough_router::Config>(
        include_str!("../../../config/router.toml"),
        "nodes",
    );
}

#[test]
fn every_setting_has_a_description() {
    let json = reference::Format::Json;
    for text in [reference::render::<Config>(json), reference::render::<borough_router::Config>(json)] {
        for setting in serde_json::from_str::<Vec<serde_json::Value>>(&text.unwrap()).unwrap() {
            assert_ne!(setting["description"], "", "add {} to descriptions.toml", setting["key"]);
        }
    }
}

/// `set` is the one setting that has no default and is set in the file.
fn example_shows_the_defaults<T: Settings>(text: &str, set: &str) {
    let load_text = |text: &str| {
        let (_dir, path) = file(text);
        let config: T = load(&Sources { file: Some(path), ..Sources::default() }).unwrap();
        let mut dict = Value::serialize(config).unwrap().into_dict().unwrap();
        dict.remove(set);
        dict
    };
    let mut expected = defaults::<T>();
    expected.remove(set);
    assert_eq!(load_text(text), expected);
    let lines: Vec<_> = text.lines().map(|line| line.strip_prefix("#: ").unwrap_or(line)).collect();
    let shown = lines.join("\n");
    assert_eq!(load_text(&shown), expected);
    let keys = |dict: Dict| -> BTreeSet<String> {
        let mut leaves = Vec::new();
        flatten("", dict, &defaults::<T>(), "", &mut leaves);
        leaves.into_iter().map(|leaf| leaf.key).collect()
    };
    let table: toml::Table = shown.parse().unwrap();
    let shown = Value::serialize(table).unwrap().into_dict().unwrap();
    assert_eq!(keys(shown), keys(defaults::<T>()));
}
