//! Structural checks: the documents name existing code, each safety rule has a test, modules are layered, required build settings are
//! present, and a release build cannot contain mutants.

mod client;
mod imports;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use imports::{CRATES, Crate, tokens};

static METCD: LazyLock<Crate> = LazyLock::new(|| Crate::read(&source()));

/// For each file of `src`, the files whose items it uses or exports.
static IMPORTS: LazyLock<BTreeMap<&str, BTreeSet<&str>>> = LazyLock::new(|| METCD.imports());

fn source() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src")
}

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

fn all_sources() -> String {
    let mut text = String::new();
    for directory in ["src", "clients/rust/src", "tests"] {
        sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join(directory), &mut text);
    }
    text
}

#[test]
fn each_safety_rule_has_a_test() {
    let (_, rules) = include_str!("../../ARCHITECTURE.md")
        .split_once("## Safety rules")
        .expect("the rules");
    let numbers: Vec<u32> = rules.lines().filter_map(|line| line.split_once(". ")?.0.parse().ok()).collect();
    assert_eq!(numbers, (1..=31).collect::<Vec<_>>());
    let text = all_sources();
    for number in numbers {
        assert!(text.contains(&format!("fn rule_{number}_")), "rule {number} has no test");
    }
}

/// `scripts/test.d/run` selects tests by the first word of the reason, so a test with another word would never run.
#[test]
fn each_ignored_test_has_a_tier_or_a_documented_command() {
    let manual = include_str!("../README.md");
    let code = all_sources();
    let marks = Vec::from_iter(
        code.split(concat!("#[", "ignore"))
            .skip(1)
            .map(|rest| rest.split(']').next().unwrap()),
    );
    assert!(!marks.is_empty());
    for mark in marks {
        match mark.trim_matches([' ', '=', '"']).split_once(": ") {
            Some(("extended" | "release" | "upgrade", _)) => {}
            Some(("special", command)) => assert!(manual.contains(&format!("`{command}")), "add `{command}` to tests/README.md"),
            _ => panic!("`ignore{mark}` names no tier: see tests/README.md"),
        }
    }
}

#[test]
fn documents_name_existing_files() {
    for page in ["../ARCHITECTURE.md", "../CONTRIBUTING.md", "core/resources/mod.rs"] {
        let text = std::fs::read_to_string(source().join(page)).unwrap();
        let spans = text.split("```").step_by(2).flat_map(|prose| prose.split('`').skip(1).step_by(2));
        let paths: Vec<&str> = spans
            .filter(|span| span.ends_with(".rs") || (span.ends_with('/') && !span.starts_with('/')))
            .collect();
        assert!(!paths.is_empty(), "{page}");
        for path in paths {
            assert!(
                ["", "..", "core"].iter().any(|base| source().join(base).join(path).exists()),
                "{page}: {path}"
            );
        }
    }
}

/// The introductions of these modules name the test of each rule.
#[test]
fn introductions_name_existing_tests() {
    let code = all_sources();
    for file in ["core/resources/mod.rs", "core/consensus/departures.md"] {
        let text = std::fs::read_to_string(source().join(file)).unwrap();
        let is_test = |span: &&str| span.matches('_').count() >= 2 && span.chars().all(|c| c == '_' || c.is_ascii_alphanumeric());
        let tests = Vec::from_iter(text.split('`').filter(is_test));
        assert!(tests.len() >= 4, "{file}");
        for test in tests {
            assert!(code.contains(&format!("fn {test}(")), "{file}: {test}");
        }
    }
}

#[test]
fn each_crate_lists_its_modules() {
    for name in CRATES {
        assert!(include_str!("../../ARCHITECTURE.md").contains(&format!("\n├─ {name}/ ")), "{name}");
        let text = std::fs::read_to_string(source().join(name).join("lib.rs")).unwrap();
        for module in text.lines().filter_map(|line| line.strip_prefix("pub mod ")?.strip_suffix(';')) {
            assert!(
                module == "fuzzing" || text.contains(&format!("//! | [`{module}`] |")),
                "{name}: {module}"
            );
        }
    }
}

/// Cargo does not search for suites, because some belong to lower crates.
#[test]
fn each_suite_belongs_to_a_crate() {
    let manifests = CRATES.into_iter().chain([".."]).map(|name| source().join(name).join("Cargo.toml"));
    let manifests = String::from_iter(manifests.map(|path| std::fs::read_to_string(path).unwrap()));
    for entry in std::fs::read_dir(source().join("../tests")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let file = if name.ends_with(".rs") { name } else { format!("{name}/main.rs") };
        let is_suite = source().join("../tests").join(&file).exists();
        assert!(
            !is_suite || manifests.contains(&format!("tests/{file}\"")),
            "add {file} to a Cargo.toml"
        );
    }
}

/// The modules of `src`, lowest layer first. A module can import only earlier modules, so there are no cycles and each module can be read
/// without its users. The client crate is below all of them.
const MODULES: &[&str] = &[
    "core/testing/mutants",
    "core/testing/random",
    "core/steps",
    "core/units",
    "core/resources",
    "core/kv_store",
    "core/wal",
    "core/state",
    "core/consensus",
    "core/replica",
    "core/sender",
    "core/testing",
    "storage/progress",
    "storage/linux",
    "storage/disk",
    "storage/engines",
    "storage/store",
    "storage/wal",
    "storage/replay",
    "storage/snapshot",
    "storage/etcd_proto",
    "storage/snapshot/etcd",
    "setup/tls",
    "setup/config",
    "server/quoting",
    "server/telemetry",
    "setup/datadir",
    "server/listener",
    "server/transport",
    "server/raft_loop",
    "server/recovery",
    "server/backup",
    "server/api/operations",
    "server/api",
    "server/api/etcd",
    "server/api/http",
    "server/api/router",
    "server/startup",
    "server/fuzzing",
    "cli/error",
    "cli/io",
    "cli/shell/words",
    "cli/client",
    "cli/changes",
    "cli/directory",
    "cli/export",
    "cli/serve",
    "cli/config",
    "cli/cert",
    "cli/wal",
    "cli/bench",
    "cli/deliver",
    "cli/backup",
    "cli/admin",
    "cli/keys",
    "cli/import",
    "cli/sync",
    "cli/etcd",
    "cli/usage",
    "cli/shell",
    "cli/commands",
    "cli/usage/help",
    "cli/mod",
    "fuzzing",
];

/// Returns the innermost entry of [`MODULES`] that contains a file.
fn module_of(file: &str) -> &'static str {
    let containing = MODULES
        .iter()
        .filter(|module| Path::new(file).with_extension("").starts_with(module));
    let innermost = containing.max_by_key(|module| module.len());
    innermost.unwrap_or_else(|| panic!("{file} is missing from the list of modules"))
}

/// Returns each file in `directory` with each file that it imports.
fn imports_of(directory: &str) -> impl Iterator<Item = (&'static str, &'static str)> {
    let files = IMPORTS
        .iter()
        .filter(move |(file, _)| file.starts_with(directory) && !file.ends_with("lib.rs"));
    assert!(files.clone().next().is_some(), "{directory} has no files");
    files
        .flat_map(|(file, imported)| imported.iter().map(|imported| (*file, *imported)))
        .filter(|(_, imported)| !imported.ends_with("lib.rs"))
}

#[test]
fn imports_resolve_through_groups_parents_and_exports() {
    let directory = tempfile::tempdir().unwrap();
    for (file, code) in [
        ("lib.rs", "mod a; mod b; pub use b::d as old;"),
        (
            "a.rs",
            "use crate::{b::{self, c::{C as Own}}}; pub struct A; fn f() { b::D::new('{', \"crate::b::B\"); }",
        ),
        ("b/mod.rs", "pub mod c; pub mod d; pub use d::*; pub struct B;"),
        (
            "b/c.rs",
            "pub struct C(super::super::a::A); #[cfg(test)] mod tests { use super::super::B; } // super::B",
        ),
        (
            "b/d.rs",
            "use super::super::old::D as Same; pub struct D; #[cfg(test)] use crate::a::A; const X: super::B = 0;",
        ),
    ] {
        let path = directory.path().join(file);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, code).unwrap();
    }
    let example = Crate::read(directory.path());
    let imports = example.imports();
    assert_eq!(imports["a.rs"], ["b/c.rs", "b/d.rs"].into());
    assert_eq!(imports["b/c.rs"], ["a.rs"].into());
    assert_eq!(imports["b/d.rs"], ["b/mod.rs"].into());
}

#[test]
fn modules_import_only_lower_layers() {
    let used: BTreeSet<&str> = IMPORTS
        .keys()
        .filter(|file| !file.ends_with("lib.rs"))
        .map(|file| module_of(file))
        .collect();
    assert_eq!(used, MODULES.iter().copied().collect());
    let layer = |file: &str| MODULES.iter().position(|module| *module == module_of(file));
    let upward: Vec<_> = imports_of("").filter(|(file, imported)| layer(imported) > layer(file)).collect();
    assert!(upward.is_empty(), "these files import a higher layer: {upward:#?}");
}

/// Returns the largest set of files in which each file imports all others, directly or through further files.
fn largest_cycle<'a>(imports: &BTreeMap<&'a str, BTreeSet<&'a str>>) -> BTreeSet<&'a str> {
    let reachable_from = |file: &'a str| {
        let (mut found, mut pending) = (BTreeSet::new(), vec![file]);
        while let Some(next) = pending.pop() {
            pending.extend(imports.get(next).into_iter().flatten().filter(|imported| found.insert(**imported)));
        }
        found
    };
    let reachable = BTreeMap::from_iter(imports.keys().map(|file| (*file, reachable_from(file))));
    let cycles = reachable.iter().map(|(file, others)| {
        let leads_back = |other: &&str| reachable.get(other).is_some_and(|found| found.contains(file));
        BTreeSet::from_iter(others.iter().copied().filter(leads_back))
    });
    cycles.max_by_key(BTreeSet::len).unwrap_or_default()
}

/// The layers only separate the groups. A file in a cycle cannot be read without all other files of that cycle.
#[test]
fn no_cycle_of_the_command_line_exceeds_ten_files() {
    let example = [("a", "b"), ("b", "c"), ("c", "a"), ("d", "a"), ("e", "f")].map(|(file, imported)| (file, [imported].into()));
    assert_eq!(largest_cycle(&example.into()), ["a", "b", "c"].into());

    let mut imports = IMPORTS.clone();
    imports.retain(|file, _| file.starts_with("cli/"));
    let cycle = largest_cycle(&imports);
    assert!(cycle.len() <= 10, "these files import each other: {cycle:#?}");
}

/// A number does not show whether its branch serves stored data or an old peer.
#[test]
fn decisions_on_a_feature_level_name_their_feature() {
    let declared = tokens(include_str!("../../src/core/state/log/level.rs"));
    let numbered = ["SECOND", "THIRD", "FOURTH", "FIFTH", "SIXTH", "SEVENTH", "EIGHTH", "NINTH"];
    let mut found = Vec::new();
    for module in METCD.0.values().filter(|module| module.file != "core/state/log/level.rs") {
        for pair in module.paths.iter().flat_map(|path| path.windows(2)) {
            if pair[0] == "level" && numbered.contains(&pair[1].as_str()) {
                found.push((&module.file, &pair[1]));
            }
        }
        let code: Vec<&String> = module
            .code
            .iter()
            .filter(|token| !["(", ")", "="].contains(&token.as_str()))
            .collect();
        for comparison in code.windows(3) {
            let [name, operator, operand] = comparison else { continue };
            let is_level = ["feature_level", "cluster_level"].contains(&name.as_str()) && ["<", ">"].contains(&operator.as_str());
            // The level 0 means that a member has published none.
            let is_number = operand.parse::<u32>().is_ok_and(|number| number > 0);
            let is_foreign =
                operand.starts_with(char::is_uppercase) && *operand != "FEATURE_LEVEL" && !declared.contains(&operand.as_str());
            if is_level && (is_number || is_foreign) {
                found.push((&module.file, operand));
            }
        }
    }
    assert!(
        found.is_empty(),
        "use a constant of state/log/level.rs that names the feature: {found:#?}"
    );
}

#[test]
fn rustdoc_shows_only_the_client() {
    let code = tokens(include_str!("../../src/lib.rs")).concat();
    let items = code.split(';').filter(|item| item.starts_with("pub") || item.contains("]pub"));
    let shown: Vec<&str> = items
        .filter(|item| !item.contains("#[doc(hidden)]") && !item.contains("pub(crate)"))
        .collect();
    assert!(matches!(shown[..], [item] if item.ends_with("client")), "{shown:?}");
}

/// A misspelled name in `json["name"]` reads as `null`, whereas the compiler checks the field of a type.
#[test]
fn the_command_line_indexes_no_json_by_strings() {
    let mut found = Vec::new();
    for module in METCD.0.values().filter(|module| module.file.starts_with("cli/")) {
        for tokens in module.code.windows(4) {
            let [subject, open, name, close] = tokens else { continue };
            let is_value = subject != "in" && subject.ends_with(|c: char| c.is_alphanumeric() || ")]?".contains(c));
            let is_index = is_value && open == "[" && name.starts_with('"') && close == "]";
            if is_index || (subject == "." && open == "pointer") {
                found.push((&module.file, tokens.concat()));
            }
        }
    }
    assert!(found.is_empty(), "use a type: {found:#?}");
}

/// The groups of `src/core/state`, lowest layer first. `mod` stands for the items and re-exports of `state/mod.rs`.
const STATE_GROUPS: &[&str] = &[
    "work", "error", "log", "auth", "tables", "mvcc", "core", "watch", "shared", "read", "apply", "snapshot", "mod", "fuzzing",
];

/// The files of `src/core/state` that import a higher group.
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
    ("watch/large.rs", "shared"),
    ("watch/past.rs", "shared"),
    ("watch/revision.rs", "shared"),
];

#[test]
fn state_groups_import_only_lower_layers() {
    let layer = |file: &str| {
        let group = file.split(['/', '.']).nth(2);
        let layer = STATE_GROUPS.iter().position(|name| Some(*name) == group);
        layer.unwrap_or_else(|| panic!("{file} is in no group"))
    };
    let upward = imports_of("core/state/").filter(|(file, imported)| imported.starts_with("core/state/") && layer(imported) > layer(file));
    let upward = upward.map(|(file, imported)| (&file["core/state/".len()..], STATE_GROUPS[layer(imported)]));
    assert_eq!(upward.collect::<BTreeSet<_>>(), STATE_UPWARD_IMPORTS.iter().copied().collect());
}

/// The API layers only parse requests and format responses. They access the member through the permission checks of `api/operations`,
/// which exports the types that they need.
#[test]
fn api_layers_access_the_member_only_through_the_api() {
    let is_layer = |file: &str| ["server/api/router", "server/api/http", "server/api/etcd"].contains(&module_of(file));
    for module in METCD
        .0
        .values()
        .filter(|module| !module.file.ends_with("lib.rs") && is_layer(&module.file))
    {
        let is_inside = |path: &&Vec<String>| match Vec::from_iter(path.iter().map(String::as_str))[..] {
            ["metcd_core", "resources", ..] | ["metcd_storage", "etcd_proto", ..] => false,
            ["metcd_core" | "metcd_storage", ..] => true,
            ref path => path.len() > 1 && path.iter().any(|name| ["raft_loop", "transport", "recovery"].contains(name)),
        };
        assert_eq!(module.paths.iter().chain(&module.exports).find(is_inside), None, "{}", module.file);
        let mut paths = module.paths.iter().chain(&module.exports);
        let node = paths.find(|path| path.len() > 1 && path.iter().any(|segment| segment == "node"));
        assert_eq!(node, None, "{}", module.file);
    }
}

#[test]
fn http_and_etcd_do_not_import_each_other() {
    for (layer, other) in [("server/api/http/", "server/api/etcd/"), ("server/api/etcd/", "server/api/http/")] {
        assert_eq!(imports_of(layer).find(|(_, imported)| imported.starts_with(other)), None);
    }
}

/// raft-rs and the engines panic on unrecoverable errors. Unwinding would expose partial updates to other threads (rule 5).
#[test]
fn release_build_aborts_on_panic() {
    let manifest = include_str!("../../Cargo.toml").parse::<toml::Table>().unwrap();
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

/// Compiles the standalone file `src/core/testing/mutants.rs` with `options`. Returns the compiler output on failure.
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
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("src/core/testing/mutants.rs"))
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
    assert!(include_str!("../../src/core/lib.rs").contains("\n\n#[macro_use]\npub mod testing;\n"));
    assert!(include_str!("../../src/core/testing/mod.rs").contains("\n\n#[macro_use]\npub mod mutants;\n"));
    let manifest: toml::Table = include_str!("../../Cargo.toml").parse().expect("a manifest");
    assert!(manifest["profile"]["release"].get("debug-assertions").is_none());
    for name in CRATES.into_iter().chain([".."]) {
        let text = std::fs::read_to_string(source().join(name).join("Cargo.toml")).unwrap();
        let mut others = text
            .lines()
            .filter(|line| !line.starts_with('#') && !line.starts_with("mutants = "));
        assert_eq!(others.find(|line| line.contains("mutants")), None, "{name} enables mutants");
    }
}
