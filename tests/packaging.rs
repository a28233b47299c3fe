//! Checks paths, configuration and users of the package and the image, and the files for Prometheus and Grafana.
//! `scripts/package-test` tests a real installation.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use metcd_harness::{ServerProcess, free_ports, metcd_path, not_tested, serve_args, until};

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Parses the Dockerfile into instructions and arguments.
fn instructions() -> Vec<(String, String)> {
    let text = read("Dockerfile");
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let joined = lines.collect::<Vec<_>>().join("\n").replace("\\\n", " ");
    let instructions = joined.lines().filter_map(|line| line.trim().split_once(' '));
    instructions.map(|(name, rest)| (name.to_owned(), rest.trim().to_owned())).collect()
}

fn assets() -> Vec<(String, String)> {
    let manifest: toml::Table = toml::from_str(&read("Cargo.toml")).expect("Cargo.toml");
    let assets = &manifest["package"]["metadata"]["deb"]["assets"];
    let part = |asset: &toml::Value, at: usize| asset[at].as_str().expect("a string").to_owned();
    let assets = assets.as_array().expect("a list");
    assets.iter().map(|asset| (part(asset, 0), part(asset, 1))).collect()
}

/// With another tag, Docker would ask a public registry for the image, and Compose would compile it.
#[test]
fn each_file_names_the_image_as_docker_load_does() {
    let image = concat!("metcd:", env!("CARGO_PKG_VERSION"));
    for (file, before) in [
        ("packaging/compose.yaml", "image: "),
        ("Dockerfile", "docker build -t "),
        ("Dockerfile", "metcd-data:/data "),
        ("docs/deployment.md", "docker build -t "),
        ("docs/deployment.md", "metcd-data:/data "),
    ] {
        assert!(read(file).contains(&format!("{before}{image}")), "{file} lacks `{before}{image}`");
    }
}

#[test]
fn the_image_is_built_with_the_required_rust() {
    let required = ("ARG".to_owned(), concat!("RUST=", env!("CARGO_PKG_RUST_VERSION")).to_owned());
    assert!(instructions().contains(&required), "the Dockerfile lacks {required:?}");
}

#[test]
fn the_packaged_configurations_are_accepted() {
    for file in ["packaging/metcd.toml", "packaging/docker.toml"] {
        let output = Command::new(env!("CARGO_BIN_EXE_metcd"))
            .env_clear()
            .args(["config", "check"])
            .arg(root().join(file))
            .output()
            .expect("runs");
        let reported = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && reported.is_empty(), "{file}: {reported}");
    }
}

/// Runs the image's health check against this port.
fn is_healthy(port: u16) -> bool {
    let instructions = instructions();
    let check = instructions.iter().find(|(name, _)| name == "HEALTHCHECK").expect("a check");
    let (_, command) = check.1.split_once(" CMD ").expect("a command");
    let words: Vec<String> = serde_json::from_str(command.trim()).expect("the form without a shell");
    assert_eq!(words.first().map(String::as_str), Some("metcd"));
    // The check finds the member by its configuration, as in the image.
    let checked = Command::new(env!("CARGO_BIN_EXE_metcd"))
        .args(&words[1..])
        .env_clear()
        .env("METCD__LISTEN__CLIENT", format!("127.0.0.1:{port}"))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    checked.expect("runs").success()
}

#[test]
fn image_health_check_detects_stopped_and_failing_members() {
    let dir = tempfile::tempdir().expect("a directory");
    let [client, peer] = free_ports();
    let mut command = Command::new(env!("CARGO_BIN_EXE_metcd"));
    let command = command
        .env_clear()
        .args(serve_args(client, peer))
        .arg("--data-dir")
        .arg(dir.path().join("d"));
    let mut member = ServerProcess::spawn(command);
    member.until("the member is healthy", |_| is_healthy(client));
    drop(member);
    assert!(!is_healthy(client), "the port is closed");

    let ill = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = ill.local_addr().expect("an address").port();
    let responded = std::thread::spawn(move || {
        let (mut stream, _): (TcpStream, _) = ill.accept().expect("the check");
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte).expect("a complete request");
            request.extend(byte);
        }
        stream.write_all(b"HTTP/1.1 503 Service Unavailable\r\n\r\n").expect("a response");
    });
    assert!(!is_healthy(port), "503 is unhealthy");
    responded.join().expect("the check connected");
}

/// The output of `metcd cert new` works unchanged in /etc/metcd.
#[test]
fn a_secure_member_starts_as_the_service_and_in_the_image() {
    const INSTALLED: &str = "/etc/metcd";
    let unit = read("packaging/metcd.service");
    let service = keys_of_unit(&unit)["ExecStart"][0].split_once(' ').expect("arguments").1.to_owned();
    let instructions = instructions();
    let image = instructions.iter().rfind(|(name, _)| name == "CMD").expect("CMD");
    let image: Vec<String> = serde_json::from_str(&image.1).expect("the form without a shell");
    for (command, is_new_machine) in [(service, false), (image.join(" "), true)] {
        assert!(command.contains(INSTALLED), "{command}");
        let dir = tempfile::tempdir().expect("a directory");
        let (files, data) = (dir.path().join("secure"), dir.path().join("data"));
        std::fs::create_dir(&data).expect("a directory");
        let [client, peer] = free_ports();
        let metcd = |args: &str| {
            let args = args.replace(INSTALLED, &files.join("member1").display().to_string());
            let mut command = Command::new(env!("CARGO_BIN_EXE_metcd"));
            command.env_clear().current_dir(&data).args(args.split(' '));
            command.stdout(Stdio::null()).stderr(Stdio::null());
            command
        };
        let member = format!("1=https://127.0.0.1:{}", peer);
        let made = metcd(&format!("cert new {} --member {member}", files.display())).status();
        assert!(made.expect("runs").success());
        let mut member = ServerProcess::spawn(&mut metcd(&command));
        let mut health = metcd(&format!("health --ready --local={INSTALLED}/metcd.toml"));
        member.until(&format!("{command}: ready"), |_| {
            let checked = health.stderr(Stdio::piped()).output().expect("runs");
            print!("{}", String::from_utf8_lossy(&checked.stderr));
            checked.status.success()
        });
        let token = std::fs::read_to_string(files.join("root.token")).expect("a token");
        let mut list = metcd(&format!(
            "--cacert {INSTALLED}/ca.pem --endpoints https://127.0.0.1:{client} --timeout 60s user list"
        ));
        assert!(!list.status().expect("runs").success(), "{command}: credentials are required");
        assert!(list.env("METCD_TOKEN", token.trim()).status().expect("runs").success(), "{command}");
        assert!(data.join("member1-data").is_dir(), "the data directory is in the working directory");

        // In another working directory, the file means the same member.
        let other = dir.path().join("downloads");
        std::fs::create_dir(&other).expect("a directory");
        let elsewhere = |args: &str| metcd(args).current_dir(&other).status().expect("runs").success();
        let local = format!("--local={INSTALLED}/metcd.toml --timeout 60s");
        assert!(elsewhere(&format!("{local} put k v")) && elsewhere(&format!("{local} snapshot save backup.snap")));
        member.kill();
        let restore = format!("snapshot restore backup.snap --config {INSTALLED}/metcd.toml");
        assert!(!elsewhere(&restore), "the member has data");
        std::fs::remove_dir_all(data.join("member1-data")).expect("the data");
        // A new machine has no record. The restore then selects the directory.
        if is_new_machine {
            std::fs::remove_file(files.join("member1/member1-data.toml")).expect("a record");
        }
        assert!(elsewhere(&restore));
        assert_eq!(other.join("member1-data").exists(), is_new_machine);
        member.start(&mut metcd(&command));
        member.until("the restored member is ready", |_| health.output().expect("runs").status.success());
        assert!(elsewhere(&format!("{local} get k")), "the member has the restored key");
    }
}

#[test]
fn only_a_restore_redirects_a_generated_file_of_an_earlier_release() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("metcd.toml");
    let [client, peer] = free_ports();
    let text = format!("[node]\ndata_dir = 'member1-data'\n[listen]\nclient = '127.0.0.1:{client}'\npeer = '127.0.0.1:{peer}'\n");
    std::fs::write(&file, &text).expect("a file");
    let metcd = |directory: &str, args: &str| {
        let directory = dir.path().join(directory);
        std::fs::create_dir_all(&directory).expect("a directory");
        let mut command = metcd_harness::program(metcd_path());
        command.args(args.split(' ')).current_dir(directory).stderr(Stdio::null());
        command
    };
    let succeeds = |directory: &str, args: &str| metcd(directory, args).output().expect("runs").status.success();
    let ask = |args: &str| succeeds(".", &format!("--endpoints http://127.0.0.1:{client} --timeout 60s {args}"));
    let start = |directory: &str| {
        let member = ServerProcess::spawn(&mut metcd(directory, "serve --config ../metcd.toml"));
        until("the member is not ready", || ask("health --ready"));
        member
    };
    let restore = "snapshot restore ../backup.snap --config ../metcd.toml";

    let mut member = start("first");
    assert!(ask("put k v") && ask("snapshot save backup.snap"));
    member.kill();
    assert!(!succeeds("second", restore), "the member has data");
    start("second").kill();
    assert!(dir.path().join("second/member1-data").exists(), "each directory has its own data");

    // The restore reaches the directory of the last start, and a start in its own directory.
    std::fs::remove_dir_all(dir.path().join("second/member1-data")).expect("the data");
    assert!(!succeeds("first", restore), "the directory has data");
    assert!(succeeds("third", restore));
    assert!(dir.path().join("second/member1-data").exists());
    let _member = start("third");
    assert!(ask("get k"));
}

#[test]
fn image_health_check_follows_the_flags_of_the_member() {
    let dir = tempfile::tempdir().expect("a directory");
    let (file, volume) = (dir.path().join("metcd.toml"), dir.path().join("data"));
    std::fs::write(&file, "").expect("a file");
    let [unused, peer] = free_ports();
    let metcd = |args: &str| {
        let mut command = metcd_harness::program(metcd_path());
        command.args(args.split(' ')).current_dir(&dir).env("METCD_DEFAULT_CONFIG", &file);
        command.env("METCD__NODE__DATA_DIR", &volume);
        // Without the flags, this address is invalid, because it cannot be advertised.
        command.env("METCD__LISTEN__CLIENT", format!("0.0.0.0:{unused}"));
        command
    };
    let check = || metcd("health --live --local --timeout 60s").output().expect("runs");
    let flags = format!("--data-dir data/sub --listen-client 127.0.0.1:0 --advertise-client-url http://a:1 --listen-peer 127.0.0.1:{peer}");
    let mut member = ServerProcess::spawn(&mut metcd(&format!("serve {flags}")));
    member.until("the member is healthy", |_| check().status.success());
    // After a crash or a rollback, another program can have the recorded address.
    member.kill();
    assert!(volume.join("sub/local-address.toml").exists());
    let mut stale = metcd("health --live --local");
    let stale = stale.env("METCD__NODE__DATA_DIR", volume.join("sub")).output().expect("runs");
    assert!(String::from_utf8_lossy(&stale.stderr).contains("cannot be advertised"), "{stale:?}");
}

#[test]
fn a_changed_setting_serves_the_existing_data_or_fails() {
    assert!(instructions().contains(&("ENV".to_owned(), "METCD_DEFAULT_CONFIG=/etc/metcd/metcd.toml".to_owned())));
    // With any flag, the image of 0.3.0 used the built-in directory.
    for first_directory in [".", "metcd-data"] {
        let dir = tempfile::tempdir().expect("a directory");
        let volume = dir.path().join("data");
        std::fs::create_dir(&volume).expect("a directory");
        let file = dir.path().join("metcd.toml");
        let text = read("packaging/docker.toml").replace("/data", volume.to_str().expect("UTF-8"));
        std::fs::write(&file, text).expect("a file");
        let [client, peer] = free_ports();
        let serve = |flags: &[&str], request: &str| {
            let mut command = metcd_harness::program(metcd_path());
            command
                .args(serve_args(client, peer))
                .args(flags)
                .current_dir(&volume)
                .env("METCD_DEFAULT_CONFIG", &file);
            let mut member = ServerProcess::spawn(&mut command);
            member.try_ready(client).map_err(|status| status.code())?;
            Ok(metcd_harness::request(client, request, "")
                .expect("a response")
                .split(' ')
                .nth(1)
                .map(str::to_owned))
        };
        assert_eq!(serve(&["--data-dir", first_directory], "PUT /k"), Ok(Some("201".to_owned())));
        assert_eq!(serve(&[], "GET /k"), Ok(Some("200".to_owned())));
        for nested in ["member1-data", "a/b", ".."] {
            assert_eq!(
                serve(&["--data-dir", &format!("{first_directory}/{nested}")], "GET /k"),
                Err(Some(2)),
                "{nested}"
            );
        }
    }
}

#[test]
fn group_of_the_service_can_use_the_documented_socket() {
    let text = read("packaging/metcd.service");
    let keys = keys_of_unit(&text);
    assert!(read("docs/security.md").contains(&format!("unix:///run/{}/", keys["RuntimeDirectory"][0])));
    let dir = tempfile::tempdir().expect("a directory");
    let socket = dir.path().join("metcd.sock");
    let [client, peer] = free_ports();
    let mut command = metcd_harness::program("sh");
    command.args(["-c", &format!("umask {}; exec \"$@\"", keys["UMask"][0]), "sh", metcd_path()]);
    command
        .args(serve_args(client, peer))
        .arg(format!("--set=listen.sockets=unix://{}", socket.display()));
    command.current_dir(&dir).env("RUNTIME_DIRECTORY", dir.path());
    let mut member = ServerProcess::spawn(&mut command);
    member.ready(client, "/readyz");
    assert_eq!(socket.metadata().expect("a socket").mode() & 0o777, 0o770);
}

#[test]
fn image_sources_exist_and_are_not_ignored() {
    let ignore = read(".dockerignore");
    let sent: Vec<&str> = ignore.lines().filter_map(|line| line.strip_prefix('!')).collect();
    let copied = instructions()
        .into_iter()
        .filter(|(name, rest)| name == "COPY" && !rest.starts_with("--from"));
    for (_, rest) in copied {
        let source = rest.split(' ').next().expect("a source");
        assert!(root().join(source).exists(), "{source}");
        let is_sent = source == "." || sent.iter().any(|sent| Path::new(source).starts_with(sent));
        assert!(is_sent, "{source} is in .dockerignore");
    }
    for needed in ["Cargo.toml", "Cargo.lock", "src", "clients/rust", "tests/harness", "config"] {
        assert!(sent.contains(&needed), "the build reads {needed}");
    }
    let manifest: toml::Table = include_str!("../Cargo.toml").parse().expect("a manifest");
    for suite in manifest["test"].as_array().expect("suites") {
        assert!(suite.get("path").is_some(), "without a path, cargo needs the files of {suite}");
    }
}

/// The keys of the systemd unit, each with all its values.
fn keys_of_unit(text: &str) -> BTreeMap<&str, Vec<&str>> {
    let mut keys: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    for (key, value) in lines.filter_map(|line| line.split_once('=')) {
        keys.entry(key).or_default().push(value);
    }
    keys
}

/// A missing sandbox setting would have no other visible effect.
#[test]
fn unit_has_all_sandbox_settings() {
    let text = read("packaging/metcd.service");
    let keys = keys_of_unit(&text);
    for (key, values) in [
        ("AmbientCapabilities", &[""][..]),
        ("CapabilityBoundingSet", &[""]),
        ("LimitCORE", &["0"]),
        ("LockPersonality", &["yes"]),
        ("MemoryDenyWriteExecute", &["yes"]),
        ("NoNewPrivileges", &["yes"]),
        ("PrivateDevices", &["yes"]),
        ("PrivateTmp", &["yes"]),
        ("PrivateUsers", &["yes"]),
        ("ProtectClock", &["yes"]),
        ("ProtectControlGroups", &["yes"]),
        ("ProtectHome", &["yes"]),
        ("ProtectHostname", &["yes"]),
        ("ProtectKernelLogs", &["yes"]),
        ("ProtectKernelModules", &["yes"]),
        ("ProtectKernelTunables", &["yes"]),
        ("ProtectProc", &["invisible"]),
        ("ProtectSystem", &["strict"]),
        ("ReadWritePaths", &["-/var/backups/metcd"]),
        ("RemoveIPC", &["yes"]),
        ("RestrictAddressFamilies", &["AF_INET AF_INET6 AF_UNIX"]),
        ("RestrictNamespaces", &["yes"]),
        ("RestrictRealtime", &["yes"]),
        ("RestrictSUIDSGID", &["yes"]),
        ("StateDirectoryMode", &["0750"]),
        ("SystemCallArchitectures", &["native"]),
        ("SystemCallFilter", &["@system-service", "~@privileged @resources", "setpriority"]),
        ("UMask", &["0027"]),
        ("User", &["metcd"]),
    ] {
        assert_eq!(keys.get(key).map(Vec::as_slice), Some(values), "{key}");
    }
}

/// systemd 252 rates the exposure as 1.4. The threshold allows for other versions of systemd.
#[test]
fn systemd_rates_the_exposure_as_low() {
    let requested = Command::new("systemd-analyze")
        .args(["security", "--no-pager", "--offline=true", "--threshold=15"])
        .arg(root().join("packaging/metcd.service"))
        .output();
    let Ok(requested) = requested else {
        not_tested("how systemd rates the unit. There is no systemd-analyze here (package systemd)");
        return;
    };
    let reported = [requested.stdout, requested.stderr].concat();
    assert!(requested.status.success(), "{}", String::from_utf8_lossy(&reported));
}

#[test]
fn unit_and_package_agree_on_their_paths() {
    let text = read("packaging/metcd.service");
    let keys = keys_of_unit(&text);
    let assets = assets();
    let destinations: Vec<&str> = assets.iter().map(|(_, destination)| destination.as_str()).collect();
    for destination in ["usr/bin/", "etc/metcd/metcd.toml", "usr/lib/systemd/system/"] {
        assert!(destinations.contains(&destination), "{destination} in {destinations:?}");
    }
    assert_eq!(keys["ExecStart"], ["/usr/bin/metcd serve --config /etc/metcd/metcd.toml"]);
    assert_eq!((&keys["User"], &keys["StateDirectory"]), (&vec!["metcd"], &vec!["metcd"]));
    let config: toml::Table = toml::from_str(&read("packaging/metcd.toml")).expect("TOML");
    assert_eq!(config["node"]["data_dir"].as_str(), Some("/var/lib/metcd"));
    let postinst = read("packaging/debian/postinst");
    assert!(postinst.contains("adduser --system --group") && postinst.contains("/var/lib/metcd"));
    for (source, _) in assets.iter().filter(|(source, _)| !source.starts_with("target/")) {
        let path = root().join(source.split('*').next().expect("a path"));
        assert!(path.exists(), "{source}");
    }
}

/// `cargo install --git URL` requires exactly one package with a binary. With an empty registry, cargo stops after selecting it.
#[test]
fn cargo_finds_one_program_to_install_in_the_repository() {
    fn copy(from: &Path, to: &Path) {
        std::fs::create_dir_all(to).expect("a directory");
        for entry in std::fs::read_dir(from).expect("a directory") {
            let path = entry.expect("an entry").path();
            let name = path.file_name().expect("a name").to_string_lossy().into_owned();
            let is_source = ["rs", "toml"]
                .iter()
                .any(|extension| path.extension().is_some_and(|found| found == *extension));
            if path.is_dir() && !name.starts_with('.') && !["target", "corpus", "found", "artifacts"].contains(&name.as_str()) {
                copy(&path, &to.join(name));
            } else if path.is_file() && is_source {
                std::fs::copy(&path, to.join(name)).expect("a copy");
            }
        }
    }
    let directory = tempfile::tempdir().expect("a directory");
    let repository = directory.path().join("metcd");
    copy(&root(), &repository);
    let git = |args: &[&str]| {
        let identity = [
            "-c",
            "user.name=test",
            "-c",
            "user.email=test@localhost",
            "-c",
            "commit.gpgsign=false",
        ];
        let mut git = Command::new("git");
        git.args(identity)
            .args(args)
            .current_dir(&repository)
            .stdout(Stdio::null())
            .status()
    };
    if git(&["init", "-q"]).is_err() {
        not_tested("`cargo install --git`. There is no git here");
        return;
    }
    for args in [&["add", "--all", "--force"][..], &["commit", "-qm", "All"]] {
        assert!(git(args).is_ok_and(|status| status.success()), "git {args:?}");
    }
    let empty = directory.path().join("registry");
    std::fs::create_dir(&empty).expect("a directory");
    let output = Command::new(env!("CARGO"))
        .args(["install", "--git", &format!("file://{}", repository.display())])
        .arg("--root")
        .arg(directory.path().join("root"))
        .args(["--config", "source.crates-io.replace-with=\"none\""])
        .args(["--config", &format!("source.none.directory={:?}", empty.display().to_string())])
        .env("CARGO_HOME", directory.path().join("home"))
        .env("CARGO_TARGET_DIR", directory.path().join("target"))
        .current_dir(directory.path())
        .output()
        .expect("cargo runs");
    let reported = String::from_utf8_lossy(&output.stderr);
    assert!(reported.contains("Installing metcd v"), "{reported}");
}

#[test]
fn the_context_of_the_image_has_every_file_that_the_sources_include() {
    fn included(directory: &Path, found: &mut Vec<PathBuf>) {
        for entry in std::fs::read_dir(directory).expect("a directory") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                included(&path, found);
                continue;
            }
            let text = std::fs::read(&path).expect("a file");
            let text = String::from_utf8_lossy(&text);
            for name in ["include_str!(\"", "include_bytes!(\""] {
                let names = text.split(name).skip(1).filter_map(|rest| rest.split('"').next());
                found.extend(names.map(|name| {
                    directory
                        .join(name)
                        .canonicalize()
                        .unwrap_or_else(|error| panic!("{name}: {error}"))
                }));
            }
        }
    }
    let mut needed = Vec::new();
    included(&root().join("src"), &mut needed);
    assert!(needed.len() > 1, "{needed:?}");
    let ignored = read(".dockerignore");
    let sent = Vec::from_iter(ignored.lines().filter_map(|line| Some(root().join(line.strip_prefix('!')?))));
    // Only unit tests include pages of the manual.
    for file in needed.iter().filter(|file| !file.starts_with(root().join("docs"))) {
        assert!(
            sent.iter().any(|sent| file.starts_with(sent)),
            "{} is in .dockerignore",
            file.display()
        );
    }
}

/// The program needs no files from the checkout.
#[test]
fn program_from_the_archive_serves_outside_the_checkout() {
    let directory = tempfile::tempdir().expect("a directory");
    let script = "archive=$(\"$0\" --archive \"$1\" new/directory) && tar -xzf \"$archive\" --strip-components 1";
    let mut unpack = Command::new("sh");
    // The default compression of a debug build takes longer than all other tests of this file.
    unpack.env("GZIP", "-1");
    unpack.args(["-c", script]).arg(root().join("scripts/package"));
    let unpacked = unpack.arg(env!("CARGO_BIN_EXE_metcd")).current_dir(&directory).status();
    assert!(unpacked.expect("sh runs").success() && directory.path().join("LICENSE").exists());
    let program = directory.path().join("metcd");
    let [client, peer] = free_ports();
    let endpoint = format!("127.0.0.1:{client}");
    let metcd = |args: &[&str]| {
        let mut command = Command::new(&program);
        command
            .env_clear()
            .env("METCD_ENDPOINTS", &endpoint)
            .current_dir(directory.path())
            .args(args);
        command
    };
    let peer = format!("127.0.0.1:{peer}");
    let mut serve = metcd(&["serve", "--listen-client", &endpoint, "--listen-peer", &peer]);
    let mut member = ServerProcess::spawn(&mut serve);
    member.until("the member serves", |_| metcd(&["health"]).output().expect("runs").status.success());
    assert!(
        metcd(&["put", "a", "1", "--timeout", "60s"])
            .output()
            .expect("runs")
            .status
            .success()
    );
    assert_eq!(metcd(&["get", "a", "--timeout", "60s"]).output().expect("runs").stdout, b"1");
}

#[test]
fn unit_does_not_restart_after_a_configuration_error() {
    let unit = read("packaging/metcd.service");
    let keys = keys_of_unit(&unit);
    assert!(
        !keys.contains_key("ExecStartPre"),
        "RestartPreventExitStatus applies only to the main process"
    );
    let dir = tempfile::tempdir().expect("a directory");
    for (config, cause) in [
        ("[node]\ndata_dri = 'x'", "data_dri"),
        ("[node", "c.toml"),
        ("[raft]\nelection_ticks = 5\nheartbeat_ticks = 5", "election_ticks"),
        ("[tls.client]\ncert = 'none.pem'\nkey = 'none.key'", "tls.client"),
        ("[tls.peer]\nsecret_file = 'none'", "tls.peer"),
        ("[auth]\nroot_token_file = 'none'", "root_token_file"),
        ("[node]\ndata_dir = '.'", "identity.toml"),
        ("[log]\ndirectory = 'c.toml/logs'", "c.toml/logs"),
    ] {
        std::fs::write(dir.path().join("c.toml"), config).expect("a file");
        let [client, peer] = free_ports().map(|port| format!("127.0.0.1:{port}"));
        let output = Command::new(env!("CARGO_BIN_EXE_metcd"))
            .env_clear()
            .current_dir(dir.path())
            .args(["serve", "--config", "c.toml", "--listen-client", &client, "--listen-peer", &peer])
            .output()
            .expect("runs");
        assert!(String::from_utf8_lossy(&output.stderr).contains(cause), "{output:?}");
        let code = output.status.code().expect("an exit code").to_string();
        assert_eq!(keys["RestartPreventExitStatus"], [code], "{output:?}");
    }
}

/// promtool cannot read dashboards, so the queries are converted to recording rules. alerts_test.yml has the outages.
#[test]
fn promtool_accepts_the_alerts_and_the_dashboard_queries() {
    let mut recorded = "groups:\n  - name: dashboard\n    rules:\n".to_owned();
    for (number, text) in metcd_harness::dashboard::dashboard().iter().enumerate() {
        // A JSON string is valid YAML.
        let text = serde_json::to_string(text).unwrap();
        recorded.push_str(&format!("      - record: query:{number}\n        expr: {text}\n"));
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), recorded).unwrap();
    let alerts = root().join("config/prometheus/alerts.yml");
    let Ok(checked) = Command::new("promtool")
        .args(["check", "rules"])
        .args([file.path(), &alerts])
        .output()
    else {
        not_tested("config/prometheus and config/grafana with promtool, which is not installed (package prometheus)");
        return;
    };
    let reported = [checked.stdout, checked.stderr].concat();
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&reported));
    let outages = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/http/alerts_test.yml");
    let tested = Command::new("promtool").args(["test", "rules", outages]).output().unwrap();
    assert!(
        tested.status.success(),
        "{}",
        String::from_utf8_lossy(&[tested.stdout, tested.stderr].concat())
    );
}
