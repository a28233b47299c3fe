//! The fuzz targets of the server, with those of the command line.

pub use metcd_server::fuzzing::TARGETS;

/// Runs the named target. Returns `false` for an unknown name.
pub fn run(name: &str, data: &[u8]) -> bool {
    if name == "config_file" {
        crate::cli::etcd::fuzz(&String::from_utf8_lossy(data));
    }
    let target = TARGETS.iter().find(|(known, _)| *known == name);
    target.map(|(_, target)| target(data)).is_some()
}
