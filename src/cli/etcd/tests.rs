use std::time::Duration;

use super::flags::Effect;
use super::*;
use crate::config::{Config, TlsVersion};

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
    assert_eq!(config.node.data_dir, Path::new("default.etcd"));
    assert_eq!(
        texts([config.listen.client, config.listen.peer]),
        ["127.0.0.1:2379", "127.0.0.1:2380"]
    );
    assert_eq!(config.limits.max_store_bytes, 2 << 30);
    assert!(config.history.retain > Duration::from_secs(365 * 86_400) && config.history.retain_revisions > 1 << 39);
    assert!(config.auth.store_bcrypt && config.wal.sync);
    assert_eq!(config.raft, Config::default().raft);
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
        experimental-watch-progress-notify-interval: 7000000000\nauto-compaction-retention: '2'\ndata-dri: x\n\
        client-transport-security:\n  cert-file: c\n  key-file: k\n  client-cert-auth: true\n  trusted-ca-file: ca\n  allowed-cn: [api]\n\
        peer-transport-security:\n  cert-file: pc\n  key-file: pk\n  trusted-ca-file: pca\n  allowed-cn: [one, two]\n";
    for text in [yaml.to_owned(), format!("\u{feff}{}", yaml.replace('\n', "\r\n"))] {
        std::fs::write(&file, text).unwrap();
        let line = format!("--config-file={} --name=flag", file.path().display());
        let Loaded { config, warnings, .. } = try_load(&line, &[("ETCD_DATA_DIR", "variable")]).unwrap().0;
        assert_eq!(config.node.data_dir, Path::new("rke2.etcd"));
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
            (config.etcd.progress_interval.as_secs(), config.history.retain.as_secs()),
            (7, 7_200)
        );
        let warnings = warnings.join("\n");
        assert!(
            warnings.contains("did you mean data-dir?") && warnings.contains("--name is ignored"),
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
    assert_eq!((config.history.retain.as_secs(), config.limits.max_store_bytes), (300, 77));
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
        ("--listen-client-urls=unix://a:0", 1, "--listen-client-urls"),
        ("--listen-peer-urls=https://127.0.0.1:1", 1, "--peer-cert-file"),
        ("--listen-peer-urls=https://127.0.0.1:1,http://127.0.0.1:2", 1, "mixes"),
        ("--listen-metrics-urls=https://127.0.0.1:1", 1, "--listen-metrics-urls"),
        ("--initial-cluster=other=http://a:1", 1, "does not contain default="),
        ("--initial-cluster-state=existing", 1, "other members"),
        ("--election-timeout=400", 1, "five times"),
        ("--max-txn-ops=0", 1, "--max-txn-ops"),
        (
            "--auto-compaction-mode=revision --auto-compaction-retention=1h",
            1,
            "number of revisions",
        ),
        (&tls("--client-cert-auth"), 1, "--trusted-ca-file"),
        (&tls("--client-crl-file=crl"), 1, "--client-crl-file"),
        (&tls("--cipher-suites=TLS_RSA_WITH_AES_128_CBC_SHA"), 1, "no supported cipher suite"),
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
fn unknown_tls_setting_in_the_file_is_an_error() {
    let error = input::from_yaml("etcd.yml", "client-transport-security:\n  allowed-nc: [api]\n").unwrap_err();
    assert!(error.to_string().contains("allowed-nc is not a known TLS setting"), "{error}");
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
        let error = input.and_then(|input| translate::settings(&input, &[], None)).unwrap_err();
        assert!(error.contains(message), "{error}");
    }
    let unused = input::from_yaml("etcd.yml", "discovery-config:\n  token: ''\n  client:\n    endpoints: []\n").unwrap();
    translate::settings(&unused, &[], None).unwrap();
    let one_name = "--name=e --initial-advertise-peer-urls=http://a:1 --initial-cluster=e=http://a:1,e=http://b:1,e=http://c:1";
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
    let cluster_id = crate::datadir::initial_cluster_id(&first.cluster.name, &first.cluster.members);
    crate::datadir::DataDir::open(&first).unwrap().set_cluster(cluster_id, 2).unwrap();
    assert!(try_load(&common, &[]).is_err_and(|error| error.to_string().contains("--initial-advertise-peer-urls")));
    let advertised = crate::datadir::advertised::AdvertisedInfo {
        name: "b".to_owned(),
        client_url: first.advertise.client_url.clone(),
        peer_url: Some(first.advertise.peer_url.clone()),
    };
    advertised.write(directory.path()).unwrap();

    assert_eq!(config(&format!("{common} {initial}")), first);
    for (flags, peers) in [
        ("", 0),
        ("--initial-cluster=b=http://b:7,c=http://c:7 --initial-cluster-token=two", 1),
    ] {
        let later = config(&format!("{common} {flags}"));
        assert_eq!(
            (&later.advertise, &later.cluster.name, later.cluster.join_peers.len()),
            (&first.advertise, &first.cluster.name, peers)
        );
        crate::datadir::DataDir::open(&later).unwrap();
    }
}

#[test]
fn data_directory_of_etcd_is_rejected_with_the_command_that_converts_it() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(directory.path().join("member/snap")).unwrap();
    std::fs::write(directory.path().join("member/snap/db"), "").unwrap();
    let error = try_load(&format!("--data-dir={}", directory.path().display()), &[]).unwrap_err();
    assert!(error.to_string().contains("metcd snapshot restore FILE --data-dir"), "{error}");
}

#[test]
fn durations_have_the_syntax_of_go() {
    for (text, millis) in [("0", 0), ("5s", 5_000), ("1m30s", 90_000), ("0.5h", 1_800_000), ("2000000ns", 2)] {
        assert_eq!(input::parse_duration(text), Some(Duration::from_millis(millis)), "{text}");
    }
    for text in ["", "5", "s", "1d", "-1s", "1.2.3s", "1s5", "1e400s"] {
        assert_eq!(input::parse_duration(text), None, "{text}");
    }
}
