use std::time::Duration;

use metcd_setup::config::{AsEtcd, Config, PeersWithoutCa, TlsVersion, TokenLifetime};

use super::flags::Effect;
use super::network::Network;
use super::*;

/// The command line that kubeadm writes for the second node.
const KUBEADM: &str = "--advertise-client-urls=https://10.0.0.2:2379 --cert-file=/pki/server.crt --client-cert-auth=true \
    --data-dir=/nonexistent/etcd --feature-gates=InitialCorruptCheck=true --initial-advertise-peer-urls=https://10.0.0.2:2380 \
    --initial-cluster=node1=https://10.0.0.1:2380,node2=https://10.0.0.2:2380 --initial-cluster-state=existing --key-file=/pki/server.key \
    --listen-client-urls=https://127.0.0.1:2379,https://10.0.0.2:2379 --listen-metrics-urls=http://127.0.0.1:2381 \
    --listen-peer-urls=https://10.0.0.2:2380 --name=node2 --peer-cert-file=/pki/peer.crt --peer-client-cert-auth=true \
    --peer-key-file=/pki/peer.key --peer-trusted-ca-file=/pki/ca.crt --snapshot-count=10000 --trusted-ca-file=/pki/ca.crt \
    --watch-progress-notify-interval=5s";
const TLS: &str = "--listen-client-urls=https://127.0.0.1:1 --advertise-client-urls=https://a:1 --cert-file=c --key-file=k";

fn try_load(line: &str, env: &[(&str, &str)]) -> Result<(Loaded, Vec<String>), CliError> {
    let args: Vec<OsString> = line.split_whitespace().map(OsString::from).collect();
    let env: Vec<(OsString, OsString)> = env.iter().map(|(name, value)| (name.into(), value.into())).collect();
    let Request::Serve(input) = input::read(&args, &env)? else {
        panic!("{line} starts no member");
    };
    load(&input, env).map_err(CliError::Failed)
}

fn config(line: &str) -> Config {
    try_load(line, &[]).unwrap_or_else(|error| panic!("{line}: {error}")).0.config
}

fn texts<T: ToString>(items: impl IntoIterator<Item = T>) -> Vec<String> {
    items.into_iter().map(|item| item.to_string()).collect()
}

#[test]
fn program_name_or_first_argument_selects_the_mode() {
    let rest = |args: &[&str]| arguments(&args.iter().map(OsString::from).collect::<Vec<_>>()).map(<[_]>::len);
    assert_eq!(rest(&["/usr/local/bin/etcd", "--name", "a"]), Some(2));
    assert_eq!(rest(&["metcd", "etcd", "--name", "a"]), Some(2));
    assert_eq!(rest(&["metcd", "get", "etcd"]), None);
    assert_eq!(rest(&["/opt/etcd/metcd"]), None);
}

#[test]
fn defaults_match_etcd() {
    let config = config("");
    assert_eq!(config.node.data_dir, Path::new("default.etcd/member/snap/metcd"));
    assert_eq!(
        texts([config.listen.client, config.listen.peer]),
        ["127.0.0.1:2379", "127.0.0.1:2380"]
    );
    assert_eq!(config.limits.max_store_bytes, 2 << 30);
    assert!(config.history.retain > Some(Duration::from_secs(365 * 86_400)) && config.history.retain_revisions > 1 << 39);
    assert!(config.auth.store_bcrypt && config.wal.sync);
    let mut raft = Config::default().raft;
    raft.proposal_queue = config.raft.proposal_queue;
    assert_eq!(config.raft, raft);
}

#[test]
fn limits_that_etcd_lacks_apply_only_if_they_are_set() {
    let limits_of = |config: Config| {
        let limits = config.limits;
        let counts = [limits.max_connections, limits.max_watchers, config.raft.proposal_queue];
        [
            &counts.map(|count| count as u64)[..],
            &[limits.max_leases_per_user, limits.max_range_delete],
        ]
        .concat()
    };
    let lifted = limits_of(config("--name=a"));
    assert!(lifted.iter().all(|limit| *limit >= 65_536), "{lifted:?}");
    let variables = [
        ("METCD__LIMITS__MAX_CONNECTIONS", "700"),
        ("METCD__LIMITS__MAX_WATCHERS", "700"),
        ("METCD__LIMITS__MAX_LEASES_PER_USER", "700"),
        ("METCD__LIMITS__MAX_RANGE_DELETE", "700"),
        ("METCD__RAFT__PROPOSAL_QUEUE", "700"),
    ];
    assert_eq!(limits_of(try_load("--name=a", &variables).unwrap().0.config), [700; 5]);
}

#[test]
fn flags_of_kubeadm_are_translated() {
    let (loaded, notes) = try_load(KUBEADM, &[]).unwrap();
    let config = loaded.config;
    assert_eq!(loaded.warnings, [""; 0]);
    assert_eq!(
        texts(config.client_listeners()),
        ["https://127.0.0.1:2379", "https://10.0.0.2:2379"]
    );
    assert_eq!(texts(&config.listen.metrics_urls), ["http://127.0.0.1:2381"]);
    assert_eq!(
        (config.node.id, &*config.cluster.join_peers),
        (None, &["http://10.0.0.1:2380".to_owned()][..])
    );
    assert!(config.tls_client.require_cert && config.tls_client.cert_auth && config.tls_peer.ca.is_some());
    assert_eq!(notes.len(), 2, "{notes:?}");
    assert!(notes[0].starts_with("--feature-gates has no effect") && notes[1].starts_with("--snapshot-count"));

    // kubeadm writes these flags if the image tag is not a version of at least 3.6.
    let older = KUBEADM
        .replace("--feature-gates=InitialCorruptCheck", "--experimental-initial-corrupt-check")
        .replace(
            "--watch-progress-notify-interval=5s",
            "--experimental-watch-progress-notify-interval=7s",
        );
    assert_eq!(self::config(&older).etcd.progress_interval, Duration::from_secs(7));
}

#[test]
fn initial_members_derive_the_same_cluster_from_lists_in_any_order() {
    let member = |name: &str, list: &str| {
        config(&format!(
            "-name {name} -initial-advertise-peer-urls http://{name}:1,http://c:1 -initial-cluster {list}"
        ))
    };
    let (a, b) = (
        member("a", "a=http://a:1,b=http://b:1"),
        member("b", "b=http://c:1,b=http://b:1,a=http://a:1"),
    );
    assert_eq!((a.node.id, b.node.id), (Some(1), Some(2)));
    assert_eq!(a.cluster, b.cluster);
}

#[test]
fn configuration_file_replaces_flags_and_variables() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let yaml = "name: rke2\ndata-dir:\nheartbeat-interval: 500\nelection-timeout: 5000\nproxy: 'off'\nforce-new-cluster: false\n\
        listen-client-urls: https://127.0.0.1:2379\nlisten-client-http-urls: https://127.0.0.1:2382\nadvertise-client-urls: https://a:2379\n\
        listen-peer-urls: https://127.0.0.1:2380,https://10.0.0.1:2380\nlog-outputs:\n- stderr\nsocket-options:\n  reuse-port: true\n\
        experimental-watch-progress-notify-interval: 7000000000\nauto-compaction-retention: '2'\nmax-wlas: x\n\
        client-transport-security:\n  cert-file: c\n  key-file: k\n  client-cert-auth: true\n  trusted-ca-file: ca\n  allowed-cn: [api]\n\
        peer-transport-security:\n  cert-file: pc\n  key-file: pk\n  trusted-ca-file: pca\n  allowed-cn: [one, two]\n";
    for text in [yaml.to_owned(), format!("\u{feff}{}", yaml.replace('\n', "\r\n"))] {
        std::fs::write(&file, text).unwrap();
        let line = format!("--config-file={} --name=flag", file.path().display());
        let Loaded { config, warnings, .. } = try_load(&line, &[("ETCD_DATA_DIR", "variable")]).unwrap().0;
        assert_eq!(config.node.data_dir, Path::new("rke2.etcd/member/snap/metcd"));
        assert_eq!(
            texts(config.client_listeners()),
            ["https://127.0.0.1:2379", "https://127.0.0.1:2382"]
        );
        assert_eq!(texts(config.peer_listeners()), ["127.0.0.1:2380", "10.0.0.1:2380"]);
        assert_eq!(config.tls_peer.allowed_names, ["CN=one", "CN=two"]);
        assert_eq!(config.tls_client.allowed_names, ["CN=api"]);
        let (raft, millis) = (&config.raft, config.raft.tick.as_millis() as usize);
        assert_eq!((raft.heartbeat_ticks * millis, raft.election_ticks * millis), (500, 5_000));
        assert_eq!(
            (config.etcd.progress_interval.as_secs(), config.history.retain.unwrap().as_secs()),
            (7, 7_200)
        );
        let warnings = warnings.join("\n");
        assert!(
            warnings.contains("did you mean max-wals?") && warnings.contains("--name is ignored"),
            "{warnings}"
        );
    }
}

#[test]
fn variables_set_flags_and_metcd_variables_replace_only_defaults() {
    let env = [
        ("ETCD_NAME", "'quoted' "),
        ("ETCD_DATA_DIR", "/nonexistent/default"),
        ("ETCD_PORT", "tcp://10.0.0.1:2379"),
        ("ETCD_CERT_FILE", ""),
        ("METCD__STORE__BACKEND", "sled"),
        ("METCD__HISTORY__RETAIN", "5m"),
        ("METCD__LIMITS__MAX_STORE_BYTES", "1GiB"),
    ];
    let Loaded { config, warnings, .. } = try_load("--quota-backend-bytes 77", &env).unwrap().0;
    assert_eq!(
        (config.node.name.as_deref(), config.store.backend.name()),
        (Some("'quoted' "), "sled")
    );
    assert_eq!((config.history.retain.unwrap().as_secs(), config.limits.max_store_bytes), (300, 77));
    assert_eq!(warnings, ["ETCD_PORT is not a setting of etcd and is ignored"]);
    let conflict = try_load("--name a", &env).unwrap_err();
    assert_eq!(
        (
            conflict.exit_code(),
            conflict.to_string().contains("ETCD_NAME conflicts with --name")
        ),
        (1, true)
    );
}

#[test]
fn tls_flags_never_weaken_the_listener() {
    let with = |flags: &str| config(&format!("{TLS} {flags}")).tls_client;
    let only_ca = with("--trusted-ca-file=ca");
    assert!(only_ca.require_cert && !only_ca.cert_auth);
    assert_eq!(with("--tls-min-version=TLS1.3").min_version, TlsVersion::V13);
    assert_eq!(
        with("--tls-min-version=TLS1.2 --cipher-suites=TLS_AES_128_GCM_SHA256").min_version,
        TlsVersion::V13
    );
    assert_eq!(
        with("--cipher-suites=TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305,TLS_RSA_WITH_AES_128_CBC_SHA").cipher_suites,
        ["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"]
    );
    let mixed = config(&TLS.replace("urls=https://127", "urls=http://127.0.0.1:2,https://127"));
    assert_eq!(texts(mixed.client_listeners()), ["https://127.0.0.1:1", "http://127.0.0.1:2"]);
    let metrics = config("--listen-metrics-urls=https://127.0.0.1:1 --cert-file=c --key-file=k");
    assert!(metrics.tls_client.cert.is_some() && texts(metrics.client_listeners()) == ["http://127.0.0.1:2379"]);
}

#[test]
fn errors_name_the_flag_and_have_the_exit_code_of_etcd() {
    let tls = |flags: &str| format!("{TLS} {flags}");
    for (line, code, expected) in [
        ("--data-dri=x", 2, "did you mean --data-dir?"),
        ("--client-cert-auth true", 2, "--flag=false"),
        ("--snapshot-count=many", 2, "--snapshot-count: \"many\" is not an integer"),
        ("--watch-progress-notify-interval=5", 2, "not a duration"),
        ("--name", 2, "needs a value"),
        ("--auth-token=jwt,pub-key=a,sign-method=RS256", 1, "another issuer"),
        ("--listen-peer-urls=unix://a:0", 1, "--listen-peer-urls"),
        ("--listen-peer-urls=https://127.0.0.1:1", 1, "--peer-cert-file"),
        ("--listen-peer-urls=https://127.0.0.1:1,http://127.0.0.1:2", 1, "mixes"),
        ("--listen-metrics-urls=https://127.0.0.1:1", 1, "--cert-file"),
        ("--initial-cluster=other=http://a:1", 1, "does not contain default="),
        ("--initial-cluster-state=existing", 1, "other members"),
        ("--election-timeout=400", 1, "five times"),
        ("--max-txn-ops=-1", 1, "--max-txn-ops"),
        ("--auth-token=oauth", 1, "simple or jwt"),
        ("--tls-min-version=TLS1.3 --tls-max-version=TLS1.2", 1, "is above"),
        ("grpc-proxy start", 1, "`etcd grpc-proxy` is not supported"),
        (
            "--auto-compaction-mode=revision --auto-compaction-retention=many",
            1,
            "number of revisions",
        ),
        (
            &tls("--cipher-suites=TLS_RSA_WITH_AES_128_CBC_SHA --tls-max-version=TLS1.2"),
            1,
            "no supported cipher suite",
        ),
    ] {
        let error = try_load(line, &[]).expect_err(line);
        assert!(error.exit_code() == code && error.to_string().contains(expected), "{line}: {error}");
    }
}

#[test]
fn each_flag_is_unique_and_rejected_or_noted_as_declared() {
    for flag in flags::all() {
        assert_eq!(flags::all().filter(|other| other.name == flag.name).count(), 1, "{}", flag.name);
        let value = if flag.kind == flags::Kind::Duration { "1s" } else { "1" };
        let result = try_load(&format!("--{}={value}", flag.name), &[]);
        match flag.effect {
            Effect::Rejected(remedy) => assert!(result.is_err_and(|error| error.to_string().contains(remedy)), "{}", flag.name),
            Effect::Ignored(_) => assert_eq!(result.unwrap().1.len(), 1, "{}", flag.name),
            Effect::Translated(_) => {}
        }
    }
}

#[test]
fn misspelled_tls_setting_in_the_file_is_an_error() {
    let error = input::from_yaml("etcd.yml", "client-transport-security:\n  allowed-nc: [api]\n").unwrap_err();
    assert!(error.to_string().contains("allowed-nc is not a known TLS setting"), "{error}");
}

#[test]
fn misspelled_setting_for_data_or_access_is_an_error_unless_its_flag_is_set() {
    for (variable, flag) in [("ETCD_DATADIR", "data-dir"), ("ETCD_CLIENT_CERTAUTH", "client-cert-auth")] {
        let error = try_load("", &[(variable, "true")]).unwrap_err().to_string();
        assert!(error.contains(variable) && error.contains(flag), "{error}");
    }
    try_load("--data-dir=/srv", &[("ETCD_DATADIR", "/srv")]).unwrap();
    let error = input::from_yaml("etcd.yml", "datadir: /srv\n").unwrap_err();
    assert!(error.to_string().contains("data-dir is not set"), "{error}");
    assert!(error.to_string().contains("its data is in NAME.etcd"), "{error}");
}

#[test]
fn setting_that_describes_a_cluster_is_never_dropped() {
    for (file, message) in [
        ("discovery-config:\n  token: t\n", "discovery-config: token is not supported"),
        (
            "discovery-config:\n  client:\n    endpoints: ['http://a:1']\n",
            "endpoints is not supported",
        ),
        ("Discovery-SRV: example.com\n", "discovery-srv is not supported"),
        ("initial_cluster: a=http://a:1\n", "did you mean initial-cluster?"),
    ] {
        let input = input::from_yaml("etcd.yml", file).map_err(|error| error.to_string());
        let error = input
            .and_then(|input| translate::settings(&input, &[], None, false, Network::OFFLINE))
            .unwrap_err();
        assert!(error.contains(message), "{error}");
    }
    let unused = input::from_yaml("etcd.yml", "discovery-config:\n  token: ''\n  client:\n    endpoints: []\n").unwrap();
    translate::settings(&unused, &[], None, false, Network::OFFLINE).unwrap();
    let one_name = "--name=e --initial-advertise-peer-urls=http://a:1 --initial-cluster=e=http://a:1,e=http://b:2,e=http://c:3";
    assert!(try_load(one_name, &[]).is_err_and(|error| error.to_string().contains("its own --name")));
    config("--name=e --initial-advertise-peer-urls=http://a:1,http://b:1 --initial-cluster=e=http://a:1,e=http://b:1");
    assert!(try_load("", &[("ETCD_INITIAL_CLUSTERS", "a=http://a:1")]).is_err());
}

#[test]
fn data_directory_takes_precedence_over_missing_or_changed_initial_flags() {
    let directory = tempfile::tempdir().unwrap();
    let common = format!(
        "--name=b --data-dir={} --listen-peer-urls=http://127.0.0.1:7",
        directory.path().display()
    );
    let initial = "--initial-advertise-peer-urls=http://b:7 --initial-cluster=a=http://a:7,b=http://b:7 --initial-cluster-token=one";
    let first = config(&format!("{common} {initial}"));
    let cluster_id = metcd_setup::datadir::initial_cluster_id(&first.cluster.name, &first.cluster.members);
    metcd_setup::datadir::DataDir::open(&first)
        .unwrap()
        .set_cluster(cluster_id, 2)
        .unwrap();
    assert!(try_load(&common, &[]).is_err_and(|error| error.to_string().contains("--initial-advertise-peer-urls")));
    let advertised = metcd_core::replica::AdvertisedInfo {
        name: "b".to_owned(),
        client_url: first.advertise.client_url.clone(),
        peer_url: Some(first.advertise.peer_url.clone()),
    };
    metcd_setup::datadir::advertised::write(&first.node.data_dir, &advertised).unwrap();

    assert_eq!(config(&format!("{common} {initial}")), first);
    for (flags, peers) in [
        ("", 0),
        ("--discovery-srv=cluster.invalid --initial-cluster=b,c=unix://c", 0),
        ("--initial-cluster=b=http://b:7,c=http://c:7 --initial-cluster-token=two", 1),
    ] {
        let later = config(&format!("{common} {flags}"));
        assert_eq!(
            (&later.advertise, &later.cluster.name, later.cluster.join_peers.len()),
            (&first.advertise, &first.cluster.name, peers)
        );
        metcd_setup::datadir::DataDir::open(&later).unwrap();
    }
}

#[test]
fn data_directory_of_etcd_takes_precedence_over_the_initial_flags() {
    let directory = tempfile::tempdir().unwrap();
    let list = "--name=a --initial-advertise-peer-urls=http://127.0.0.1:1 --initial-cluster=b=http://127.0.0.1:2,c=http://127.0.0.1:3";
    let line = format!("--data-dir={} {list}", directory.path().display());
    assert!(try_load(&line, &[]).is_err());
    let wal = directory.path().join("member/wal");
    std::fs::create_dir_all(&wal).unwrap();
    std::fs::write(wal.join("0000000000000000-0000000000000000.wal"), "").unwrap();
    assert_eq!(config(&line).cluster.join_peers, ["http://127.0.0.1:2", "http://127.0.0.1:3"]);
}

#[test]
fn durations_have_the_syntax_of_go() {
    for (text, millis) in [
        ("0", 0),
        ("5s", 5_000),
        ("1m30s", 90_000),
        ("0.5h", 1_800_000),
        ("2000000ns", 2),
        ("-1s", 0),
        ("+.5s", 500),
    ] {
        assert_eq!(go::parse_duration(text), Some(Duration::from_millis(millis)), "{text}");
    }
    for text in ["", "5", "s", "1d", "1.2.3s", "1s5", "1e400s"] {
        assert_eq!(go::parse_duration(text), None, "{text}");
    }
}

#[test]
fn integers_have_the_syntax_of_go() {
    for (text, number) in [
        ("0", 0),
        ("-1", -1),
        ("+7", 7),
        ("0x1F", 31),
        ("010", 8),
        ("1_000", 1_000),
        ("18446744073709551615", i64::MAX),
    ] {
        assert_eq!(go::parse_integer(text), Some(number), "{text}");
    }
    for text in ["", "08", "0x", "_1", "--1", "0x-1", "1e3", "8G", "18446744073709551616"] {
        assert_eq!(go::parse_integer(text), None, "{text}");
    }
}

#[test]
fn all_rejected_flags_are_reported() {
    for (line, flags) in [
        (
            "--nmae a --snapshot-count=x --pre-vote=2",
            &["--nmae", "--snapshot-count", "--pre-vote"][..],
        ),
        (
            "--discovery-srv=a --proxy=on --listen-peer-urls=https://127.0.0.1:1 --election-timeout=1 --max-txn-ops=-1",
            &[
                "--discovery-srv",
                "--proxy",
                "--peer-cert-file",
                "--election-timeout",
                "--max-txn-ops",
            ],
        ),
    ] {
        let error = try_load(line, &[]).unwrap_err().to_string();
        let is_reported = error.lines().zip(flags).all(|(line, flag)| line.contains(flag));
        assert!(is_reported && error.lines().count() == flags.len(), "{error}");
    }
}

#[test]
fn advertised_urls_can_have_a_wildcard_port_0_or_a_default_port() {
    for (url, peer_url) in [
        ("http://0.0.0.0:0", "http://0.0.0.0:0"),
        ("http://[::]:7", "http://[::]:7"),
        ("https://a:443", "http://a:443"),
        ("http://a:80", "http://a"),
    ] {
        let config = config(&format!(
            "--advertise-client-urls={url} --initial-advertise-peer-urls={url} --initial-cluster=default={url}"
        ));
        assert_eq!((&*config.advertise.client_url, &*config.advertise.peer_url), (url, peer_url));
        assert_eq!(config.cluster.members[0].peer_url, peer_url);
    }
}

#[test]
fn own_entry_is_found_by_its_address() {
    let network = Network {
        resolve: |url| {
            let known = [("pod", 1), ("10.0.0.1", 1), ("other", 2)];
            let known = known.into_iter().filter(|(host, _)| url.host_str() == Some(host));
            known.map(|(_, last)| ([10, 0, 0, last], 7).into()).collect()
        },
        default_host: || Some([10, 0, 0, 1].into()),
        ..Network::OFFLINE
    };
    let peer_url = |line: &str| {
        let input = input::from_flags(&line.split(' ').map(OsString::from).collect::<Vec<_>>()).unwrap();
        let translated = translate::settings(&input, &[], None, false, network).ok()?;
        let loaded = config::load_as_etcd(&[], &translated.flags, &translated.defaults, translated.as_etcd).unwrap();
        Some(loaded.config.advertise.peer_url)
    };
    let (explicit, detected) = (
        "--initial-advertise-peer-urls=http://10.0.0.1:7",
        "--listen-peer-urls=http://0.0.0.0:7",
    );
    for flag in [explicit, detected] {
        for (list, expected) in [
            ("a=http://pod:7,b=http://other:7", Some("http://pod:7")),
            ("default=http://localhost:2380", Some("http://10.0.0.1:7")),
            ("a=http://pod:8", None),
            ("a=http://other:7", None),
            ("a=http://unknown:7", None),
        ] {
            assert_eq!(
                peer_url(&format!("--name=a {flag} --initial-cluster={list}")).as_deref(),
                expected,
                "{flag} {list}"
            );
        }
    }
    let added = "--name=a --initial-cluster-state=existing --initial-cluster=a=http://unknown:7,b=http://other:7";
    assert_eq!(peer_url(added).as_deref(), Some("http://unknown:7"));
}

#[test]
fn transactions_have_the_limit_of_etcd_unless_a_flag_or_a_variable_sets_it() {
    let limit = |line, env| try_load(line, env).unwrap().0.config.limits.max_txn_ops;
    let variable = [("METCD__LIMITS__MAX_TXN_OPS", "500")];
    assert_eq!(limit("--name=a", &[]), 128);
    assert_eq!(limit("--name=a", &variable), 500);
    assert_eq!(limit("--max-txn-ops=7", &variable), 7);
    let of_ranges = |line| try_load(line, &[]).unwrap().0.config.limits.max_txn_range_ops;
    assert_eq!(
        ["--name=a", "--max-txn-ops=7", "--max-txn-ops=16384"].map(of_ranges),
        [128, 128, 16_384]
    );
}

#[test]
fn values_beyond_the_ranges_of_metcd_are_accepted() {
    let line = "--max-txn-ops=16384 --max-request-bytes=104857600 --heartbeat-interval=10 --election-timeout=50000 --data-dir=~/absent";
    let Loaded { config, warnings, .. } = try_load(line, &[]).unwrap().0;
    assert_eq!((config.limits.max_txn_ops, config.etcd.max_request_bytes), (16_384, 32 << 20));
    assert_eq!(config.raft.tick * config.raft.election_ticks as u32, Duration::from_secs(50));
    assert_eq!(config.node.data_dir, Path::new("./~/absent/member/snap/metcd"));
    assert!(
        warnings.len() == 1 && warnings[0].starts_with("--max-request-bytes is above"),
        "{warnings:?}"
    );
}

#[test]
fn file_is_read_as_in_etcd() {
    let yaml = "name: first\nname: 7\nquota-backend-bytes: 8.589934592e+09\nsnapshot-count: 010\nlisten-client-urls: http://127.0.0.1:1\n\
        client-transport-security: &tls\n  ca-file: old\n  cert-file: !!str c\npeer-transport-security:\n  <<: *tls\n  peer-client-cert-auth: true\n\
        ---\nname: second\n";
    let input = input::from_yaml("etcd.yml", yaml).unwrap();
    let values = ["name", "quota-backend-bytes", "snapshot-count", "peer-cert-file"].map(|flag| input.text(flag).unwrap());
    assert_eq!(values, ["7", "8589934592", "8", "c"]);
    assert_eq!(input.warnings.len(), 3, "{:?}", input.warnings);
    assert_eq!(
        load(&input, Vec::new()).unwrap().0.config.advertise.client_url,
        "http://localhost:2379"
    );
}

#[test]
fn lifetimes_and_intervals_are_those_of_etcd() {
    let (of, seconds) = (|line: &str| config(line).as_etcd.unwrap(), Duration::from_secs);
    assert_eq!(of("--auth-token-ttl=0").tokens, AsEtcd::default().tokens);
    for (line, tokens) in [
        ("--auth-token-ttl=2", TokenLifetime::Idle(seconds(2))),
        ("--auth-token-ttl=2 --auth-token=jwt,priv-key=k", TokenLifetime::Fixed(seconds(300))),
        ("--auth-token=jwt,priv-key=k,ttl=1h", TokenLifetime::Fixed(seconds(3_600))),
    ] {
        assert_eq!(of(line).tokens, tokens, "{line}");
    }
    for (mode, retention, interval) in [
        ("revision", "10", 300),
        ("revision", "5m", 300),
        ("periodic", "5s", 5),
        ("periodic", "72", 3_600),
    ] {
        let line = format!("--auto-compaction-mode={mode} --auto-compaction-retention={retention}");
        assert_eq!(of(&line).compaction_interval, seconds(interval), "{line}");
    }
}

#[test]
fn tls_without_authentication_causes_a_warning_and_no_file() {
    let directory = tempfile::tempdir().unwrap();
    let common = format!("--listen-peer-urls=https://127.0.0.1:1 --data-dir={}", directory.path().display());
    let files = "--peer-cert-file=c --peer-key-file=k";
    for (flags, mode, warning) in [
        (
            "--peer-auto-tls --peer-trusted-ca-file=ca".to_owned(),
            PeersWithoutCa::Unverified,
            "has no effect with --peer-auto-tls",
        ),
        (
            format!("{files} --peer-auto-tls"),
            PeersWithoutCa::ServerOnly,
            "does not authenticate",
        ),
        (
            format!("{files} --peer-client-cert-auth"),
            PeersWithoutCa::Mutual,
            "all CAs of this system",
        ),
    ] {
        let Loaded { config, warnings, .. } = try_load(&format!("{common} {flags}"), &[]).unwrap().0;
        assert_eq!((config.as_etcd.unwrap().peers_without_ca, config.tls_peer.ca), (mode, None));
        assert!(warnings.iter().any(|text| text.contains(warning)), "{warnings:?}");
    }
    assert_eq!(directory.path().read_dir().unwrap().count(), 0);
}
