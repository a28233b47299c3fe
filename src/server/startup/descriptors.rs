//! Reserves file descriptors for the log.
//!
//! A member exits if the log cannot open a file, so connections have lower limits: clients the lowest, then peers. The kernel assigns the
//! lowest free number, so the descriptor of a new connection indicates how many files the process has open.

use metcd_setup::config::Config;
use metcd_storage::store::{MAX_HISTORY_FILES, StoreBackend};
use metcd_storage::wal::WalEngine;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::listener::OpenFiles;

/// Descriptors for journals, snapshots, log files and the runtime.
const OWN_FILES: u64 = 40;
/// Connections to and from the other members.
const PEER_CONNECTIONS: u64 = 128;
/// Lowest connection limit of the peer listener, so that a low `limits.max_connections` cannot stop replication. Each follower opens up to
/// 70 connections.
pub(super) const MIN_PEER_CONNECTIONS: usize = 512;
/// macOS reports no hard limit of open files, but can reject a soft limit above this one.
const MACOS_OPEN_MAX: u64 = 10_240;

/// Raises the soft limit of open files to the hard limit.
pub fn raise_limit() {
    let limit = open_files_limit();
    let highest = limit.maximum.unwrap_or(MACOS_OPEN_MAX);
    if limit.current.is_none_or(|current| current >= highest) {
        return;
    }
    let raised = Rlimit {
        current: Some(highest),
        ..limit
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::info!(%error, "the soft limit of open files could not be raised");
    }
}

/// Prefers proc(5), because a system call filter (systemd's `@resources`) can block the call.
fn open_files_limit() -> Rlimit {
    let limits = std::fs::read_to_string("/proc/self/limits");
    limits
        .ok()
        .and_then(|limits| parse(&limits))
        .unwrap_or_else(|| getrlimit(Resource::Nofile))
}

fn parse(limits: &str) -> Option<Rlimit> {
    let limits = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    let mut limits = limits.split_whitespace().map(|limit| match limit {
        "unlimited" => Ok(None),
        number => number.parse().map(Some),
    });
    Some(Rlimit {
        current: limits.next()?.ok()?,
        maximum: limits.next()?.ok()?,
    })
}

/// Limits of open files for accepting a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Descriptors {
    pub clients: OpenFiles,
    pub peers: OpenFiles,
}

impl Descriptors {
    /// Computes the limits for this process and the configured engines.
    pub(crate) fn of(config: &Config) -> Descriptors {
        Descriptors::within(open_files_limit().current.unwrap_or(u64::MAX), engine_files(config))
    }

    /// Returns the limits for any number of connections to the metrics listeners. They exceed those of clients, so that probes keep
    /// working, and leave half of the reserve to the peers.
    pub(super) fn for_metrics(self) -> OpenFiles {
        OpenFiles {
            serving: self.clients.answering,
            answering: self.clients.answering,
        }
    }

    /// With a low limit, clients get half of the descriptors, and clients and peers together three quarters.
    fn within(limit: u64, engine_files: u64) -> Descriptors {
        let peers = limit.saturating_sub(OWN_FILES + engine_files).max(limit / 4 * 3);
        let clients = peers.saturating_sub(PEER_CONNECTIONS).max(limit / 2);
        Descriptors {
            clients: OpenFiles {
                serving: clients,
                answering: clients + (peers - clients) / 2,
            },
            peers: OpenFiles {
                serving: peers,
                answering: peers + (limit - peers) / 4,
            },
        }
    }
}

/// Returns a warning if the open file limit is too low for `limits.max_connections`.
pub fn warning(config: &Config) -> Option<String> {
    if config.has_no_connection_limit() {
        return None;
    }
    let (max, serving) = (config.limits.max_connections, Descriptors::of(config).clients.serving);
    let connections = serving.saturating_sub(OWN_FILES);
    (connections < max as u64).then(|| {
        format!(
            "limits.max_connections is {max}, but the open file limit allows only about {connections} connections: raise the hard \
             limit (ulimit -Hn, systemd's LimitNOFILE, a container's ulimits)"
        )
    })
}

/// Returns the maximum number of files that the engines keep open.
fn engine_files(config: &Config) -> u64 {
    let wal = match config.wal.engine {
        WalEngine::Sled => 8,
        WalEngine::RaftEngine if config.node.witness => 16,
        // This engine keeps each file of 16 MiB open, and the log can be as large as the store.
        WalEngine::RaftEngine => match config.limits.max_store_bytes {
            0 => 1024,
            bytes => 32 + bytes / (16 << 20),
        },
        WalEngine::RocksDb => 80,
    };
    let store = match config.store.backend {
        StoreBackend::Memory => 0,
        StoreBackend::Sled => 8 + MAX_HISTORY_FILES,
        StoreBackend::RocksDb => 176 + MAX_HISTORY_FILES,
    };
    wal + store
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_proc_limits() {
        let parsed = |text| parse(text).map(|limit| (limit.current, limit.maximum));
        let line = "Max processes 1 2 processes\nMax open files            1024                 524288               files     \n";
        assert_eq!(parsed(line), Some((Some(1024), Some(524_288))));
        assert_eq!(parsed("Max open files unlimited unlimited files"), Some((None, None)));
        assert_eq!(parsed("Max open files"), None);
        let asked = getrlimit(Resource::Nofile);
        let read = open_files_limit();
        assert_eq!((read.current, read.maximum), (asked.current, asked.maximum));
    }

    #[test]
    fn raft_engine_has_a_descriptor_for_each_file_of_a_full_log() {
        let mut config = Config::default();
        (config.wal.engine, config.limits.max_store_bytes) = (WalEngine::RaftEngine, 760 << 20);
        assert!((52..100).contains(&engine_files(&config)));
    }

    #[test]
    fn the_log_and_the_peers_have_descriptors_that_clients_never_get() {
        let found = Descriptors::within(1024, 8);
        assert_eq!((found.clients.serving, found.peers.serving), (848, 976));
        assert_eq!(found.for_metrics().answering, 912);
        for limit in [0, 64, 256, 512, 1024, 65_536, u64::MAX] {
            for engine_files in [8, 352] {
                let Descriptors { clients, peers } = Descriptors::within(limit, engine_files);
                let rising = [clients.serving, clients.answering, peers.serving, peers.answering, limit];
                assert!(rising.is_sorted(), "{rising:?}");
                assert!(limit == 0 || peers.answering < limit, "{rising:?}");
            }
        }
    }
}
