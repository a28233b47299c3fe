//! The engines that a test repeats its scenario with.

const WALS: [&str; 3] = ["sled", "raft-engine", "rocksdb"];
pub const STORES: [&str; 3] = ["memory", "sled", "rocksdb"];

/// `scripts/test extended` sets this variable. Without it, each matrix is complete.
pub fn is_sampled() -> bool {
    std::env::var_os("METCD_TEST_SAMPLE").is_some()
}

/// Returns the engines of this build.
pub fn built(engines: &'static [&'static str]) -> impl Iterator<Item = &'static str> {
    engines
        .iter()
        .copied()
        .filter(|&engine| cfg!(feature = "rocksdb") || engine != "rocksdb")
}

/// Returns the stores of this build. In a sampled run, it returns only `sample`, unless the build lacks that store.
pub fn stores_or(sample: &'static str) -> Vec<&'static str> {
    let all: Vec<&str> = built(&STORES).collect();
    if is_sampled() && all.contains(&sample) { vec![sample] } else { all }
}

/// Returns sled and RocksDB. A sampled run has only RocksDB, if the build includes it.
pub fn stores_on_disk() -> impl Iterator<Item = &'static str> {
    stores_or("rocksdb").into_iter().filter(|&store| store != "memory")
}

/// Returns each log with each store. A sampled run has the default log with each store, and each other log once.
pub fn logs_with_stores() -> Vec<(&'static str, &'static str)> {
    let all = built(&WALS).flat_map(|wal| built(&STORES).map(move |store| (wal, store)));
    all.filter(|pair| !is_sampled() || matches!(pair, ("sled", _) | ("raft-engine", "sled") | ("rocksdb", "rocksdb")))
        .collect()
}
