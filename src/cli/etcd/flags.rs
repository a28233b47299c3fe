//! The flags of etcd 3.4 to 3.7, and their effect in metcd.

use std::fmt::Write as _;

use Effect::{Ignored, Rejected, Translated};
use Kind::{Bool, Duration, Number, Obsolete, Text};

/// The syntax of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Bool,
    Number,
    /// Go's syntax, such as `1m30s`.
    Duration,
    Text,
    /// Any text, which can follow only after `=`.
    Obsolete,
}

/// The effect of a flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    /// The flag becomes these settings of metcd.
    Translated(&'static str),
    /// The flag is logged with this reason and has no effect.
    Ignored(&'static str),
    /// For a new member, any value except `false`, `off` and the empty string is an error with this remedy. Later, etcd ignores it too.
    Rejected(&'static str),
}

/// A flag of etcd.
#[derive(Debug, Clone, Copy)]
pub(super) struct Definition {
    pub name: &'static str,
    pub kind: Kind,
    pub effect: Effect,
}

/// Flags with the same effect.
type Group = (Effect, &'static [(&'static str, Kind)]);

#[rustfmt::skip]
const GROUPS: &[Group] = &[
    (Translated("a YAML file that replaces all flags and variables"), &[("config-file", Text)]),
    (Translated("node.name"), &[("name", Text)]),
    (Translated("node.data_dir"), &[("data-dir", Text)]),
    (Translated("the log of etcd for a conversion. The log of metcd is in the data directory"), &[("wal-dir", Text)]),
    (Translated("a recovery at the start, which removes all other members"), &[("force-new-cluster", Bool)]),
    (Translated("listen.client, listen.extra_client_urls, listen.sockets"), &[("listen-client-urls", Text), ("listen-client-http-urls", Text)]),
    (Translated("listen.peer, listen.extra_peers"), &[("listen-peer-urls", Text)]),
    (Translated("listen.metrics_urls"), &[("listen-metrics-urls", Text)]),
    (Translated("advertise.client_url"), &[("advertise-client-urls", Text)]),
    (Translated("advertise.peer_url"), &[("initial-advertise-peer-urls", Text)]),
    (Translated("cluster.members, cluster.join_peers"), &[("initial-cluster", Text), ("initial-cluster-state", Text)]),
    (Translated("cluster.name"), &[("initial-cluster-token", Text)]),
    (Translated("raft.tick, raft.*_ticks"), &[("heartbeat-interval", Number), ("election-timeout", Number)]),
    (Translated("raft.keep_entries"), &[("snapshot-catchup-entries", Number)]),
    (Translated("wal.sync"), &[("unsafe-no-fsync", Bool)]),
    (Translated("history.retain, history.retain_revisions"), &[("auto-compaction-mode", Text), ("auto-compaction-retention", Text)]),
    (Translated("limits.max_store_bytes"), &[("quota-backend-bytes", Number)]),
    (Translated("limits.max_txn_ops"), &[("max-txn-ops", Number)]),
    (Translated("etcd.max_request_bytes"), &[("max-request-bytes", Number)]),
    (Translated("etcd.progress_interval"), &[("watch-progress-notify-interval", Duration)]),
    (Translated("tls.client"), &[
        ("cert-file", Text), ("key-file", Text), ("trusted-ca-file", Text), ("client-cert-auth", Bool), ("client-crl-file", Text),
        ("client-cert-allowed-cn", Text), ("client-cert-allowed-hostname", Text), ("cipher-suites", Text), ("tls-min-version", Text),
        ("tls-max-version", Text),
    ]),
    (Translated("tls.peer"), &[
        ("peer-cert-file", Text), ("peer-key-file", Text), ("peer-trusted-ca-file", Text), ("peer-client-cert-auth", Bool),
        ("peer-crl-file", Text), ("peer-cert-allowed-cn", Text), ("peer-cert-allowed-hostname", Text),
        ("peer-client-cert-file", Text), ("peer-client-key-file", Text), ("peer-skip-client-san-verification", Bool),
    ]),
    (Translated("a self-signed certificate in the data directory, which authenticates nobody"), &[
        ("auto-tls", Bool), ("peer-auto-tls", Bool), ("self-signed-cert-validity", Number),
    ]),
    (Translated("the lifetime of login tokens"), &[("auth-token", Text), ("auth-token-ttl", Number)]),
    (Translated("http.allowed_origins"), &[("cors", Text)]),
    (Translated("etcd.host_whitelist"), &[("host-whitelist", Text)]),
    (Translated("log.level"), &[("log-level", Text), ("debug", Bool)]),
    (Translated("log.outputs"), &[("log-outputs", Text), ("log-output", Text)]),
    (Translated("log.rotation, log.keep_files, log.keep_age, log.compress"), &[("enable-log-rotation", Bool), ("log-rotation-config-json", Text)]),
    (Translated("the duration above which a call is logged"), &[("warning-unary-request-duration", Duration)]),
    (Translated("log.format"), &[("log-format", Text)]),
    (Ignored("metcd hashes passwords with fixed costs"), &[("bcrypt-cost", Number)]),
    (Ignored("metcd schedules snapshots by the size of the log and of the store"), &[
        ("snapshot-count", Number), ("max-snapshots", Number), ("max-wals", Number),
    ]),
    (Ignored("metcd does not use bbolt"), &[
        ("backend-bbolt-freelist-type", Text), ("backend-batch-interval", Duration), ("backend-batch-limit", Number), ("memory-mlock", Bool),
        ("bootstrap-defrag-threshold-megabytes", Number), ("compaction-batch-limit", Number), ("compaction-sleep-interval", Duration),
        ("txn-mode-write-with-shared-buffer", Bool), ("stop-grpc-service-on-defrag", Bool),
    ]),
    (Ignored("members always compare their hashes periodically, and metcd has no feature gates"), &[
        ("feature-gates", Text), ("initial-corrupt-check", Bool), ("corrupt-check-time", Duration), ("compact-hash-check-enabled", Bool),
        ("compact-hash-check-time", Duration),
    ]),
    (Ignored("metcd always uses pre-vote and checks each membership change"), &[
        ("pre-vote", Bool), ("strict-reconfig-check", Bool), ("initial-election-tick-advance", Bool), ("max-learners", Number),
    ]),
    (Ignored("metcd has no lease checkpoints: a restart or a leader change can reset the TTL of a short or renewed lease"), &[
        ("enable-lease-checkpoint", Bool), ("enable-lease-checkpoint-persist", Bool),
    ]),
    (Ignored("metcd has no downgrade mode"), &[("downgrade-check-time", Duration)]),
    (Ignored("metcd has its own connection limits and timeouts"), &[
        ("max-concurrent-streams", Number), ("grpc-keepalive-min-time", Duration), ("grpc-keepalive-interval", Duration),
        ("grpc-keepalive-timeout", Duration), ("raft-read-timeout", Duration), ("raft-write-timeout", Duration),
        ("socket-reuse-port", Bool), ("socket-reuse-address", Bool), ("wait-cluster-ready-timeout", Duration),
    ]),
    (Ignored("the JSON gateway is always enabled and checks the same credentials as gRPC"), &[
        ("enable-grpc-gateway", Bool), ("client-cert-file", Text), ("client-key-file", Text),
    ]),
    (Ignored("etcd ignores it too"), &[
        ("cluster-active-size", Obsolete), ("cluster-remove-delay", Obsolete), ("cluster-sync-interval", Obsolete), ("config", Obsolete),
        ("force", Obsolete), ("max-result-buffer", Obsolete), ("max-retry-attempts", Obsolete), ("peer-heartbeat-interval", Obsolete),
        ("peer-election-timeout", Obsolete), ("retry-interval", Obsolete), ("snapshot", Obsolete), ("v", Obsolete), ("vv", Obsolete),
        ("test.coverprofile", Obsolete), ("test.outputdir", Obsolete),
    ]),
    (Ignored("metcd does not serve the v2 API"), &[("enable-v2", Bool), ("v2-deprecation", Text), ("enable-v2v3", Text)]),
    (Ignored("all metrics are always exported"), &[("metrics", Text)]),
    (Ignored("metcd has no profiler and exports no traces"), &[
        ("enable-pprof", Bool), ("enable-distributed-tracing", Bool), ("distributed-tracing-address", Text),
        ("distributed-tracing-service-name", Text), ("distributed-tracing-instance-id", Text), ("distributed-tracing-sampling-rate", Number),
    ]),
    (Ignored("metcd has one logger, and counts slow applies in a metric"), &[
        ("logger", Text), ("log-package-levels", Text), ("warning-apply-duration", Duration),
    ]),
    (Ignored("it applies only to a mode that metcd rejects"), &[
        ("discovery-fallback", Text), ("discovery-proxy", Text), ("discovery-srv-name", Text),
        ("discovery-dial-timeout", Duration), ("discovery-request-timeout", Duration), ("discovery-keepalive-time", Duration),
        ("discovery-keepalive-timeout", Duration), ("discovery-insecure-transport", Bool), ("discovery-insecure-skip-tls-verify", Bool),
        ("discovery-cert", Text), ("discovery-key", Text), ("discovery-cacert", Text), ("discovery-user", Text), ("discovery-password", Text),
        ("proxy-failure-wait", Number), ("proxy-refresh-interval", Number), ("proxy-dial-timeout", Number), ("proxy-write-timeout", Number),
        ("proxy-read-timeout", Number),
    ]),
    (Rejected("list the members in --initial-cluster"), &[
        ("discovery", Text), ("discovery-srv", Text), ("discovery-token", Text), ("discovery-endpoints", Text),
    ]),
    (Rejected("connect the clients to the members, which all serve every request"), &[("proxy", Text)]),
];

pub(super) fn all() -> impl Iterator<Item = Definition> {
    GROUPS
        .iter()
        .flat_map(|&(effect, flags)| flags.iter().map(move |&(name, kind)| Definition { name, kind, effect }))
}

/// Finds a flag. Many flags had the prefix `experimental-` before etcd 3.6.
pub(super) fn find(name: &str) -> Option<Definition> {
    let name = name.strip_prefix("experimental-").unwrap_or(name);
    all().find(|flag| flag.name == name)
}

/// Returns the text of `--help`.
pub(super) fn help() -> String {
    let mut text = "Runs a metcd member with the flags of etcd.\n\n\
        Usage: etcd [FLAGS], or metcd etcd [FLAGS]\n\n\
        A data directory of etcd is converted at the start. `metcd etcd revert --data-dir DIR` converts it back.\n\
        `metcd etcd check FLAGS` reports what would not work, even while etcd is running.\n\
        Each flag is also a variable, for example ETCD_DATA_DIR. Variables such as METCD__STORE__BACKEND set metcd's own keys.\n\n\
        The exit code is 2 for an unknown or malformed flag, and 1 for a rejected configuration.\n\
        The --initial-cluster flags are optional once the data directory belongs to a cluster.\n\
        The compaction mode revision runs every 5 minutes, and periodic keeps at most 10 % more than the retention.\n\
        --log-outputs accepts stderr, stdout and files. systemd/journal is stderr. --log-format=console selects metcd's text format.\n\
        --enable-log-rotation honors maxsize, maxbackups, maxage and compress.\n"
        .to_owned();
    for (effect, flags) in GROUPS {
        let heading = match effect {
            Translated(keys) => format!("Sets {keys}"),
            Ignored(reason) => format!("No effect, because {reason}"),
            Rejected(remedy) => format!("Not supported for a new member: {remedy}"),
        };
        // Writing into a string cannot fail.
        let _ = writeln!(text, "\n{heading}");
        for (name, _) in *flags {
            let _ = writeln!(text, "  --{name}");
        }
    }
    text
}

pub(super) const DEFAULT_PEER_URL: &str = "http://localhost:2380";
