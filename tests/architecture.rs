//! Structural checks: each rule of ARCHITECTURE.md has a test, modules are layered, required build settings are present, and a release
//! build cannot contain mutants.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Appends the contents of all Rust files under `directory` to `text`.
fn sources(directory: &Path, text: &mut String) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            sources(&path, text);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            text.push_str(&std::fs::read_to_string(&path).unwrap());
        }
    }
}

#[test]
fn each_safety_rule_has_a_test() {
    let (_, rules) = include_str!("../ARCHITECTURE.md").split_once("## Safety rules").expect("the rules");
    let numbers: Vec<u32> = rules.lines().filter_map(|line| line.split_once(". ")?.0.parse().ok()).collect();
    assert_eq!(numbers, (1..=31).collect::<Vec<_>>());
    let mut text = String::new();
    for directory in ["src", "clients/rust/src", "tests"] {
        sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join(directory), &mut text);
    }
    for number in numbers {
        assert!(text.contains(&format!("fn rule_{number}_")), "rule {number} has no test");
    }
}

#[test]
fn the_path_of_a_put_names_existing_code() {
    let (_, section) = include_str!("../CONTRIBUTING.md")
        .split_once("## The path of a PUT")
        .expect("the section");
    let table = section.lines().skip_while(|line| !line.starts_with("| 1 |"));
    let rows: Vec<&str> = table.take_while(|line| line.starts_with('|')).collect();
    let column = |at: usize| -> BTreeSet<&str> {
        let cells = rows.iter().map(|row| row.split('|').nth(at).expect("a cell"));
        cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect()
    };
    let (files, types) = (column(2), column(4));
    assert!(!files.is_empty());
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let read = |file: &&str| std::fs::read_to_string(source.join(file)).unwrap_or_else(|error| panic!("{file}: {error}"));
    let code: String = files.iter().map(read).collect();
    for name in types {
        assert!(
            code.split(|c: char| !c.is_alphanumeric()).any(|word| word == name),
            "{name} is not on the path"
        );
    }
}

/// The modules of `src`, lowest layer first. A module can import only earlier modules, so there are no cycles and each module can be read
/// without its users. `text`, `member_url`, `socket_url`, `v1` and `client` are re-exports of the client crate.
const MODULES: &[&str] = &[
    "testing/mutants",
    "text",
    "member_url",
    "socket_url",
    "v1",
    "tls",
    "storage/disk",
    "config",
    "telemetry",
    "storage/engines",
    "storage/store",
    "storage/wal",
    "storage",
    "state",
    "datadir",
    "snapshot",
    "etcd_proto",
    "snapshot/etcd",
    "listener",
    "replication/consensus",
    "replication/replica",
    "replication/transport",
    "replication/raft_loop",
    "replication",
    "recovery",
    "backup",
    "api/operations",
    "api",
    "api/etcd",
    "api/http",
    "api/router",
    "client",
    "server",
    "cli",
    "main",
    "testing/fuzzing",
    "testing",
];

/// Returns the production code of each file under `source`.
fn shipped_files(source: &Path) -> Vec<(PathBuf, String)> {
    let mut directories = vec![source.to_owned()];
    let (mut files, mut only_tests) = (Vec::new(), BTreeSet::new());
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                directories.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let code = shipped(&path, &mut only_tests);
                files.push((path, code));
            }
        }
    }
    files.retain(|(path, _)| !path.ancestors().any(|part| only_tests.contains(&part.with_extension(""))));
    files
}

/// Returns the entry of [`MODULES`] that contains a path, or else the first segment of the path.
fn module_of(path: &str) -> String {
    let segments: Vec<&str> = path.split('/').take(2).collect();
    Some(segments.join("/"))
        .filter(|both| MODULES.contains(&both.as_str()))
        .unwrap_or(segments[0].to_owned())
}

/// Returns the modules that the production code of each module imports.
fn imports() -> BTreeMap<String, BTreeSet<String>> {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut found = BTreeMap::new();
    for (path, code) in shipped_files(&source) {
        let module = module_of(path.strip_prefix(&source).unwrap().with_extension("").to_str().unwrap());
        let mut named = BTreeSet::new();
        for group in imported_modules(&code, "crate::") {
            let inner = imported_modules(&code, &format!("crate::{group}::"));
            named.extend(inner.iter().map(|inner| module_of(&format!("{group}/{inner}"))));
            named.extend(inner.is_empty().then_some(group));
        }
        named.remove(&module);
        found.entry(module).or_insert_with(BTreeSet::new).extend(named);
    }
    // The crate root only declares modules.
    found.remove("lib");
    found
}

/// Returns a file's code without comments and tests. Adds the extensionless paths of test-only modules to `only_tests`.
fn shipped(path: &Path, only_tests: &mut BTreeSet<PathBuf>) -> String {
    let text = std::fs::read_to_string(path).unwrap();
    let is_root = ["lib", "mod"].contains(&path.file_stem().unwrap().to_str().unwrap());
    let submodules = if is_root {
        path.parent().unwrap().to_owned()
    } else {
        path.with_extension("")
    };
    let mut code = String::new();
    let mut lines = text.lines().map(str::trim).filter(|line| !line.starts_with("//"));
    while let Some(line) = lines.next() {
        if line != "#[cfg(test)]" {
            code.push_str(line);
            code.push('\n');
            continue;
        }
        match lines.next().and_then(|line| line.split_once("mod ")) {
            Some((_, name)) if name.ends_with(';') => drop(only_tests.insert(submodules.join(name.trim_end_matches(';')))),
            // The tests at the end.
            Some(_) => break,
            None => {}
        }
    }
    code
}

/// Returns the first path segment after each `prefix`, including grouped imports.
fn imported_modules(code: &str, prefix: &str) -> BTreeSet<String> {
    let first_name = |path: &str| path.chars().take_while(|&c| c.is_alphanumeric() || c == '_').collect::<String>();
    let mut named = BTreeSet::new();
    for path in code.split(prefix).skip(1) {
        let Some(group) = path.strip_prefix('{') else {
            named.insert(first_name(path));
            continue;
        };
        let (mut depth, mut begins) = (1, true);
        for (at, character) in group.char_indices() {
            match character {
                '{' => depth += 1,
                '}' if depth == 1 => break,
                '}' => depth -= 1,
                ',' if depth == 1 => begins = true,
                _ if begins && !character.is_whitespace() => {
                    named.insert(first_name(&group[at..]));
                    begins = false;
                }
                _ => {}
            }
        }
    }
    named
}

#[test]
fn modules_import_only_lower_layers() {
    let imports = imports();
    let unplaced: Vec<&str> = imports
        .keys()
        .map(String::as_str)
        .filter(|module| !MODULES.contains(module))
        .collect();
    assert!(unplaced.is_empty(), "{unplaced:?} are missing from the list of modules");
    for (at, module) in MODULES.iter().enumerate() {
        let upward: Vec<&String> = imports
            .get(*module)
            .into_iter()
            .flatten()
            .filter(|named| !MODULES[..at].contains(&named.as_str()))
            .collect();
        assert!(upward.is_empty(), "{module} imports {upward:?}, which is not below it");
    }
}

/// The groups of `src/state`, lowest layer first. `mod` stands for the items and re-exports of `state/mod.rs`.
const STATE_GROUPS: &[&str] = &[
    "work", "error", "log", "auth", "tables", "mvcc", "core", "watch", "shared", "read", "apply", "snapshot", "mod", "fuzzing",
];

/// The files of `src/state` that import a higher group.
const STATE_UPWARD_IMPORTS: &[(&str, &str)] = &[
    // The permission for a lease depends on its attached keys.
    ("auth/authorize.rs", "tables"),
    // Users are loaded like the other tables.
    ("auth/mod.rs", "tables"),
    // These methods of `StateReader` need private fields of `auth`.
    ("auth/reader.rs", "read"),
    ("auth/reader.rs", "tables"),
    ("auth/share.rs", "read"),
    // These files create the `State` of a new cluster.
    ("snapshot/import.rs", "mod"),
    ("snapshot/new_cluster.rs", "mod"),
    // This file creates the `State` of a witness.
    ("snapshot/witness.rs", "mod"),
    // A watcher reads the published state, which owns the hub.
    ("watch/mod.rs", "shared"),
    ("watch/past.rs", "shared"),
    ("watch/revision.rs", "shared"),
];

#[test]
fn state_groups_import_only_lower_layers() {
    let state = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/state");
    let layer = |name: &str| STATE_GROUPS.iter().position(|group| *group == name);
    let mut upward = BTreeSet::new();
    for (path, code) in shipped_files(&state) {
        let file = path.strip_prefix(&state).unwrap().to_str().unwrap();
        let own = layer(file.split(['/', '.']).next().unwrap()).unwrap_or_else(|| panic!("state/{file} is in no group"));
        let depth = file.trim_end_matches("/mod.rs").split('/').count();
        for prefix in ["crate::state::", &"super::".repeat(depth)] {
            for name in imported_modules(&code, prefix) {
                let imported = layer(&name).or(layer("mod")).unwrap();
                if imported > own {
                    upward.insert((file.to_owned(), STATE_GROUPS[imported]));
                }
            }
        }
    }
    let upward: Vec<_> = upward.iter().map(|(file, group)| (file.as_str(), *group)).collect();
    assert_eq!(upward, STATE_UPWARD_IMPORTS);
}

/// The API layers only parse requests and format responses. They access the member through the permission checks of `api`.
#[test]
fn api_layers_access_the_member_only_through_the_api() {
    let imports = imports();
    for layer in ["api/router", "api/http", "api/etcd"] {
        for inside in ["storage", "state", "snapshot", "replication", "recovery"] {
            assert!(
                !imports[layer].iter().any(|module| module.starts_with(inside)),
                "{layer} imports {inside}"
            );
        }
        for (path, code) in shipped_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src").join(layer)) {
            assert!(
                !["api::", "operations::"]
                    .iter()
                    .any(|parent| imported_modules(&code, parent).contains("node")),
                "{} imports api::node",
                path.display()
            );
        }
    }
}

#[test]
fn http_and_etcd_do_not_import_each_other() {
    let imports = imports();
    assert!(!imports["api/http"].contains("api/etcd") && !imports["api/etcd"].contains("api/http"));
}

/// raft-rs and the engines panic on unrecoverable errors. Unwinding would expose partial updates to other threads (rule 5).
#[test]
fn release_build_aborts_on_panic() {
    let manifest = include_str!("../Cargo.toml").parse::<toml::Table>().unwrap();
    let profiles = manifest["profile"].as_table().unwrap();
    assert_eq!(profiles["release"]["panic"].as_str(), Some("abort"));
    for (name, profile) in profiles.iter().filter(|(name, _)| *name != "release") {
        let inherits_it = profile.get("inherits").is_some_and(|of| of.as_str() == Some("release"));
        assert!(
            !inherits_it || profile.get("panic").is_none(),
            "profile {name} overrides the panic strategy"
        );
    }
}

/// Compiles the standalone file `src/testing/mutants.rs` with `options`. Returns the compiler output on failure.
fn compile_mutants(options: &[&str]) -> Option<String> {
    let directory = tempfile::tempdir().expect("a directory");
    let output = Command::new(Path::new(env!("CARGO")).with_file_name("rustc"))
        .args([
            "--edition",
            "2024",
            "--crate-type",
            "lib",
            "--emit",
            "metadata",
            "--cap-lints",
            "allow",
        ])
        .args(options)
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("src/testing/mutants.rs"))
        .arg("-o")
        .arg(directory.path().join("mutants.rmeta"))
        .output()
        .expect("the compiler");
    let complaint = String::from_utf8_lossy(&output.stderr).into_owned();
    (!output.status.success()).then_some(complaint)
}

#[test]
fn release_build_cannot_contain_mutants() {
    let with_bugs = r#"feature="mutants""#;
    let complaint = compile_mutants(&["-O", "--cfg", with_bugs]).expect("an optimized build without assertions rejects the feature");
    assert!(complaint.contains("must not be used in a release build"), "{complaint}");
    // Other combinations compile.
    assert_eq!(compile_mutants(&["-O"]), None);
    assert_eq!(compile_mutants(&["-O", "-C", "debug-assertions=on", "--cfg", with_bugs]), None);

    // The guard is part of every library build, the release profile has no debug assertions, and no other feature enables mutants.
    assert!(include_str!("../src/lib.rs").contains("\n\n#[doc(hidden)]\n#[macro_use]\npub mod testing;\n"));
    assert!(include_str!("../src/testing/mod.rs").contains("\n\n#[macro_use]\npub mod mutants;\n"));
    let manifest: toml::Table = include_str!("../Cargo.toml").parse().expect("a manifest");
    assert!(manifest["profile"]["release"].get("debug-assertions").is_none());
    for (feature, needs) in manifest["features"].as_table().expect("features") {
        let needs = needs.as_array().expect("a list");
        assert!(
            needs.iter().all(|need| need.as_str() != Some("mutants")),
            "{feature} enables mutants"
        );
    }
}
