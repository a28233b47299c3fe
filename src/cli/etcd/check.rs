//! `metcd etcd check`: reports what would fail if metcd replaced an etcd. It changes nothing, and etcd can be running.

use std::ffi::OsString;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use metcd_server::recovery;
use metcd_server::startup::{files, obstacles_at_peers};
use metcd_setup::config::{Config, own_directory};
use metcd_setup::datadir::{DataDir, etcd};
use metcd_storage::disk;
use metcd_storage::snapshot::etcd::{Directory, Survey};
use metcd_storage::store::StoreBackend;

use super::input::{self, Input, Request};
use super::{load, translate};
use crate::cli::io::output::{hint, size};
use crate::cli::{CliError, print};

const HELP: &str = "\
Report the flags, certificates and keys of an etcd member that metcd cannot use, and estimate the conversion.

Usage: metcd etcd check [FLAGS OF ETCD]

Use the flags, ETCD_* variables, user and working directory of etcd. etcd can be running, and nothing is changed.
The command tries the import, with temporary files in $TMPDIR: 100 bytes plus twice the key size per version.
It only warns that the import is not verified if these files do not fit, or if etcd compacts during each of three attempts.
The exit code is 1 if a problem would prevent the start, reject certificates or lose data.

Example:
  metcd etcd check --name node1 --data-dir /var/lib/etcd
";

/// What `limits.max_store_bytes` counts for each version, in addition to its key and value.
const VERSION_BYTES: u64 = 64;
/// The time for the agreement of the members and the first election.
const FIXED_SECONDS: u64 = 3;
/// The speed of the conversion and the transfer to the peers, for three members that share two cores.
const BYTES_PER_SECOND: u64 = 40 << 20;
const VERSIONS_PER_SECOND: u64 = 100_000;
/// The memory of a member without data, with a margin.
const FIXED_MEMORY: u64 = 512 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
struct Report {
    problems: Vec<String>,
    warnings: Vec<String>,
    notes: Vec<String>,
    facts: Vec<(&'static str, String)>,
}

/// Runs the command with the arguments after `check`.
pub(super) fn run(args: &[OsString], env: Vec<(OsString, OsString)>) -> Result<(), CliError> {
    let Request::Serve(input) = input::read(args, &env)? else {
        return print(HELP);
    };
    metcd_storage::progress::print_progress_with(hint);
    let mut report = Report::default();
    let config = report.settings(&input, env);
    report.data(&input, config.as_ref());
    let lists = [
        ("problem:", &report.problems),
        ("warning:", &report.warnings),
        ("note:", &report.notes),
    ];
    let findings = lists
        .into_iter()
        .flat_map(|(label, list)| list.iter().map(move |text| format!("{label} {text}\n")));
    let facts = report.facts.iter().map(|(label, text)| format!("{label:<8} {text}\n"));
    print(&findings.chain(facts).collect::<String>())?;
    match report.problems.len() {
        0 => print("ok: metcd can start with these flags\n"),
        1 => Err(CliError::Failed("correct 1 problem before you stop etcd".into())),
        count => Err(CliError::Failed(format!("correct {count} problems before you stop etcd"))),
    }
}

impl Report {
    /// Checks the flags and the files that they name.
    fn settings(&mut self, input: &Input, env: Vec<(OsString, OsString)>) -> Option<Config> {
        let (loaded, notes) = match load(input, env) {
            Ok(loaded) => loaded,
            Err(problems) => {
                self.problems.extend(problems.lines().map(str::to_owned));
                self.warnings
                    .push("the certificates are checked after the flags are correct".into());
                return None;
            }
        };
        self.problems
            .extend(files::problems(&loaded.config).iter().map(ToString::to_string));
        self.warnings.extend(loaded.warnings);
        self.warnings.extend(files::certificate_warnings(&loaded.config));
        self.problems.extend(files::unsupported_certificates(&loaded.config));
        // etcd admits a client that omits such a certificate.
        self.problems.extend(files::revoked_authorities(&loaded.config));
        self.warnings.retain(|warning| !self.problems.contains(warning));
        self.notes = notes;
        Some(loaded.config)
    }

    fn data(&mut self, input: &Input, config: Option<&Config>) {
        let name = translate::data_dir(input);
        let path = &own_directory(name.as_ref(), true);
        if let Err(error) = etcd::member(path).try_exists() {
            return self
                .problems
                .push(format!("cannot read {name}: {error}: run the command as the user of etcd"));
        }
        if let Err(error) = etcd::check_marker(path) {
            return self.problems.push(error.to_string());
        }
        let wal_dir = translate::wal_dir(input);
        let has_data = |member: &PathBuf| member.join("snap/db").exists() || recovery::has_log_of_etcd(member, wal_dir.as_deref());
        let Some(member) = etcd::files_of_etcd(path).filter(has_data) else {
            return self.warnings.push(match DataDir::is_bound(path) || etcd::is_converting(path) {
                true => format!("{name} already belongs to metcd, so no keys were checked"),
                false => format!("{name} has no data of etcd, so no keys were checked: for an existing member, check --data-dir"),
            });
        };
        // The check itself can run on a read-only mount of the directory.
        if let Err(error) = rustix::fs::access(&member, rustix::fs::Access::WRITE_OK) {
            self.warnings
                .push(format!("cannot write to {name}: {error}: start the member with write access"));
        }
        match Survey::with_directory(&member, wal_dir.as_deref()) {
            Ok((survey, directory)) => {
                self.problems.extend(recovery::competing_data(path, &directory));
                if let Some(config) = config {
                    self.problems.extend(recovery::conversion_obstacle(config, &directory));
                    self.addresses(config, &directory);
                    match obstacles_at_peers(config, &directory) {
                        Ok(obstacles) => self.problems.extend(obstacles),
                        Err(error) => self.problems.push(format!("cannot probe the peers: {error}")),
                    }
                }
                self.members(&survey);
                self.estimate(&survey, &member, config);
                self.problems.extend(survey.problems);
                self.warnings.extend(survey.warnings);
            }
            Err(error) => self.problems.push(format!("{name}: {error}")),
        }
    }

    fn members(&mut self, Survey { member_id, members, .. }: &Survey) {
        if members.iter().all(|member| member.id != *member_id) {
            self.problems.push(format!(
                "etcd does not list its own member {member_id:x}: if it has just joined, repeat the command. Otherwise add it again, with \
                 an empty directory"
            ));
        }
        let mut names = Vec::new();
        for member in members {
            let id = member.id;
            match recovery::peer_url_of(member) {
                Some(url) if member.peer_urls.len() > 1 => self.notes.push(format!("member {id:x} keeps only its peer URL {url}")),
                None if members.len() > 1 => {
                    let problem = format!("member {id:x} has no http or https peer URL: change it with `etcdctl member update`");
                    self.problems.push(problem);
                }
                Some(_) | None => {}
            }
            let name = if member.name.is_empty() { "never started" } else { &member.name };
            names.push(format!("{id:x} ({name}{})", if member.is_learner { ", learner" } else { "" }));
        }
        self.facts.push(("members", names.join(", ")));
    }

    /// Compares the member list with the flags that etcd ignores after its first start.
    fn addresses(&mut self, config: &Config, directory: &Directory) {
        // The flag replaces the member list.
        if config.forces_new_cluster() {
            return;
        }
        let advertised = &config.advertise.peer_url;
        let members = directory.members(directory.last.index);
        if members.len() == 1 {
            // A member that has never had a peer rejects requests while its configuration lists peers.
            if directory.removed(directory.last.index).is_empty()
                && let Some(url) = config.cluster.join_peers.iter().find(|url| *url != advertised)
            {
                self.problems.push(format!(
                    "--initial-cluster lists {url}, but the cluster has only this member, so metcd would reject requests: list only \
                     this member"
                ));
            }
            return;
        }
        let id = directory.member_id;
        // etcd also sends over the connections that this member opens, so it works with a wrong URL. A proxy or another name is no fault.
        if let Some(registered) = recovery::other_registered_url(config, directory)
            && !accepts_connections(&registered)
        {
            self.problems.push(format!(
                "member {id:x} advertises {advertised}, but is registered with {registered}, which accepts no connection: run `etcdctl \
                 member update {id:x} --peer-urls=URL`, or correct --initial-advertise-peer-urls"
            ));
        }
    }

    fn estimate(&mut self, &Survey { versions, bytes, .. }: &Survey, data_dir: &Path, config: Option<&Config>) {
        let stored = bytes + VERSION_BYTES * versions;
        self.facts.push(("data", format!("{versions} versions of keys, {}", size(stored))));
        let limit = config.map_or(0, |config| config.limits.max_store_bytes);
        if limit > 0 && stored >= limit {
            self.warnings.push(format!(
                "the data fills the quota of {}, so metcd would reject puts: compact the history, or raise --quota-backend-bytes",
                size(limit)
            ));
        }
        let is_in_memory = config.is_none_or(|config| config.store.backend == StoreBackend::Memory);
        // The first snapshot, the temporary files of the import or the next snapshot, and a store on disk.
        let needed = stored * if is_in_memory { 2 } else { 3 };
        match disk::space(data_dir) {
            Ok(space) => {
                let needed = needed + space.min_free(config.and_then(|config| config.limits.min_free_disk));
                let text = format!("about {} in addition to the files of etcd, {} free", size(needed), size(space.free));
                if space.free < needed {
                    self.problems
                        .push(format!("{} needs {text}: provide more disk space", data_dir.display()));
                }
                self.facts.push(("disk", text));
            }
            Err(error) => self
                .problems
                .push(format!("cannot find the free space of {}: {error}", data_dir.display())),
        }
        if is_in_memory {
            self.facts.push((
                "memory",
                format!("plan {}, because all data is in memory", size(2 * stored + FIXED_MEMORY)),
            ));
        }
        let seconds = FIXED_SECONDS + stored / BYTES_PER_SECOND + versions / VERSIONS_PER_SECOND;
        self.facts
            .push(("pause", format!("about {seconds} s after all members have started")));
    }
}

fn accepts_connections(url: &str) -> bool {
    let addresses = url::Url::parse(url).ok().and_then(|url| url.socket_addrs(|| None).ok());
    addresses
        .iter()
        .flatten()
        .any(|address| TcpStream::connect_timeout(address, CONNECT_TIMEOUT).is_ok())
}
