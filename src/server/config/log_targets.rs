//! The released names of log targets. A log statement has the path of its module as its target. If a module has moved, the log shows the
//! released name, and a filter can use either.

/// Each module that has moved, with its released name. A row includes the submodules, unless a later row names them.
const MOVED: &[(&str, &str)] = &[
    ("metcd::api::etcd", "metcd::etcd"),
    ("metcd::api::http", "metcd::http"),
    ("metcd::api::operations", "metcd::api"),
    ("metcd::api::operations::passwords::priority", "metcd::api::passwords"),
    ("metcd::api::router", "metcd::front"),
    ("metcd::api::router::metrics", "metcd::http::ops"),
    ("metcd::api::router::slow", "metcd::http::slow"),
    ("metcd::listener", "metcd::serve"),
    ("metcd::listener::driver", "metcd::serve::connection"),
    ("metcd::replication::consensus", "metcd::consensus"),
    ("metcd::replication::consensus::witness_leader", "metcd::replica::witness"),
    ("metcd::replication::raft_loop", "metcd::runtime"),
    ("metcd::replication::replica", "metcd::replica"),
    ("metcd::replication::transport", "metcd::transport"),
    ("metcd::replication::transport::duplex::sender", "metcd::transport::stream"),
    ("metcd::server::first_start::join", "metcd::server::join"),
    ("metcd::snapshot::etcd", "metcd::etcd_snapshot"),
    ("metcd::storage::disk", "metcd::disk"),
    ("metcd::storage::engines", "metcd::engines"),
    ("metcd::storage::store", "metcd::store"),
    ("metcd::storage::wal", "metcd::wal"),
    ("metcd::storage::wal::open", "metcd::wal"),
    ("metcd::storage::wal::page_cache", "metcd::wal::files"),
];

/// Returns the name that the log shows for a module, or `None` if the module has not moved.
pub(crate) fn released_name(path: &str) -> Option<String> {
    for (module, name) in MOVED.iter().rev() {
        if let Some(rest) = path.strip_prefix(module)
            && (rest.is_empty() || rest.starts_with("::"))
        {
            return Some(format!("{name}{rest}"));
        }
    }
    None
}

/// A part of a log filter: `TARGET[SPAN]=LEVEL`, or a level for all targets.
pub(super) struct Directive<'a> {
    pub(super) target: &'a str,
    /// Empty, or the selection of spans and fields with its brackets.
    pub(super) span: &'a str,
    pub(super) level: &'a str,
}

/// Returns the directives that give each moved module the level of its names.
pub(super) fn for_moved_modules(directives: &[Directive<'_>]) -> Vec<String> {
    let mut added = Vec::new();
    for (module, name) in MOVED {
        // Each module needs a level, because a filter compares prefixes: `metcd::replica` would also select `metcd::replication`.
        let plain = directives.iter().filter(|directive| directive.span.is_empty());
        let selecting = plain.filter_map(|directive| Some((specificity(directive.target, module, name)?, directive.level)));
        let level = selecting
            .max_by_key(|(specificity, _)| *specificity)
            .map_or("off", |(_, level)| level);
        added.push(format!("{module}={level}"));
        for Directive { target, span, level } in directives {
            if let Some(submodule) = target.strip_prefix(name) {
                added.push(format!("{module}{submodule}{span}={level}"));
            }
        }
    }
    added
}

/// Returns `None` if the target does not select the whole module. The target with the highest result applies.
fn specificity(target: &str, module: &str, name: &str) -> Option<usize> {
    if name.starts_with(target) {
        // `metcd::transport` is more specific than `metcd::replication`, but `metcd` is not.
        return Some(if module.starts_with(target) {
            target.len()
        } else {
            module.len() + target.len()
        });
    }
    // A released name keeps its meaning: `metcd::api` does not select `metcd::api::http`.
    if MOVED.iter().any(|(_, released)| *released == target) || !module.starts_with(target) {
        return None;
    }
    Some(target.len())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn exists(module: &str) -> bool {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(module.replacen("metcd", "src", 1).replace("::", "/"));
        path.is_dir() || path.with_extension("rs").is_file()
    }

    #[test]
    fn the_table_is_sorted_and_names_existing_modules() {
        assert!(MOVED.is_sorted());
        for (module, _) in MOVED {
            assert!(exists(module), "{module}");
        }
    }

    #[test]
    fn each_released_target_is_the_name_of_a_module() {
        for target in RELEASED_TARGETS.split_whitespace().map(|target| format!("metcd::{target}")) {
            let mut modules = MOVED
                .iter()
                .filter_map(|(module, name)| Some(format!("{module}{}", target.strip_prefix(name)?)));
            let has_moved = modules.any(|module| exists(&module) && released_name(&module).as_ref() == Some(&target));
            assert!(has_moved || exists(&target), "{target}");
        }
    }

    /// The targets of 0.2.0 that follow `metcd::`, without the constants for the access log, the audit log and requests.
    const RELEASED_TARGETS: &str = "\
        api api::backup api::context api::error api::etcd_backup api::member api::passwords api::passwords::bcrypt backup::member \
        backup::scheduler backup::service backup::uploader cli::serve consensus consensus::batching consensus::leaving datadir \
        datadir::advertised datadir::origin engines::rocksdb engines::sled http::body http::ops recovery::start replica::duties \
        replica::membership::lost replica::witness runtime runtime::checkpoints runtime::clock runtime::lifecycle runtime::log_metrics \
        runtime::shared serve serve::authority serve::connection serve::problem serve::slots server server::addresses server::certificate \
        server::cluster_check server::descriptors server::first_admin server::free_space server::join server::level server::open_ports \
        server::peer_thread server::peer_tls server::peers server::readiness server::stop state::mvcc::counts store::sled telemetry \
        transport::inbound transport::outbound transport::snapshot_in transport::stream wal wal::files wal::rocksdb wal::sled::table";
}
