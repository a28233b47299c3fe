//! Tests of configuration layers, error messages and the reference file.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use metcd_harness::assert_contains;
use metcd_setup::config::{self, Config, ConfigError, DEFAULTS, Flag, FlagValue, Loaded, LogPeriod, Sources};
use metcd_setup::datadir::DataDir;
use metcd_storage::wal::WalEngine;

/// Changes the working directory of the process to an empty one, and returns its path. `config::load` and `Config::default` read the
/// member ID from `./metcd-data`, which can exist in the checkout.
fn enter_empty_directory() -> PathBuf {
    let empty = Path::new(env!("CARGO_TARGET_TMPDIR")).join("config");
    std::fs::create_dir_all(&empty).expect("create");
    std::env::set_current_dir(empty).expect("change");
    std::env::current_dir().expect("current directory")
}

fn load_sources(sources: &Sources) -> Result<Loaded, ConfigError> {
    enter_empty_directory();
    config::load(sources)
}

/// Loads `text` as a file named `node.toml`, under the given environment and `section.key=value` settings.
fn load(text: &str, env: &[(&str, &str)], sets: &[&str]) -> Result<Loaded, ConfigError> {
    let directory = tempfile::tempdir().expect("tempdir");
    let file = directory.path().join("node.toml");
    std::fs::write(&file, text).expect("write");
    let env = env
        .iter()
        .map(|(name, value)| (OsString::from(name), OsString::from(value)))
        .collect();
    let flags = sets
        .iter()
        .map(|set| {
            let (path, value) = set.split_once('=').expect("section.key=value");
            Flag {
                path: path.to_owned(),
                value: FlagValue::Text(value.to_owned()),
                origin: format!("--set {path}"),
            }
        })
        .collect();
    load_sources(&Sources {
        file: Some(file),
        env,
        flags,
    })
}

/// Returns the first problem as `origin: message`, without the directory of the file.
fn refusal(text: &str, env: &[(&str, &str)], sets: &[&str]) -> String {
    refusals(text, env, sets).swap_remove(0)
}

fn refusals(text: &str, env: &[(&str, &str)], sets: &[&str]) -> Vec<String> {
    let error = load(text, env, sets).expect_err("must be rejected");
    let short = |origin: &str| {
        Path::new(origin)
            .file_name()
            .map_or(origin.to_owned(), |name| name.to_string_lossy().into_owned())
    };
    error
        .problems
        .iter()
        .map(|problem| format!("{}: {}", short(&problem.origin), problem.message))
        .collect()
}

#[test]
fn defaults_configure_a_single_member() {
    let loaded = load_sources(&Sources::default()).expect("defaults");
    let config = loaded.config;
    assert_eq!(config, Config::default());
    assert_eq!(loaded.warnings, Vec::<String>::new());
    assert_eq!((config.node.id, config.name().as_deref()), (Some(1), Some("node1")));
    assert_eq!(config.node.data_dir, PathBuf::from("metcd-data"));
    assert_eq!(
        (config.listen.client.to_string(), config.listen.peer.to_string()),
        ("127.0.0.1:3379".into(), "127.0.0.1:3380".into())
    );
    assert_eq!(config.advertise.client_url, "http://127.0.0.1:3379");
    assert_eq!(config.cluster.members.len(), 1);
    assert_eq!(config.cluster.members[0].peer_url, "http://127.0.0.1:3380");
    assert_eq!(
        (config.raft.tick, config.raft.heartbeat_ticks, config.raft.election_ticks),
        (Duration::from_millis(50), 2, 20)
    );
    assert_eq!(
        (config.raft.snapshot_entries, config.raft.keep_entries),
        (1_000_000_000, 1_000_000_000)
    );
    assert_eq!((config.history.retain, config.history.retain_revisions), (None, 1_000_000));
    assert_eq!(
        (
            config.limits.max_value_bytes,
            config.limits.max_request_bytes,
            config.limits.max_range_delete
        ),
        (2 << 20, 8 << 20, 100_000)
    );
    assert_eq!(
        (config.limits.request_timeout, config.limits.max_timeout),
        (Duration::from_secs(5), Duration::from_secs(60))
    );
    assert_eq!(config.idempotency.retain, Duration::from_secs(600));
    assert_eq!(
        (config.wal.engine, config.wal.sync, config.store.backend.name()),
        (WalEngine::Sled, true, "memory")
    );
    let rotation = config.log.rotation;
    assert_eq!(
        (rotation.period, rotation.max_bytes, config.log.keep_files),
        (Some(LogPeriod::Daily), None, 14)
    );
}

#[test]
fn later_layers_win_key_by_key() {
    let file = "[node]\nname = \"file\"\n[raft]\ntick = \"20ms\"\nheartbeat_ticks = 3\nelection_ticks = 30\n";
    let env = [
        ("METCD__RAFT__HEARTBEAT_TICKS", "4"),
        ("METCD__RAFT__ELECTION_TICKS", "40"),
        ("METCD_ENDPOINTS", "http://a:1"),
        ("PATH", "/"),
    ];
    let loaded = load(file, &env, &["raft.election_ticks=50"]).expect("load");
    let raft = &loaded.config.raft;
    assert_eq!(
        (raft.tick, raft.heartbeat_ticks, raft.election_ticks),
        (Duration::from_millis(20), 4, 50)
    );
    assert_eq!(loaded.config.node.name.as_deref(), Some("file"));
    assert!(loaded.origins["raft.tick"].ends_with("node.toml:4"));
    assert_eq!(loaded.origins["raft.heartbeat_ticks"], "METCD__RAFT__HEARTBEAT_TICKS");
    assert_eq!(loaded.origins["raft.election_ticks"], "--set raft.election_ticks");
}

#[test]
fn an_unknown_key_names_file_line_and_the_nearest_key() {
    assert_eq!(
        refusal("[raft]\n\ntik = \"50ms\"\n", &[], &[]),
        "node.toml:3: unknown key \"raft.tik\": did you mean \"raft.tick\"?"
    );
    assert_eq!(
        refusal("# x\n[rafft]\ntick = \"50ms\"\n", &[], &[]),
        "node.toml:2: unknown section [rafft]: did you mean [raft]?"
    );
    assert_eq!(
        refusal("data_dir = \"d\"\n", &[], &[]),
        "node.toml:1: \"data_dir\" is not a section: did you mean \"node.data_dir\"?"
    );
    assert!(refusal("[NODE]\nid = 1\n", &[], &[]).ends_with("unknown section [NODE]: did you mean [node]?"));
    assert!(refusal("", &[], &["RAFT.TICK=100ms"]).ends_with("did you mean \"raft.tick\"?"));
    assert!(refusal("[wal]\nengine = \"sledd\"\n", &[], &[]).ends_with("(did you mean \"sled\"?)"));
}

#[test]
fn unknown_and_bad_variables_and_flags_are_named() {
    assert_eq!(
        refusal("", &[("METCD__RAFT__TICKS", "50ms")], &[]),
        "METCD__RAFT__TICKS: unknown key \"raft.ticks\": did you mean \"raft.tick\"?"
    );
    assert_eq!(
        refusal("", &[("METCD__NODE__ID", "one")], &[]),
        "METCD__NODE__ID: expected an integer, found \"one\""
    );
    assert_eq!(
        refusal("", &[], &["wal.sync=maybe"]),
        "--set wal.sync: expected true or false, found \"maybe\""
    );
    assert_eq!(
        refusal("", &[], &["raft.tick=50ms", "raft.tick=60ms"]),
        "--set raft.tick: raft.tick is already given by --set raft.tick"
    );
}

#[test]
fn other_misspelled_variables_warn_but_kubernetes_variables_do_not() {
    let env = [
        ("METCD_NODE__ID", "7"),
        ("METCD_CLUSTER_SIZE", "3"),
        ("METCD_ENDPOINTS", "http://127.0.0.1:3379"),
        ("METCD_URL", "http://127.0.0.1:3379"),
        ("METCD_PORT", "tcp://10.0.0.1:3379"),
        ("METCD_BACKUP_PORT", "tcp://10.0.0.1:3379"),
        ("METCD_SERVICE_HOST", "10.0.0.1"),
    ];
    let loaded = load("", &env, &[]).expect("load");
    assert_eq!(
        loaded.warnings,
        [
            "METCD_CLUSTER_SIZE is ignored: did you mean METCD__CLUSTER__NAME?",
            "METCD_NODE__ID is ignored: did you mean METCD__NODE__ID?"
        ]
    );
    assert_eq!(loaded.config, Config::default());
}

#[test]
fn misspelled_variable_for_data_or_access_is_an_error_if_the_right_name_would_have_an_effect() {
    let here = enter_empty_directory();
    let absolute = format!("node.data_dir={}/volume", here.display());
    let members = ["node.id=1", "cluster.members=1=http://127.0.0.1:3380,2=http://b:1"];
    let peer_tls = ["tls.peer.cert=c", "tls.peer.key=k", "tls.peer.ca=a"];
    for (name, value, sets) in [
        ("METCD_DATA_DIR", "/x/", &["node.data_dir=/x"][..]),
        ("METCD_DATADIR", "./volume", &[&absolute]),
        ("METCD_NODE__DATA_DIR", "/x", &["node.data_dir=/x"]),
        ("METCD_AUTH_ROOT_TOKEN_FILE", "/t", &["auth.root_token_file=/t"]),
        ("METCD_JOIN", "http://a:1/ http://b:1", &["cluster.join=http://b:1,http://a:1"]),
        ("METCD_CLUSTER_MEMBERS", "2=http://b:1,1=http://127.0.0.1:3380", &members),
        ("METCD_INITIAL_CLUSTER", "a=http://127.0.0.1:3380,b=http://b:1", &members),
        ("METCD_CLUSTER_NAME", "prod", &["cluster.name=prod"]),
        ("METCD_REPLACE_LOST_MEMBERS", "yes", &["cluster.replace_lost_members=true"]),
        ("METCD_TLS_PEER_SECRET_FILE", "s", &["tls.peer.secret_file=s"]),
        ("METCD_CERT", "c", &peer_tls),
        ("METCD_KEY_FILE", "k", &peer_tls),
        ("METCD_BACKUP_URI", "s3://b/p", &["backup.url=s3://b/p"]),
        ("METCD_BACKUP_MAX_LAG", "60s", &["backup.max_lag=1m"]),
    ] {
        let error = refusal("", &[(name, value)], &[]);
        assert!(error.starts_with(name) && error.contains("rename it to METCD__"), "{error}");
        load("", &[(name, value)], sets).expect(name);
        load("", &[(name, "")], &[]).expect(name);
        // A flag overrides the right name too.
        if name != "METCD_CERT" && name != "METCD_KEY_FILE" {
            let warnings = load("", &[(name, "http://other:1")], sets).expect(name).warnings;
            assert!(warnings.iter().any(|warning| warning.starts_with(name)), "{warnings:?}");
        }
    }
    load("", &[("METCD_TLS_CLIENT_CERT", "c")], &peer_tls).expect_err("another section");
    let file = "[node]\ndata_dir = '/x'";
    load(file, &[("METCD_DATA_DIR", "/x/")], &[]).expect("the value of the file");
    load(file, &[("METCD_DATA_DIR", "/y")], &[]).expect_err("the right name overrides the file");
}

/// Encodes text as UTF-16 with a byte-order mark, as some Windows editors do.
fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[test]
fn byte_order_marks_and_utf16_are_accepted() {
    let directory = tempfile::tempdir().expect("tempdir");
    let file = directory.path().join("node.toml");
    let text = "[node]\r\nname = \"k\u{f6}ln\"\r\n\r\n[raft]\r\ntick = \"70ms\"\r\n";
    let saved = [text.as_bytes().to_vec(), format!("\u{feff}{text}").into_bytes(), utf16(text)];
    for bytes in saved {
        std::fs::write(&file, &bytes).expect("write");
        let sources = Sources {
            file: Some(file.clone()),
            ..Sources::default()
        };
        let loaded = load_sources(&sources).expect("load");
        assert_eq!(loaded.config.node.name.as_deref(), Some("k\u{f6}ln"), "{bytes:?}");
        assert_eq!(loaded.config.raft.tick, Duration::from_millis(70));
        assert!(loaded.origins["raft.tick"].ends_with("node.toml:5"));
    }
}

#[test]
fn unambiguous_value_variants_are_accepted() {
    let text = "[wal]\nsync = \"True\"\nengine = \"Raft_Engine\"\n[raft]\ntick = \"100ms\"\nmax_inflight = \"8\"\n\
                [limits]\nmax_value_bytes = \"1.5 MiB\"\nmax_store_bytes = \"64M\"\nmax_stream = \"1h 30m\"\n\
                [cluster]\njoin = \"http://a:1\"\n[log]\nlevel = \"warning\"\naccess_log = \"yes\"\n";
    let config = load(text, &[], &["log.format=JSON"]).expect("load").config;
    assert_eq!(
        (config.wal.sync, config.wal.engine, config.log.access_log),
        (true, WalEngine::RaftEngine, true)
    );
    assert_eq!((config.raft.tick, config.raft.max_inflight), (Duration::from_millis(100), 8));
    assert_eq!((config.limits.max_value_bytes, config.limits.max_store_bytes), (3 << 19, 64 << 20));
    assert_eq!(config.limits.max_stream, Duration::from_secs(5400));
    assert_eq!(config.cluster.join, ["http://a:1"]);
    assert_eq!(config.log.format.name(), "json");
    for (word, meant) in [("on", true), ("False", false), ("no", false)] {
        let env = [("METCD__LOG__ACCESS_LOG", word)];
        assert_eq!(load("", &env, &[]).expect(word).config.log.access_log, meant, "{word}");
    }
}

#[test]
fn the_error_for_an_unquoted_string_shows_a_line_that_works() {
    for (section, line, quoted) in [
        ("node", "data_dir = /srv/disk#2", r#"data_dir = "/srv/disk#2""#),
        ("node", r"data_dir=C:\new data", r"data_dir = 'C:\new data'"),
        ("raft", "  tick = 100ms  # fast", r#"tick = "100ms" # fast"#),
        ("wal", "sync = True", r#"sync = "True""#),
        ("limits", "max_store_bytes = 64M", r#"max_store_bytes = "64M""#),
        ("limits", "max_value_bytes = 1.5 MiB", r#"max_value_bytes = "1.5 MiB""#),
        ("listen", "client = 127.0.0.1:3379", r#"client = "127.0.0.1:3379""#),
        ("listen", "client = [::1]:3379", r#"client = "[::1]:3379""#),
        ("cluster", "join = http://a:1", r#"join = "http://a:1""#),
    ] {
        let error = refusal(&format!("[{section}]\r\n{line}\r\n"), &[], &[]);
        assert_eq!(error, format!("node.toml:2: not valid TOML: a string needs quotes: write {quoted}"));
        load(&format!("[{section}]\n{quoted}\n"), &[], &[]).expect(quoted);
    }
    for line in ["name = \"a", "name =", "name = 1\nname = 2", "join = [a, b]"] {
        let error = refusal(line, &[], &[]);
        assert!(error.contains("not valid TOML") && !error.contains("needs quotes"), "{error}");
    }
    assert!(refusal("name =\u{a0}\"a\"", &[], &[]).contains("invisible character U+00A0"));
    for line in ["password = hunter2", "url = s3://alice:hunter2@bucket"] {
        assert!(!refusal(line, &[], &[]).contains("hunter2"), "{line}");
    }
}

#[test]
fn a_tilde_is_the_home_directory_in_every_layer() {
    let home = std::env::home_dir().expect("the tests have a home");
    let text = "[node]\ndata_dir = \"~/metcd\"\n[log]\ndirectory = \"~/logs\"\n";
    let config = load(text, &[], &[]).expect("load").config;
    assert_eq!(
        (config.node.data_dir, config.log.directory),
        (home.join("metcd"), Some(home.join("logs")))
    );
    let config = load("", &[("METCD__NODE__DATA_DIR", "~/a")], &[]).expect("load").config;
    assert_eq!(config.node.data_dir, home.join("a"));
    let config = load("", &[], &["node.data_dir=~"]).expect("load").config;
    assert_eq!(config.node.data_dir, home);
    let backup = load("[backup]\nurl = \"~/backup\"\n", &[], &[]).expect("load").config.backup;
    let location = metcd_setup::config::BackupLocation::Directory(home.join("backup"));
    assert_eq!(backup.url.map(|url| url.location), Some(location));
    // Check every key that holds a path.
    for (path, _) in OTHER.iter().filter(|(_, value)| *value == PATH) {
        let mut sets = vec![format!("{path}=~/a")];
        sets.extend(belongs_to(path));
        let sets: Vec<&str> = sets.iter().map(String::as_str).collect();
        let config = load("", &[], &sets).expect(path).config;
        let shown = serde_json::to_string(&config).expect("JSON");
        assert!(shown.contains(home.join("a").to_str().expect("UTF-8")), "{path}: {shown}");
    }
}

#[test]
fn a_value_out_of_range_names_file_line_and_range() {
    assert_eq!(
        refusal("[raft]\ntick = \"5ms\"", &[], &[]),
        "node.toml:2: raft.tick: 5ms is out of range: the valid range is 10ms to 1s"
    );
    assert_eq!(
        refusal("[limits]\nmax_timeout = 60", &[], &[]),
        "node.toml:2: limits.max_timeout: expected a duration with its unit, like \"60s\", found the number 60"
    );
    for number in ["-1", "18446744073709551616", "9223372036854775807"] {
        let id = refusal("", &[("METCD__NODE__ID", number)], &[]);
        assert_eq!(
            id,
            format!("METCD__NODE__ID: {number} is out of range: the valid range is 1 to 9007199254740991")
        );
    }
    let election = refusal("[raft]\nheartbeat_ticks = 20\n", &[], &[]);
    assert_eq!(
        election,
        "node.toml:2: raft.election_ticks = 20 must be greater than raft.heartbeat_ticks = 20: the valid range is 21 to 1000"
    );
}

#[test]
fn every_problem_of_a_file_is_found_at_once_in_order() {
    let found = refusals(
        "[raft]\ntick = \"5ms\"\ntok = 1\n[wal]\nengine = \"leveldb\"\n[http]\nallowed_hosts = [\n  \"a\",\n  \"b/c\",\n]\n",
        &[],
        &[],
    );
    let places: Vec<&str> = found.iter().filter_map(|problem| problem.split(": ").next()).collect();
    assert_eq!(places, ["node.toml:2", "node.toml:3", "node.toml:5", "node.toml:9"], "{found:#?}");
}

#[test]
fn broken_toml_and_a_key_given_twice_name_the_line() {
    assert!(refusal("[raft]\ntick = \n", &[], &[]).starts_with("node.toml:2: not valid TOML"));
    assert!(refusal("[raft]\ntick = \"20ms\"\ntick = \"30ms\"\n", &[], &[]).starts_with("node.toml:3: not valid TOML"));
}

#[test]
fn tls_requires_cert_and_key_and_does_not_change_the_peer_url() {
    let half = refusal("[tls.client]\ncert = \"a\"", &[], &[]);
    assert!(half.starts_with("node.toml:2: ") && half.contains("must be set together"), "{half}");
    let secure = "[tls.client]\ncert = \"a\"\nkey = \"/b\"\n[tls.peer]\nsecret_file = \"c\"\n[advertise]\npeer_url = \"https://a:1\"";
    let loaded = load(secure, &[], &[]).expect("load");
    let config = &loaded.config;
    assert_eq!(config.advertise.client_url, "https://127.0.0.1:3379");
    assert_eq!(config.advertise.peer_url, "http://a:1", "the same address with TLS and without");
    assert_eq!(config.tls_client.key.as_deref(), Some(Path::new("/b")));

    let open = [
        "listen.insecure=refuse",
        "listen.client=0.0.0.0:1",
        "advertise.client_url=http://a:1",
    ];
    let refused = refusal("", &[], &open);
    assert_contains(&refused, &["listen.client", "metcd cert new"]);
    let loaded = load(secure, &[], &open).expect("load");
    assert!(
        !loaded.warnings.iter().any(|warning| warning.contains("open to other machines")),
        "{:?}",
        loaded.warnings
    );
}

/// This allows moving the directory with all its files.
#[test]
fn file_paths_are_relative_to_the_configuration_file() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("metcd.toml");
    std::fs::write(
        &file,
        "[tls.client]\ncert = \"cert.pem\"\nkey = \"/k\"\n[tls.peer]\nsecret_file = \"s\"",
    )
    .unwrap();
    let sources = Sources {
        file: Some(file),
        env: vec![("METCD__TLS__PEER__SECRET_FILE".into(), "s".into())],
        ..Sources::default()
    };
    let config = load_sources(&sources).expect("load").config;
    assert_eq!(config.tls_client.cert, Some(directory.path().join("cert.pem")));
    assert_eq!(config.tls_client.key.as_deref(), Some(Path::new("/k")));
    assert_eq!(config.tls_peer.secret_file.as_deref(), Some(Path::new("s")));
}

#[test]
fn an_open_listener_warns_and_a_wildcard_needs_an_advertised_address() {
    let refused = refusal("[listen]\npeer = \"0.0.0.0:3380\"", &[], &[]);
    assert!(
        refused.starts_with("node.toml:2: ") && refused.contains("--advertise-peer-url"),
        "{refused}"
    );
    assert!(refusal("", &[], &["listen.client=127.0.0.1:0"]).contains("set advertise.client_url"));
    for wildcard in ["[::]", "0.0.0.0", "[::ffff:0.0.0.0]"] {
        assert!(refusal(&format!("[advertise]\nclient_url = \"http://{wildcard}:3379\""), &[], &[]).contains("wildcard"));
        assert!(refusal("", &[], &[&format!("listen.peer={wildcard}:3380")]).contains("set advertise.peer_url"));
    }
    assert!(refusal("[advertise]\nclient_url = \"http://a:0\"", &[], &[]).contains("port 0"));
    let open = load(
        "[listen]\npeer = \"0.0.0.0:3380\"\n[advertise]\npeer_url = \"http://10.0.0.1:3380\"",
        &[],
        &[],
    )
    .expect("load");
    assert!(
        open.warnings
            .iter()
            .any(|w| w.starts_with("listen.peer = \"0.0.0.0:3380\" is open to other machines")),
        "{:?}",
        open.warnings
    );
    let chosen = load("", &[], &["listen.client=127.0.0.1:0", "advertise.client_url=http://127.0.0.1:9"]).expect("load");
    assert_eq!(chosen.config.advertise.client_url, "http://127.0.0.1:9");
}

const THREE: &str =
    "members = [{ id = 3, peer_url = \"http://c:1\" }, { id = 1, peer_url = \"http://a:1/\" }, { id = 2, peer_url = \"http://b:1\" }]";

#[test]
fn initial_members_are_sorted_and_provide_the_advertised_url() {
    let loaded = load(&format!("[node]\nid = 2\n[cluster]\n{THREE}"), &[], &["listen.peer=0.0.0.0:3380"]).expect("load");
    let ids: Vec<u64> = loaded.config.cluster.members.iter().map(|member| member.id).collect();
    assert_eq!(ids, [1, 2, 3]);
    assert_eq!(loaded.config.cluster.members[0].peer_url, "http://a:1");
    assert_eq!(loaded.config.advertise.peer_url, "http://b:1");
    assert!(
        loaded.warnings.iter().any(|w| w.contains("listen.peer has port 3380")),
        "{:?}",
        loaded.warnings
    );
}

/// A container is restarted with unchanged arguments.
#[test]
fn member_list_provides_the_advertised_url_at_every_start() {
    let directory = tempfile::tempdir().expect("tempdir");
    let data_dir = format!("node.data_dir={}", directory.path().join("data").display());
    let text = format!("[listen]\npeer = \"0.0.0.0:3380\"\n[cluster]\n{THREE}");
    let first = load(&text, &[], &["node.id=2", &data_dir]).expect("load").config;
    assert_eq!(first.advertise.peer_url, "http://b:1");
    let mut data = DataDir::open(&first).expect("open");
    data.set_cluster(7, 2).expect("found");
    drop(data);
    let again = load(&text, &[], &["node.id=2", &data_dir]).expect("load").config;
    assert_eq!(again.advertise.peer_url, "http://b:1");
    let without_id = load(&text, &[], &[&data_dir]).expect("load").config;
    assert_eq!(without_id.advertise.peer_url, "http://b:1", "the stored ID selects the entry");
}

#[test]
fn inconsistent_initial_members_are_rejected() {
    let cluster = format!("[cluster]\n{THREE}");
    assert!(refusal(&cluster, &[], &[]).contains("set node.id (--id) to the ID of this member"));
    assert_eq!(
        refusal(&cluster, &[], &["node.id=4"]),
        "--set node.id: node.id = 4 is not in cluster.members (IDs 1, 2, 3): set node.id (--id) to a listed ID, or add this \
         member to the list"
    );
    let twice = |second: &str| {
        refusal(
            &format!("[cluster]\nmembers = [{{ id = 1, peer_url = \"http://a:1\" }}, {second}]"),
            &[],
            &["node.id=1"],
        )
    };
    assert!(twice("{ id = 1, peer_url = \"http://b:1\" }").contains("the id 1 twice"));
    assert!(twice("{ id = 2, peer_url = \"http://a:1/\" }").contains("the peer_url \"http://a:1\" twice"));
    assert!(twice("{ id = 0, peer_url = \"http://b:1\" }").contains("the valid range is ID 1 to"));
    assert!(twice("{ id = 2, url = \"http://b:1\" }").contains("not \"url\""));
    assert!(twice("{ id = 2 }").contains("member 2 needs a peer_url"));
}

#[test]
fn members_and_joins_come_from_every_layer() {
    let env = [("METCD__CLUSTER__MEMBERS", "1=http://a:1,2=http://b:1"), ("METCD__NODE__ID", "2")];
    assert_eq!(load("", &env, &[]).expect("env").config.cluster.members.len(), 2);
    let inline = "cluster.members=[{id = 1, peer_url = \"http://a:1\"}, {id = 2, peer_url = \"http://b:1\"}]";
    assert_eq!(load("", &[], &[inline, "node.id=1"]).expect("set").config.cluster.members.len(), 2);
    let joining = load("", &[("METCD__CLUSTER__JOIN", "http://a:1, http://b:1/")], &[])
        .expect("join")
        .config;
    assert_eq!(joining.cluster.join, ["http://a:1", "http://b:1"]);
    assert_eq!(
        (joining.node.id, joining.cluster.members.len()),
        (None, 0),
        "the cluster assigns the ID of a joining member"
    );
    assert_eq!(
        load("[node]\nid = 4", &[], &["cluster.join=http://a:1"])
            .expect("join")
            .config
            .node
            .id,
        Some(4)
    );
}

#[test]
fn risky_settings_cause_warnings() {
    let warnings = |sets: &[&str]| load("", &[], sets).expect("load").warnings.join("\n");
    assert!(warnings(&["wal.sync=false"]).contains("acknowledged writes can be lost"));
    assert!(warnings(&["raft.election_ticks=5"]).contains("less than five heartbeats"));
    assert!(warnings(&["cluster.members=1=http://127.0.0.1:3380", "cluster.join=http://a:1"]).contains("cluster.members is ignored"));
    let is_closed = "accepts only local connections: set it (--listen-peer)";
    for elsewhere in ["http://10.0.0.1:3380", "http://node1:3380"] {
        assert!(warnings(&[&format!("advertise.peer_url={elsewhere}")]).contains(is_closed));
    }
    for here in ["http://localhost:3380", "http://127.0.0.2:3380", "http://[::1]:3380"] {
        assert!(!warnings(&[&format!("advertise.peer_url={here}")]).contains(is_closed));
    }
}

/// Returns `config/metcd.toml` with all example settings uncommented.
fn documented() -> String {
    let is_setting = |line: &str| {
        let name = line.split(" = ").next().unwrap_or_default();
        line.contains(" = ") && !name.is_empty() && name.bytes().all(|b| b.is_ascii_lowercase() || b == b'_')
    };
    let mut in_list = false;
    let mut text = String::new();
    for line in DEFAULTS.lines() {
        let bare = line.strip_prefix("# ").unwrap_or(line);
        in_list = (in_list || bare == "members = [") && !(in_list && bare == "]");
        let uncomment = in_list || bare == "]" || is_setting(bare);
        text.push_str(if uncomment { bare } else { line });
        text.push('\n');
    }
    text
}

#[test]
fn reference_file_contains_every_key_with_its_default() {
    let all = documented();
    let table: toml::Table = toml::from_str(&all).expect("the uncommented file is TOML");
    let shown: toml::Table = toml::from_str(&config::show(&load(&all, &[], &[]).expect("load"))).expect("show is TOML");
    for (section, keys) in &shown {
        for name in keys.as_table().expect("a section").keys() {
            assert!(table[section].get(name).is_some(), "{section}.{name} is not in config/metcd.toml");
        }
    }
    assert!(
        !config::show(&load(&all, &[], &[]).expect("load")).contains("is not set"),
        "every key has a value there"
    );
    assert_eq!(load(DEFAULTS, &[], &[]).expect("load").config.raft, Config::default().raft);
}

#[test]
fn unedited_reference_file_acts_like_no_file() {
    let settings: [&[&str]; 3] = [&[], &["cluster.join=http://127.0.0.1:4379"], &["limits.max_value_bytes=1KiB"]];
    for sets in settings {
        let [with, without] = [DEFAULTS, ""].map(|text| load(text, &[], sets).expect("load"));
        assert_eq!((&with.config, &with.warnings), (&without.config, &without.warnings), "{sets:?}");
        assert_eq!(with.origins["store.backend"], "default");
    }
}

#[test]
fn show_output_round_trips() {
    let file = format!(
        "[node]\nid = 3\nname = \"three\"\n[cluster]\n{THREE}\n[log]\nrotation = \"hourly,100MiB\"\ndirectory = \"/tmp/x\"\n[http]\nallowed_hosts = [\"KV.example\"]\n"
    );
    let first = load(&file, &[("METCD__LIMITS__MAX_VALUE_BYTES", "2MiB")], &["history.retain=1h30m"]).expect("load");
    let again = load(&config::show(&first), &[], &[]).expect("output of show");
    assert_eq!(first.config, again.config);
    assert!(config::show(&first).contains("max_value_bytes = \"2MiB\"  # METCD__LIMITS__MAX_VALUE_BYTES"));
}

/// Value for keys that hold a path.
const PATH: &str = "other/path";

/// A value that differs from the default, for each key.
const OTHER: &[(&str, &str)] = &[
    ("node.id", "1"),
    ("node.name", "other"),
    ("node.data_dir", PATH),
    ("node.witness", "true"),
    ("cluster.replace_lost_members", "true"),
    ("raft.batch_delay", "1ms"),
    ("backup.url", "s3://bucket/prefix"),
    ("backup.key_file", PATH),
    ("backup.max_lag", "3s"),
    ("backup.full_interval", "2h"),
    ("backup.keep_hourly", "1"),
    ("backup.keep_daily", "1"),
    ("backup.keep_weekly", "1"),
    ("backup.max_bandwidth", "1MiB"),
    ("backup.buffer_bytes", "1MiB"),
    ("listen.client", "127.0.0.1:17"),
    ("listen.peer", "127.0.0.1:18"),
    ("listen.extra_client_urls", "http://127.0.0.1:19"),
    ("listen.sockets", "unix:///run/other.sock"),
    ("listen.sockets_only", "true"),
    ("etcd.drop_in", "true"),
    ("etcd.host_whitelist", "other"),
    ("log.outputs", "stdout"),
    ("log.keep_age", "7d"),
    ("log.compress", "true"),
    ("listen.extra_peers", "127.0.0.1:20"),
    ("listen.metrics_urls", "http://localhost:21"),
    ("listen.insecure", "refuse"),
    ("advertise.client_url", "http://other:1"),
    ("advertise.peer_url", "http://other:2"),
    ("cluster.name", "other"),
    ("cluster.members", "1=http://other:3"),
    ("cluster.join", "http://other:4"),
    ("cluster.join_ca", PATH),
    ("cluster.join_token_file", PATH),
    ("cluster.join_cert", PATH),
    ("cluster.join_key", PATH),
    ("cluster.join_peers", "http://other:5"),
    ("cluster.future_peers", "http://other:5"),
    ("cluster.feature_level", "1"),
    ("raft.tick", "51ms"),
    ("raft.heartbeat_ticks", "3"),
    ("raft.election_ticks", "21"),
    ("raft.max_inflight", "7"),
    ("raft.max_message_bytes", "2MiB"),
    ("raft.proposal_queue", "7"),
    ("raft.snapshot_entries", "7"),
    ("raft.keep_entries", "7"),
    ("wal.engine", "raft-engine"),
    ("wal.sync", "false"),
    ("store.backend", "sled"),
    ("history.retain", "7s"),
    ("history.retain_revisions", "7"),
    ("limits.max_value_bytes", "7"),
    ("limits.max_txn_ops", "7"),
    ("limits.max_txn_range_ops", "7"),
    ("limits.max_request_bytes", "7KiB"),
    ("limits.max_range_delete", "7"),
    ("limits.max_stream", "7s"),
    ("limits.min_free_disk", "7"),
    ("limits.max_store_bytes", "7"),
    ("limits.max_connections", "7"),
    ("limits.max_watchers", "7"),
    ("limits.max_leases_per_user", "7"),
    ("limits.request_timeout", "7s"),
    ("limits.max_timeout", "7s"),
    ("limits.header_timeout", "7s"),
    ("limits.idle_timeout", "7s"),
    ("idempotency.retain", "7s"),
    ("idempotency.max_entries", "7"),
    ("auth.root_token_file", PATH),
    ("auth.min_password", "7"),
    ("auth.store_bcrypt", "true"),
    ("http.allowed_origins", "http://other"),
    ("http.allowed_hosts", "other"),
    ("http.ui", "off"),
    ("etcd.progress_interval", "7s"),
    ("etcd.max_request_bytes", "7KiB"),
    ("server.drain", "7s"),
    ("tls.client.cert", PATH),
    ("tls.client.key", PATH),
    ("tls.client.ca", PATH),
    ("tls.client.crl", PATH),
    ("tls.client.require_cert", "true"),
    ("tls.client.cert_auth", "false"),
    ("tls.client.allowed_names", "CN=other"),
    ("tls.client.min_version", "tls1.3"),
    ("tls.client.cipher_suites", "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384"),
    ("tls.client.plain", "accept"),
    ("tls.peer.secret_file", PATH),
    ("tls.peer.cert", PATH),
    ("tls.peer.key", PATH),
    ("tls.peer.ca", PATH),
    ("tls.peer.crl", PATH),
    ("tls.peer.allowed_names", "*.other"),
    ("tls.peer.present", "cert"),
    ("tls.peer.plain", "accept"),
    ("log.level", "debug"),
    ("log.format", "json"),
    ("log.directory", PATH),
    ("log.rotation", "never"),
    ("log.keep_files", "7"),
    ("log.access_log", "true"),
    ("log.audit_keys", "true"),
];

/// Returns the settings that must accompany `path`.
fn belongs_to(path: &str) -> Vec<String> {
    let keys: &[&str] = match path.rsplit_once('.') {
        Some(("tls.client", "cert" | "key")) => &["tls.client.cert", "tls.client.key"],
        Some(("tls.client", "ca" | "crl" | "require_cert" | "allowed_names")) => &["tls.client.cert", "tls.client.key", "tls.client.ca"],
        Some(("tls.peer", "cert" | "key" | "ca" | "crl" | "allowed_names" | "present")) => {
            &["tls.peer.cert", "tls.peer.key", "tls.peer.ca"]
        }
        Some(("listen", "sockets_only")) => return vec!["listen.sockets=unix://other".to_owned()],
        Some(("etcd", "host_whitelist")) => return vec!["etcd.drop_in=true".to_owned()],
        Some(("cluster", "join_cert" | "join_key")) => &["cluster.join_cert", "cluster.join_key"],
        _ => &[],
    };
    keys.iter().filter(|key| **key != path).map(|key| format!("{key}=other")).collect()
}

#[test]
fn a_tls_setting_is_rejected_without_the_settings_that_it_requires() {
    for (path, value) in OTHER.iter().filter(|(path, _)| !belongs_to(path).is_empty()) {
        let message = refusal("", &[], &[&format!("{path}={value}")]);
        assert!(message.contains(path), "{message}");
    }
}

#[test]
fn every_key_reaches_the_configuration() {
    let lines = config::show(&load_sources(&Sources::default()).expect("defaults"))
        .lines()
        .filter(|line| line.contains('=') || line.ends_with("not set"))
        .count();
    assert_eq!(lines, OTHER.len(), "a key is missing in this test");
    for (path, value) in OTHER {
        let mut sets = vec![format!("{path}={value}")];
        sets.extend(belongs_to(path));
        let sets: Vec<&str> = sets.iter().map(String::as_str).collect();
        let changed = load("", &[], &sets).expect(path).config;
        assert_ne!(changed, Config::default(), "{path} = {value} changes nothing");
    }
}

#[test]
fn the_three_node_files_are_one_cluster() {
    let load = |n: u64| {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("config/node{n}.toml"));
        load_sources(&Sources {
            file: Some(file),
            ..Sources::default()
        })
        .expect("node file")
    };
    for (id, client, peer) in [(1, 3379, 3380), (2, 4379, 4380), (3, 5379, 5380)] {
        let Loaded { config, warnings, .. } = load(id);
        assert_eq!(
            (config.node.id, config.listen.client.port(), config.listen.peer.port()),
            (Some(id), client, peer)
        );
        assert_eq!(config.cluster, load(1).config.cluster);
        assert_eq!(config.advertise.peer_url, format!("http://127.0.0.1:{peer}"));
        assert_eq!(warnings, Vec::<String>::new());
    }
}

#[test]
fn each_example_in_an_error_is_valid_for_its_key() {
    let (mut section, mut checked) = ("", 0);
    for line in DEFAULTS.lines() {
        if let Some(name) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            section = name;
        }
        let name = line.trim_start_matches(['#', ' ']).split(" = ").next().unwrap();
        let path = format!("{section}.{name}");
        if !line.contains(" = ") || name.contains(' ') {
            continue;
        }
        let Err(error) = load("", &[], &[&format!("{path}=?")]) else {
            continue;
        };
        let message = &error.problems[0].message;
        let Some((_, examples)) = message.split_once("like ").or(message.split_once("the format ")) else {
            continue;
        };
        for example in examples.split('"').skip(1).step_by(2) {
            let problems = load("", &[], &[&format!("{path}={example}")]).err().map(|error| error.problems);
            assert!(problems.is_none(), "{path} = {example}: {problems:?}");
            let other_port = if path.contains("peer") { ":3379" } else { ":3380" };
            assert!(!example.ends_with(other_port), "{path} = {example}");
            checked += 1;
        }
    }
    assert!(checked > 35, "{checked}");
}
