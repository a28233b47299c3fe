//! `import --from-etcd`: copies an etcd that is in use, and follows its changes until its clients have moved.
//!
//! ```text
//! source (gRPC) → mirror (pages and changes) → target (transactions)
//!               ↘ leases (concurrent renewal)  ↗
//! ```

mod jump;
mod kine;
mod leases;
mod mirror;
mod report;
mod source;
mod target;
mod verify;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::pin::{Pin, pin};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use metcd_client::member_url::{MemberUrl, without_password};
use metcd_client::{Range, Trust, etcd_spelled_out};
use metcd_server::api::etcd::client::Trouble;
use metcd_setup::config::expand_home;
use metcd_setup::tls::private_key;
use serde_json::json;
use tokio::time::sleep;

use self::jump::Jump;
use self::leases::Fault;
use self::mirror::{Mirror, Scope, Surplus};
use self::report::Report;
use self::source::{Login, Source, Span};
use self::target::Target;
use self::verify::{verify, verify_after};
use crate::cli::CliError;
use crate::cli::admin::password;
use crate::cli::changes::undo::{self, Deadline};
use crate::cli::client::Session;
use crate::cli::client::args::{bytes, file_or_variable};
use crate::cli::io::output::warn;
use crate::cli::io::process::{interrupted, unless_interrupted};

/// The source counts as idle if its revision is unchanged for this time.
const QUIET: Duration = Duration::from_secs(1);
/// Number of idle checks. The leases of stopped clients may still be expiring.
const QUIET_TRIES: u32 = 5;
/// Maximum outage of the source during the final synchronization.
const LAST_TIMEOUT: Duration = Duration::from_secs(10);

/// Help heading of these flags.
const HEADING: &str = "With --from-etcd";

/// Options of `--from-etcd`.
#[derive(Debug, Args)]
pub(super) struct LiveArgs {
    /// Copy keys and leases from a running etcd or kine, then follow its changes until Ctrl-C. Takes comma-separated client URLs.
    #[arg(long, value_name = "URL", conflicts_with_all = ["file", "format", "encoding", "delimiter", "header_line"])]
    pub(super) from_etcd: Option<String>,
    /// Import only keys with this prefix. The formats env and properties put it before each name instead.
    #[arg(long, value_name = "PREFIX")]
    pub(super) prefix: Option<OsString>,
    /// Exit after the initial copy.
    #[arg(long, help_heading = HEADING)]
    once: bool,
    /// Delete keys in metcd that do not exist in etcd.
    #[arg(long, requires = "from_etcd", help_heading = HEADING)]
    delete: bool,
    /// Keep keys in metcd that do not exist in etcd. Without this flag or --delete, such keys fail the import.
    #[arg(long, requires = "from_etcd", conflicts_with = "delete", help_heading = HEADING)]
    keep: bool,
    /// User name for etcd. Prompts for the password [env: ETCDCTL_USER, ETCDCTL_PASSWORD].
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    etcd_user: Option<String>,
    /// CA certificate for verifying etcd [env: ETCDCTL_CACERT].
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    etcd_cacert: Option<PathBuf>,
    /// Client certificate for etcd [env: ETCDCTL_CERT].
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    etcd_cert: Option<PathBuf>,
    /// Private key of the client certificate [env: ETCDCTL_KEY].
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    etcd_key: Option<PathBuf>,
}

pub(super) async fn run(session: &Session, args: &LiveArgs, urls: &str, has_yes: bool) -> Result<(), CliError> {
    let report = Report::new();
    let source = args.source(urls, &report)?;
    let target = Target::new(session.client.clone(), report.clone());
    let mut stop = pin!(interrupted());
    // Install the signal handlers before the work starts.
    let begun = tokio::select! {
        biased;
        number = &mut stop => return Err(CliError::Interrupted(number)),
        begun = begin(session, args, has_yes, source, target, &report) => begun,
    };
    let (mut mirror, start_revision, jump) = begun?;
    let deadline = Deadline::read(session, std::time::Instant::now()).await;
    let renewals = mirror.leases.clone().keep(mirror.source.clone(), mirror.target.clone());
    let caught_up = tokio::select! {
        never = renewals => match never {},
        caught_up = catch_up(&mut mirror, &report, args.once, stop) => caught_up,
    };
    let result = match caught_up {
        Ok(last) => unless_interrupted(complete(&mut mirror, last, jump, has_yes)).await,
        Err(error) => Err(error),
    };
    report.end();
    if result.is_err() && mirror.target.has_written() {
        let prefix = args.prefix.as_ref().map(bytes).unwrap_or_default();
        warn("note: the undo covers only this run of the import");
        super::undo::print_commands(&undo::flags(session), &deadline, start_revision, &[prefix], true);
    }
    match result {
        Ok(end) => end.tell(session, &mirror),
        Err(error @ (CliError::Failed(_) | CliError::Advised(_) | CliError::Unauthenticated(_))) => {
            Err(error.between("", &format!("; {}", so_far(&mirror))))
        }
        Err(other) => {
            report.say(&so_far(&mirror));
            Err(other)
        }
    }
}

fn so_far(mirror: &Mirror) -> String {
    let position = mirror.position;
    format!("the copy is not complete (at revision {position} of etcd), and a repeated import continues it")
}

/// Validates source and target before the first change, and performs the revision jump. Also returns the revision of the target after it.
async fn begin(
    session: &Session,
    args: &LiveArgs,
    has_yes: bool,
    mut source: Source,
    target: Target,
    report: &Report,
) -> Result<(Mirror, u64, Jump), CliError> {
    let prefix = args.prefix.as_ref().map(bytes).unwrap_or_default();
    source.detect_kine().await.map_err(Fault::Source)?;
    let wanted = Span::prefix(prefix);
    let read = if source.is_kine() {
        kine::folder_of(prefix)?
    } else {
        wanted.clone()
    };
    let scope = Scope { wanted, read };
    let (keys, _) = source.count(&scope.read).await.map_err(Fault::Source)?;
    // No retries here, so that a wrong endpoint fails immediately.
    let cluster = session.client.membership().await?.cluster_id;
    if u64::from_str_radix(&cluster, 16) == Ok(source.cluster()) {
        return Err(CliError::usage(
            "--from-etcd and --endpoints refer to the same cluster: set --endpoints to the target cluster",
        ));
    }
    // A wrong URL or prefix, and a source that misreads the range, all look like an empty source. `--delete` would then delete everything.
    if !has_wanted_keys(&mut source, &scope, keys).await.map_err(Fault::Source)? {
        return Err(CliError::failed(
            "etcd has no matching keys, so nothing was copied or deleted: check --from-etcd and --prefix",
        ));
    }
    check_scope(&mut source, &scope).await?;
    let range = Range::Prefix(prefix.to_vec());
    let revision = source.revision(&scope.read).await.map_err(Fault::Source)?;
    let (_, own_revision) = target.count(&range).await?;
    let jump = Jump::begin(session, &target, revision.cast_unsigned(), own_revision, has_yes).await?;
    let there = target.count(&range).await?;
    let surplus = match (args.delete, args.keep) {
        (true, _) => Surplus::Delete,
        (false, true) => Surplus::Keep,
        (false, false) => Surplus::Reject,
    };
    report.begin(keys.cast_unsigned());
    Ok((Mirror::new(source, target, report.clone(), scope, surplus, there), there.1, jump))
}

/// `counted` is the number of keys in the range that is read.
async fn has_wanted_keys(source: &mut Source, scope: &Scope, counted: i64) -> Result<bool, Trouble> {
    if counted == 0 || !source.is_kine() {
        return Ok(counted > 0);
    }
    let first = Bytes::max(scope.wanted.start.clone(), scope.read.start.clone());
    let page = source.page(&scope.read.from(first)).await?;
    Ok(page
        .kvs
        .iter()
        .any(|kv| scope.wanted.contains(&kv.key) && kv.key != kine::HEALTH_KEY))
}

/// Fails if the source has wanted keys that are not read.
async fn check_scope(source: &mut Source, scope: &Scope) -> Result<(), CliError> {
    match scope.read.contains(&scope.wanted.start) {
        true => Ok(()),
        false => kine::reject_keys_outside_root(source).await,
    }
}

/// Copies all keys. Unless `once` is set, follows changes until `stop` resolves.
async fn catch_up(
    mirror: &mut Mirror,
    report: &Report,
    once: bool,
    mut stop: Pin<&mut impl Future<Output = u8>>,
) -> Result<Last, CliError> {
    tokio::select! {
        biased;
        number = &mut stop => return Err(CliError::Interrupted(number)),
        copied = first_copy(mirror) => copied?,
    }
    if !once {
        report.say(
            "all keys are copied, following changes. Stop all writes to etcd, then press Ctrl-C (or send SIGTERM) to copy the \
             last changes and exit",
        );
        report.follow();
        tokio::select! {
            biased;
            _ = stop => {}
            failed = mirror.follow() => failed?,
        }
    }
    unless_interrupted(last_changes(mirror, !once)).await
}

/// Completes and checks the first pass, so that a wrong copy fails before the outage of the cutover.
async fn first_copy(mirror: &mut Mirror) -> Result<(), CliError> {
    mirror.reach(0).await?;
    verify(mirror).await?;
    mirror.settle_surplus()
}

/// The last copied state of the source, which is verified.
struct Last {
    keys: i64,
    revision: i64,
    /// The source never became idle.
    is_written: bool,
}

async fn last_changes(mirror: &mut Mirror, is_switch: bool) -> Result<Last, CliError> {
    mirror.source.timeout = Some(LAST_TIMEOUT);
    let latest = reach_latest(mirror).await?;
    let mut is_written = is_switch && !becomes_idle(mirror, latest).await?;
    let (mut keys, mut revision) = verify(mirror).await?;
    if is_switch && !is_written {
        let latest = reach_latest(mirror).await?;
        // Leases can expire during the verification. The source then gets a further chance to become idle.
        if latest > revision {
            is_written = !becomes_idle(mirror, latest).await?;
            (keys, revision) = verify_after(mirror, revision).await?;
        }
    }
    check_scope(&mut mirror.source, &mirror.scope).await?;
    Ok(Last {
        keys,
        revision,
        is_written,
    })
}

/// Copies the changes up to the current revision of the source, and returns that revision.
async fn reach_latest(mirror: &mut Mirror) -> Result<i64, CliError> {
    let revision = mirror.source.revision(&mirror.scope.read).await.map_err(|trouble| {
        CliError::Failed(format!(
            "cannot read the final revision of etcd ({trouble}): keep etcd running until the import exits"
        ))
    })?;
    mirror.reach(revision).await?;
    Ok(revision)
}

/// Copies the changes after `revision` until the source is idle. Returns false if the changes continue.
async fn becomes_idle(mirror: &mut Mirror, mut revision: i64) -> Result<bool, CliError> {
    for _ in 0..QUIET_TRIES {
        sleep(QUIET).await;
        let earlier = std::mem::replace(&mut revision, reach_latest(mirror).await?);
        if revision <= earlier {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The result of the import.
struct End {
    last: Last,
    /// Number of keys in the target.
    here: u64,
    /// The reason why the target has not compacted the revisions of the source.
    jump_problem: Option<CliError>,
}

/// Copies the remaining TTLs and completes the revision jump.
async fn complete(mirror: &mut Mirror, mut last: Last, jump: Jump, has_yes: bool) -> Result<End, CliError> {
    loop {
        mirror.leases.clone().copy_remaining_ttls(&mut mirror.source, &mirror.target).await;
        if !mirror.look_for_lost_keys() {
            break;
        }
        (last.keys, last.revision) = verify(mirror).await?;
    }
    let range = Range::Between {
        start: Some(mirror.scope.wanted.start.to_vec()),
        end: mirror.scope.wanted.bound().map(|end| end.to_vec()),
    };
    let (here, revision) = mirror.target.count(&range).await?;
    let jump_problem = jump
        .finish(&mirror.target, last.revision.cast_unsigned(), revision, has_yes)
        .await?;
    Ok(End { last, here, jump_problem })
}

impl End {
    fn tell(&self, session: &Session, mirror: &Mirror) -> Result<(), CliError> {
        let Last {
            keys,
            revision,
            is_written,
        } = self.last;
        let (leases, here) = (mirror.leases.count(), self.here);
        let missing = mirror.refused.len();
        let json = json!({
            "keys": keys,
            "leases": leases,
            "revision": revision,
            "keys_here": here,
            "not_copied": missing,
            "was_written": is_written,
        });
        let urls = session.client.endpoints().collect::<Vec<_>>().join(",");
        let mut text = format!("copied {keys} keys and {leases} leases, up to revision {revision} of etcd");
        if keys > 0 && missing == 0 && !is_written {
            text += &format!("\nnext: switch the clients to metcd ({urls}). etcd is unchanged and can be stopped afterwards");
        }
        session.show(
            &json,
            &text,
            [
                ("KEYS", &keys),
                ("LEASES", &leases),
                ("REVISION", &revision),
                ("KEYS IN METCD", &here),
            ],
        )?;
        let extra = here.saturating_sub(keys.cast_unsigned());
        if extra > 0 && missing == 0 {
            warn(&format!(
                "{extra} keys exist only in metcd. They were kept by --keep, or are from clients of metcd. If no client has written to \
                 metcd and none of these keys is needed, run the import again with --delete"
            ));
        }
        let copied = keys.cast_unsigned().saturating_sub((missing + mirror.expired.len()) as u64);
        if here < copied {
            warn(&format!(
                "warning: metcd has only {here} of the {copied} copied keys. Leases can have expired, or its clients can have deleted keys. \
                 If no client has written to metcd, run the import again"
            ));
        }
        if let Some(error) = &self.jump_problem {
            warn(&format!(
                "the revision jump failed, so clients that store a revision (including all Kubernetes components) must be \
                 restarted: {error}"
            ));
        }
        if missing > 0 {
            let remedy = match mirror.refused.values().any(|can_fit| *can_fit) {
                true => "raise limits.max_value_bytes on all its members",
                false => "shorten them in etcd",
            };
            return Err(CliError::Failed(format!(
                "{missing} keys are too large for this cluster and were not copied: {remedy} and run the import again"
            )));
        }
        if is_written {
            return Err(CliError::Failed(format!(
                "etcd was still receiving writes, and changes after revision {revision} were not copied. Stop its clients and run \
                 the import again"
            )));
        }
        Ok(())
    }
}

impl LiveArgs {
    fn source(&self, urls: &str, report: &Report) -> Result<Source, CliError> {
        let cacert = file(self.etcd_cacert.as_ref(), "ETCDCTL_CACERT")?;
        let certificate = file(self.etcd_cert.as_ref(), "ETCDCTL_CERT")?;
        let key = file(self.etcd_key.as_ref(), "ETCDCTL_KEY")?;
        let wrong = |file: &Path, why: &dyn std::fmt::Display| CliError::Usage(format!("{}: {why}", file.display()));
        let trust = match &cacert {
            Some((file, pem)) => Trust::only(pem).map_err(|error| wrong(file, &error))?,
            None => Trust::system(),
        };
        let login = self.login()?;
        let read = |url: String| {
            MemberUrl::parse(&url).map_err(|flaw| {
                let shown = without_password(&url);
                CliError::Usage(format!("--from-etcd {shown:?} {flaw}: expected http://host:2379"))
            })
        };
        let read_as = |scheme| {
            etcd_spelled_out(scheme, urls)
                .into_iter()
                .map(read)
                .collect::<Result<Vec<MemberUrl>, _>>()
        };
        let has_certificates = cacert.is_some() || certificate.is_some();
        // A password is sent to another machine in plaintext only if the URL starts with `http://`.
        let is_plain = |url: &MemberUrl| !has_certificates && (login.is_none() || url.is_loopback());
        let pairs = read_as("http")?.into_iter().zip(read_as("https")?);
        let urls: Vec<MemberUrl> = pairs.map(|(plain, secure)| if is_plain(&plain) { plain } else { secure }).collect();
        if urls.is_empty() {
            return Err(CliError::usage("--from-etcd is empty: expected http://host:2379"));
        }
        // Plaintext connections must work on systems without CA certificates.
        let is_secure = urls.iter().any(|url| url.to_string().starts_with("https:"));
        if !is_secure && (self.etcd_cacert.is_some() || self.etcd_cert.is_some() || self.etcd_key.is_some()) {
            return Err(CliError::usage(
                "--etcd-cacert, --etcd-cert and --etcd-key require an https:// URL in --from-etcd",
            ));
        }
        let trust = match (&certificate, &key) {
            _ if !is_secure => trust,
            (None, None) => trust.for_http2(None).map_err(CliError::failed)?,
            (Some((file, certificate)), Some((key_file, key))) => {
                private_key(key).map_err(|error| CliError::Usage(format!("{} {error}", key_file.display())))?;
                trust.for_http2(Some((certificate, key))).map_err(|error| wrong(file, &error))?
            }
            _ => return Err(CliError::usage("--etcd-cert and --etcd-key must be used together")),
        };
        Ok(Source::new(urls, trust, login, report.clone()))
    }

    /// Returns the etcd credentials. Accepts `name:password`, like etcdctl.
    fn login(&self) -> Result<Option<Login>, CliError> {
        let variable = |name: &str| std::env::var(name).ok().filter(|text| !text.is_empty());
        let Some(user) = self.etcd_user.clone().or_else(|| variable("ETCDCTL_USER")) else {
            return Ok(None);
        };
        let (name, password) = match user.split_once(':') {
            Some((name, password)) => (name.to_owned(), Some(password.to_owned())),
            None => (user, variable("ETCDCTL_PASSWORD")),
        };
        let password = match password {
            Some(password) => password,
            None => password::read(&format!("Password of {name} in etcd: "))?,
        };
        Ok(Some(Login { name, password }))
    }
}

/// Returns the path and content of the file that a flag or an environment variable specifies.
fn file(flag: Option<&PathBuf>, variable: &str) -> Result<Option<(PathBuf, Vec<u8>)>, CliError> {
    let Some(file) = file_or_variable(flag, variable) else {
        return Ok(None);
    };
    // Shells do not expand `~` after `--etcd-cert=`.
    let file = expand_home(&file).map_err(CliError::Usage)?;
    let content = std::fs::read(&file).map_err(|error| CliError::Usage(format!("{}: {error}", file.display())))?;
    Ok(Some((file, content)))
}
