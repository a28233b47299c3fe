//! The parts of messages that differ between the command lines of metcd and etcd. A message embeds them: `"… or use {JOIN}"`.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

static IS_FOR_ETCD: AtomicBool = AtomicBool::new(false);

/// Notes that this process has etcd's command line.
pub fn use_etcds_command_line() {
    IS_FOR_ETCD.store(true, Ordering::Relaxed);
}

/// A text for `metcd serve`, and its equivalent for etcd's command line.
#[derive(Debug, Clone, Copy)]
pub struct Advice(&'static str, &'static str);

impl Advice {
    /// Returns the text for the command line of this process.
    pub fn text(self) -> &'static str {
        if IS_FOR_ETCD.load(Ordering::Relaxed) { self.1 } else { self.0 }
    }
}

impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}

/// A member ID for [`MEMBER_REMOVE`]. etcdctl reads it as hexadecimal.
#[derive(Debug, Clone, Copy)]
pub struct AdvisedId(pub u64);

impl fmt::Display for AdvisedId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match IS_FOR_ETCD.load(Ordering::Relaxed) {
            true => write!(f, "{:x}", self.0),
            false => write!(f, "{}", self.0),
        }
    }
}

/// The flags that join as the listed member with this ID.
#[derive(Debug, Clone, Copy)]
pub struct JoinAs(pub u64);

impl fmt::Display for JoinAs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !IS_FOR_ETCD.load(Ordering::Relaxed) {
            write!(f, "--id {} --join CLIENT_URL, or with etcd's ", self.0)?;
        }
        f.write_str("--initial-cluster-state=existing")
    }
}

macro_rules! advice {
    ($($name:ident: $metcd:expr, $etcd:expr;)*) => {
        $(#[doc = concat!("`` ", $metcd, " ``")] pub const $name: Advice = Advice($metcd, $etcd);)*
    };
}

macro_rules! rejoin {
    ($($before:literal)?) => {
        concat!($($before,)? "run `etcdctl member add`, and start this member with an empty data directory and --initial-cluster-state=existing")
    };
}

advice! {
    // Flags. With etcd's command line, only a variable sets `cluster.join`.
    JOIN: "--join", "--initial-cluster-state=existing";
    JOIN_SETTING: "--join", "cluster.join";
    JOIN_AND_SETTING: "--join (cluster.join)", "cluster.join";
    JOIN_URL: "a --join URL", "a URL of cluster.join";
    WITH_JOIN_CA: "with --set cluster.join_ca=FILE", "with METCD__CLUSTER__JOIN_CA=FILE";
    MEMBER_FLAG: "--member", "--initial-cluster";
    MEMBER_LIST: "--member list", "--initial-cluster";
    IN_MEMBER_LIST: "with --member", "in --initial-cluster";
    SPECIFY_ID: "specify --id", "list its --name in --initial-cluster";
    ID_SETTING: "node.id (--id)", "node.id";
    LISTEN_CLIENT: "--listen-client", "--listen-client-urls";
    LISTEN_EXTRA_CLIENTS: "listen.extra_client_urls", "--listen-client-urls";
    LISTEN_METRICS: "listen.metrics_urls", "--listen-metrics-urls";
    LISTEN_PEER: "--listen-peer", "--listen-peer-urls";
    ADVERTISE_PEER: "--advertise-peer-url", "--initial-advertise-peer-urls";
    // A value follows. That of the hosts ends with a quote.
    ALLOW_HOSTS: "--set 'http.allowed_hosts=", "METCD__HTTP__ALLOWED_HOSTS='";
    ALLOW_ORIGINS: "--set http.allowed_origins=", "--cors=";

    // Commands.
    MEMBER_ADD: "`metcd member add` or `etcdctl member add`", "`etcdctl member add`";
    MEMBER_REMOVE: "metcd member remove", "etcdctl member remove";
    MEMBER_UPDATE: "`metcd member update`", "`etcdctl member update`";
    SNAPSHOT_SAVE: "`metcd snapshot save`", "`etcdctl snapshot save`";
    SNAPSHOT_RESTORE: "`metcd snapshot restore`", "`etcdutl snapshot restore`";
    BACKUP_RESTORE: "`metcd backup restore` with the settings of each member",
        "`metcd backup restore` for each member, with its --data-dir, --advertise-peer-url and an --id, and with \
         --member ID=PEER_URL for all members";
    AUTH_ENABLE: "`metcd auth enable`", "`etcdctl auth enable`";
    SHOW_STATUS: "`metcd status`", "`etcdctl endpoint status --cluster`";
    // Follows a shortage in the log. Clients get the same text of a shortage with both command lines.
    ETCDS_COMPACTION: "", ". With etcdctl, a compaction is `etcdctl compact REVISION`";

    // Steps.
    RECOVER_ONE: "run `metcd recover` on one of them", "start one of them with --force-new-cluster";
    RECOVERY: "`metcd recover`", "--force-new-cluster or a recovery";
    SELECT_CLUSTER: "select a cluster with --join", "list the members of only one in --initial-cluster";
    REMOVE_UNKNOWN_ID: "remove the member", "run `etcdctl member remove` with its ID from `etcdctl member list`";
    JOIN_WITH_NEW_ID: "start this member with a new ID and --join", rejoin!();
    JOIN_EMPTY_WITH_NEW_ID: "start with an empty data directory, a new ID and --join", rejoin!();
    JOIN_INSTEAD: "start it with --join CLIENT_URL instead of --member, and with a new ID if that cluster has used this ID", rejoin!();
    JOIN_EMPTY: "start this member with an empty data directory and --join", rejoin!("run `etcdctl member remove` if this member is listed, ");
    MOVE_AND_JOIN: "stop this member, move its data directory away and start it with --join CLIENT_URL",
        rejoin!("stop this member, move its data directory away, run `etcdctl member remove` if this member is listed, ");
    JOIN_AFTER_ADD: "--join", "--initial-cluster-state=existing after `etcdctl member add`";
    JOIN_OR_STAY_ALONE: "--join instead of --member, or restart this member without --member",
        "--initial-cluster-state=existing after `etcdctl member add`, or list only this member in --initial-cluster";
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    fn check(path: &Path) {
        if path.is_dir() && !path.ends_with("tests") {
            return path.read_dir().unwrap().for_each(|entry| check(&entry.unwrap().path()));
        }
        if path.extension().is_none_or(|extension| extension != "rs") || path.ends_with("tests.rs") {
            return;
        }
        let text = std::fs::read_to_string(path).unwrap();
        let lines = text.split("#[cfg(test)]\nmod tests {").next().unwrap().lines();
        // The crate core has no `Advice`, so it names both flags.
        for line in lines.filter(|line| !line.trim_start().starts_with("//") && !line.contains("(etcd: --")) {
            let mut words = line.split(|c: char| c != '-' && !c.is_alphabetic());
            let flags = "--join --member --id --set --listen-peer --listen-client --advertise-peer-url --advertise-client-url";
            assert!(
                !words.any(|word| flags.split(' ').any(|flag| flag == word)),
                "use an Advice: {line}"
            );
        }
    }

    #[test]
    fn no_message_of_a_member_has_a_flag_that_etcd_lacks() {
        let paths = "server/startup server/transport server/raft_loop server/recovery server/api/router \
                     setup/datadir setup/config/check.rs setup/config/witness.rs core/replica core/resources";
        for path in paths.split(' ') {
            let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path);
            assert!(path.exists(), "{}", path.display());
            check(&path);
        }
    }
}
