//! `status`, `health`, `compact`, `hash`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Args;
use futures_util::future::join_all;
use metcd_client::v1::usage::Usage;
use metcd_client::{Client, ClientError, Compacted, Health, Impairment, MemberDetail, Shortage, Status, StoreHash};
use metcd_core::resources::StoreWarning;
use serde_json::{Value, json};

use super::quorum::{self, Observed, Verdict};
use crate::cli::CliError;
use crate::cli::client::{Session, advice};
use crate::cli::error::Message;
use crate::cli::io::output::{self, Format, Table, age, size};
use crate::cli::io::verbatim::Verbatim;

/// Default time after which a member is shown as unreachable.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Minimum timeout for members that are discovered shortly before the deadline.
const LEAST_TIMEOUT: Duration = Duration::from_millis(200);

/// The reason why `--local` has no status of a peer with its own certificate.
const PINNED: &str = "--local reads only the local member: use --endpoints for details";

/// `metcd health`
#[derive(Debug, Default, Args)]
#[command(after_help = "\
Examples:
  metcd health --timeout 2s && echo fine
  metcd health --live --local               # liveness check in a container")]
pub(crate) struct HealthArgs {
    /// Liveness check: the process responds.
    #[arg(long, conflicts_with = "ready")]
    live: bool,
    /// Readiness check that does not wait for a leader.
    #[arg(long)]
    ready: bool,
}

/// `metcd compact`
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  metcd compact 12000\n  metcd compact --all\n\nThe command `log --prefix ''` lists the revisions with their times. A \
                  compaction keeps the current values. A restore from the history cannot undo earlier changes afterwards.",
    group(clap::ArgGroup::new("extent").args(["revision", "all"]).required(true))
)]
pub(crate) struct CompactArgs {
    /// Oldest revision to keep.
    revision: Option<u64>,
    /// Delete the history up to the current revision.
    #[arg(long)]
    all: bool,
}

/// `metcd hash`
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  for n in 3379 4379 5379; do metcd hash --revision 12000 --endpoints http://127.0.0.1:$n; done")]
pub(crate) struct HashArgs {
    /// Revision to hash [default: the current revision].
    #[arg(long, value_name = "N")]
    revision: Option<u64>,
}

/// One member's row.
struct MemberRow {
    url: String,
    status: Result<Status, ClientError>,
    /// The unchanged response, so that the JSON output has exactly the fields of the member's release.
    json: Value,
    /// The entry in the member list, if the status request failed.
    known: Option<MemberDetail>,
    is_witness: bool,
    /// The member responds, but with another certificate than the one that `--local` accepts.
    is_unverified: bool,
}

impl MemberRow {
    fn reported_id(&self) -> Option<u64> {
        Some(self.status.as_ref().ok()?.id)
    }

    /// Returns the ID if the member runs, even if it denies its status to this command.
    fn responding_id(&self) -> Option<u64> {
        let Err(error) = &self.status else { return self.reported_id() };
        let is_denied = error.problem().is_some_and(|problem| matches!(problem.status, 401 | 403));
        if !is_denied && !self.is_unverified {
            return None;
        }
        Some(self.known.as_ref()?.id)
    }

    /// Returns whether the leader reaches an unverified member, if that is known.
    fn reported_health(&self) -> Option<bool> {
        if !self.is_unverified {
            return None;
        }
        self.known.as_ref()?.healthy
    }

    /// Marks the note of a witness.
    fn with_role(&self, note: String) -> String {
        match (self.is_witness, note.is_empty()) {
            (false, _) => note,
            (true, true) => "witness".to_owned(),
            (true, false) => format!("witness, {note}"),
        }
    }
}

pub(crate) async fn status(session: &Session) -> Result<(), CliError> {
    let seen = query_all_members(session).await?;
    if seen.iter().all(|seen| seen.status.is_err()) {
        if let Some(error) = seen
            .iter()
            .filter_map(|seen| seen.status.as_ref().err())
            .find(|error| error.problem().is_some())
        {
            return Err(error.clone().into());
        }
        let reasons: Vec<String> = seen.iter().map(|seen| reason(&seen.status)).collect();
        if reasons.iter().any(|reason| reason.contains(metcd_setup::tls::TLS_FAILED)) {
            return Err(ClientError::Unreachable(reasons.join("; ")).into());
        }
        return Err(CliError::Failed(format!(
            "no member responds ({}): check that the server is running, or set --endpoints",
            reasons.join("; ")
        )));
    }
    warn_of_conflicts(&seen);
    warn_of_witness_outage(&seen);
    for impairment in impairments(&seen).values() {
        output::warn(&format!("warning: {}", impairment.detail));
    }
    let reports = seen.iter().filter_map(|seen| Some((&seen.url, seen.status.as_ref().ok()?)));
    for (url, status) in reports.clone() {
        for limit in &status.exhausted_limits {
            output::warn(&format!("warning: {url}: {}", limit.detail));
        }
    }
    let mut fullest = reports.filter_map(|(url, status)| {
        let full = full_store(status.writes_refused.as_deref(), status.shortage.as_ref());
        let problem = full.or_else(|| store_warning(status.store_warning.as_deref(), status.store_warning_details.as_ref()))?;
        Some((url, problem, status.writes_refused.is_some()))
    });
    if let Some((url, problem, _)) = fullest.clone().find(|(_, _, is_full)| *is_full).or_else(|| fullest.next()) {
        problem.warn(session, &format!("{url}: ")).await;
    }
    if session.format != Format::Json {
        table(&seen)?;
        // Scripts read each line of stdout as a member.
        match verdict(session, &seen).await {
            // Under cron, each line of stderr is a mail.
            Some(verdict) if verdict.is_healthy() => output::hint(&verdict.text()),
            Some(verdict) => output::warn(&verdict.text()),
            None => {}
        }
        note_releases(&seen);
        return Ok(());
    }
    let members: Vec<Value> = seen
        .iter()
        .map(|seen| match &seen.status {
            Ok(_) => json!({"endpoint": seen.url, "status": seen.json}),
            Err(error) => match &seen.known {
                Some(member) if seen.is_unverified => {
                    json!({"endpoint": seen.url, "id": member.id, "name": member.name, "healthy": seen.reported_health()})
                }
                Some(member) => json!({"endpoint": seen.url, "id": member.id, "name": member.name, "error": error.to_string()}),
                None => json!({"endpoint": seen.url, "error": error.to_string()}),
            },
        })
        .collect();
    output::json(&json!({"members": members, "quorum": verdict(session, &seen).await}))
}

/// Returns `None` if the endpoints belong to several clusters, or to none.
async fn verdict(session: &Session, seen: &[MemberRow]) -> Option<Verdict> {
    let reports = seen.iter().filter_map(|seen| Some((&seen.url, seen.status.as_ref().ok()?)));
    let reports = Vec::from_iter(reports.filter(|(_, status)| has_cluster(status)));
    // A member that is cut off has no leader, or the leader of an older term.
    let rank = |status: &Status| {
        (
            status.leader.is_some(),
            status.term,
            status.leader == Some(status.id),
            status.applied_index,
        )
    };
    let (url, best) = reports.iter().max_by_key(|(_, status)| rank(status))?;
    if reports.iter().any(|(_, status)| status.cluster_id != best.cluster_id) {
        return None;
    }
    let observed = Observed {
        responding: seen.iter().filter_map(MemberRow::responding_id).collect(),
        has_leader: best.leader.is_some(),
        has_silent_member: seen.iter().any(|seen| seen.responding_id().is_none()),
    };
    let timeout = session.timeout.unwrap_or(STATUS_TIMEOUT).min(STATUS_TIMEOUT);
    Verdict::ask(session.client.with_discovered_endpoint(url).ok()?, &observed, timeout).await
}

/// A joining member reports the cluster ID 0 until it has received a snapshot.
fn has_cluster(status: &Status) -> bool {
    status.cluster_id.bytes().any(|digit| digit != b'0')
}

/// Shows an unfinished upgrade.
fn note_releases(seen: &[MemberRow]) {
    let mut releases = BTreeMap::<&str, Vec<u64>>::new();
    for status in seen.iter().filter_map(|seen| seen.status.as_ref().ok()) {
        let ids = releases.entry(&status.version).or_default();
        // Two endpoints can lead to one member.
        if !ids.contains(&status.id) {
            ids.push(status.id);
        }
    }
    if releases.len() > 1 {
        let releases = Vec::from_iter(
            releases
                .iter()
                .map(|(release, ids)| format!("{release} on {}", quorum::members(ids))),
        );
        output::warn(&format!("note: the releases differ: {}", releases.join("; ")));
    }
}

/// A warning about the store, from `/status` or `/health`.
struct StoreProblem {
    message: Message,
    is_failed_read: bool,
}

fn full_store(text: Option<&str>, shortage: Option<&Shortage>) -> Option<StoreProblem> {
    let text = text?;
    let reason = advice::with_commands(|commands| advice::of_shortage(text, shortage, commands));
    Some(StoreProblem {
        message: Message::from("writes fail, ") + reason,
        is_failed_read: false,
    })
}

fn store_warning(text: Option<&str>, details: Option<&Value>) -> Option<StoreProblem> {
    let (text, warning) = (text?, advice::details::<StoreWarning>(details));
    Some(StoreProblem {
        is_failed_read: matches!(warning, Some(StoreWarning::FailedRead { .. })),
        message: match warning {
            Some(warning) => advice::with_commands(|commands| Message::of_commands(warning.message(commands))),
            None => advice::of_server(text).into(),
        },
    })
}

impl StoreProblem {
    /// Prints the warning, and the largest prefixes if the user can read all keys and the scan is fast.
    async fn warn(&self, session: &Session, place: &str) {
        output::warn_in_steps(&(Message::from(format!("warning: {place}")) + self.message.clone()));
        if self.is_failed_read {
            return;
        }
        let client = session.client.clone().with_serializable_reads(true);
        if let Ok(usage) = client.usage(&Usage::overview()).await
            && !usage.entries.is_empty()
        {
            output::warn(&format!("largest: {}", usage.largest()));
        }
    }
}

/// Returns the URL of each member that stores keys, with the error if it does not respond.
pub(crate) async fn data_members(session: &Session) -> Result<Vec<(String, Result<(), ClientError>)>, CliError> {
    let mut seen = query_all_members(session).await?;
    // Two endpoints can lead to one member.
    seen.dedup_by(|later, earlier| later.reported_id().is_some() && later.reported_id() == earlier.reported_id());
    let with_data = seen.into_iter().filter(|seen| !seen.is_witness);
    Ok(with_data.map(|seen| (seen.url, seen.status.map(drop))).collect())
}

/// Prints the cluster conflicts that members report, and compares the cluster IDs of all endpoints.
fn warn_of_conflicts(seen: &[MemberRow]) {
    let mut processes = BTreeMap::new();
    let mut clusters = BTreeMap::<&str, Vec<&str>>::new();
    for seen in seen {
        let Ok(status) = &seen.status else { continue };
        if let Some(conflict) = &status.cluster_conflict {
            output::warn(&format!("warning: {}: {conflict}", seen.url));
        }
        let id = status.cluster_id.as_str();
        if has_cluster(status) {
            clusters.entry(id).or_default().push(&seen.url);
            // Single members with the default peer URL have the same cluster ID on every host.
            if let Some((url, other_boot)) = processes.insert((id, status.id), (&seen.url, status.boot_id))
                && other_boot != status.boot_id
            {
                output::warn(&format!(
                    "warning: {url} and {} are separate servers with the same member ID and belong to different clusters: restart one of them with an empty data directory and --join",
                    seen.url
                ));
            }
        }
    }
    if clusters.len() > 1 {
        let clusters: Vec<String> = clusters.iter().map(|(id, urls)| format!("{id} at {}", urls.join(", "))).collect();
        output::warn(&format!(
            "warning: the endpoints belong to {} different clusters ({}): correct --endpoints, or restart the wrong members with an empty data directory and --join",
            clusters.len(),
            clusters.join("; ")
        ));
    }
}

/// Returns the impairment of each member. Its own report is newer than that of the leader.
fn impairments(seen: &[MemberRow]) -> BTreeMap<u64, &Impairment> {
    let mut found = BTreeMap::new();
    for status in seen.iter().filter_map(|seen| seen.status.as_ref().ok()) {
        for impairment in &status.impairments {
            if status.id == impairment.member || !found.contains_key(&impairment.member) {
                found.insert(impairment.member, impairment);
            }
        }
    }
    found
}

/// Explains an outage in which a data member and a witness respond. They look like a quorum, but the witness can lack the missing writes.
fn warn_of_witness_outage(seen: &[MemberRow]) {
    let (witnesses, data): (Vec<&MemberRow>, Vec<&MemberRow>) = seen.iter().partition(|seen| seen.is_witness);
    let is_witness = |id: u64| witnesses.iter().any(|witness| witness.reported_id() == Some(id));
    let statuses: Vec<&Status> = data.iter().filter_map(|seen| seen.status.as_ref().ok()).collect();
    let is_led = statuses.iter().any(|status| status.leader.is_some_and(|id| !is_witness(id)));
    if !is_led && !statuses.is_empty() && witnesses.iter().any(|witness| witness.status.is_ok()) {
        output::warn(
            "warning: no data member is the leader, so writes fail. If this persists, start the data member that was running last",
        );
    }
}

fn reason(status: &Result<Status, ClientError>) -> String {
    match status {
        Err(ClientError::Unreachable(reason)) => reason.clone(),
        Err(error) => error.to_string(),
        Ok(_) => String::new(),
    }
}

/// Queries the endpoints and the other members in their member list.
async fn query_all_members(session: &Session) -> Result<Vec<MemberRow>, CliError> {
    let timeout = session.timeout.unwrap_or(STATUS_TIMEOUT);
    let deadline = Instant::now() + timeout;
    let given: Vec<String> = session.client.endpoints().map(str::to_owned).collect();
    // Query concurrently, so that an unresponsive member does not delay other requests.
    let (seen, rest) = tokio::join!(query_status(&session.client, given.clone(), timeout), async {
        let client = session.client.clone().with_serializable_reads(true).with_timeout(timeout);
        let members = client.membership().await.map(|known| known.members).unwrap_or_default();
        let others: Vec<&MemberDetail> = members.iter().filter(|member| is_elsewhere(member, &given)).collect();
        let urls = others.iter().map(|member| member.client_url.clone()).collect();
        let left = deadline.saturating_duration_since(Instant::now()).max(LEAST_TIMEOUT);
        let looks = query_status(&session.client, urls, left).await?;
        let ids: Vec<u64> = others.iter().map(|member| member.id).collect();
        Ok::<_, CliError>((members, ids.into_iter().zip(looks)))
    });
    let mut seen = seen?;
    let (members, others) = rest?;
    let responded: Vec<u64> = seen.iter().filter_map(MemberRow::reported_id).collect();
    // Skip members that already responded at another URL.
    seen.extend(others.filter(|(id, _)| !responded.contains(id)).map(|(_, seen)| seen));
    for seen in seen.iter_mut().filter(|seen| seen.status.is_err()) {
        seen.known = members.iter().find(|member| is_at(member, &seen.url)).cloned();
    }
    if session.is_pinned {
        ask_about_unverified(&session.client, &mut seen, timeout).await;
    }
    let silent = members
        .into_iter()
        .filter(|member| member.client_url.is_empty() && !responded.contains(&member.id));
    seen.extend(silent.map(|member| MemberRow {
        url: format!("member {}", member.id),
        status: Err(ClientError::Unreachable("no client URL is registered yet".to_owned())),
        json: Value::Null,
        known: Some(member),
        is_witness: false,
        is_unverified: false,
    }));
    for seen in &mut seen {
        seen.is_witness |= seen.known.as_ref().is_some_and(|member| member.witness);
    }
    seen.sort_by_key(|seen| {
        seen.reported_id()
            .or(seen.known.as_ref().map(|member| member.id))
            .unwrap_or(u64::MAX)
    });
    Ok(seen)
}

/// Takes the health of peers from the local member, because the pinned certificate cannot verify them.
async fn ask_about_unverified(client: &Client, seen: &mut [MemberRow], timeout: Duration) {
    let is_unverified = |seen: &&mut MemberRow| seen.known.is_some() && reason(&seen.status).contains(metcd_setup::tls::TLS_FAILED);
    let unverified: Vec<&mut MemberRow> = seen.iter_mut().filter(is_unverified).collect();
    if unverified.is_empty() {
        return;
    }
    // Only the leader knows the health. Without a leader, it stays unknown.
    let client = client.clone().with_serializable_reads(false).with_timeout(timeout);
    let members = client.membership().await.map(|list| list.members).unwrap_or_default();
    for seen in unverified {
        seen.is_unverified = true;
        seen.status = Err(ClientError::Invalid(PINNED.to_owned()));
        if let Some(known) = &mut seen.known {
            known.healthy = members
                .iter()
                .find(|member| member.id == known.id)
                .and_then(|member| member.healthy);
        }
    }
}

fn is_at(member: &MemberDetail, url: &str) -> bool {
    member.client_url.trim_end_matches('/') == url.trim_end_matches('/')
}

/// Returns whether the member has a client URL that is not in `urls`.
fn is_elsewhere(member: &MemberDetail, urls: &[String]) -> bool {
    !member.client_url.is_empty() && !urls.iter().any(|url| is_at(member, url))
}

async fn query_status(client: &Client, urls: Vec<String>, timeout: Duration) -> Result<Vec<MemberRow>, CliError> {
    let looks = urls.into_iter().map(|url| async move {
        let client = client.with_discovered_endpoint(&url)?.with_timeout(timeout);
        let (status, json) = match client.member_status_as::<Verbatim<Status>>().await {
            Ok(Verbatim { typed, json }) => (Ok(typed), json),
            Err(error) => (Err(error), Value::Null),
        };
        let is_witness = status.as_ref().is_ok_and(|status| status.witness);
        Ok(MemberRow {
            url,
            status,
            json,
            known: None,
            is_witness,
            is_unverified: false,
        })
    });
    join_all(looks).await.into_iter().collect()
}

fn table(seen: &[MemberRow]) -> Result<(), CliError> {
    let mut table = Table::new(&[
        "ENDPOINT",
        "ID",
        "NAME",
        "ROLE",
        "TERM",
        "REVISION",
        "COMMITTED",
        "APPLIED",
        "STORE",
        "WAL",
        "UPTIME",
        "NOTE",
    ]);
    for seen in seen {
        let Ok(status) = &seen.status else {
            let note = match seen.status.as_ref().err().and_then(ClientError::problem) {
                Some(problem) if matches!(problem.status, 401 | 403) => {
                    format!("responds, no details ({}): the token is sent only to --endpoints", problem.code)
                }
                None if seen.is_unverified => match seen.reported_health() {
                    Some(true) => format!("healthy ({PINNED})"),
                    Some(false) => format!("unreachable from the leader ({PINNED})"),
                    None => format!("responds, health unknown ({PINNED})"),
                },
                Some(_) => format!("error: {}", reason(&seen.status)),
                None => format!("unreachable: {}", reason(&seen.status)),
            };
            let known = match &seen.known {
                Some(member) => [member.id.to_string(), member.name.clone(), member.role.clone()],
                None => ["-", "-", "-"].map(str::to_owned),
            };
            let dashes = std::iter::repeat_n("-".to_owned(), 7);
            table.row(
                std::iter::once(seen.url.clone())
                    .chain(known)
                    .chain(dashes)
                    .chain([seen.with_role(note)]),
            );
            continue;
        };
        table.row([
            seen.url.clone(),
            status.id.to_string(),
            status.name.clone(),
            json!(status.role).as_str().unwrap_or_default().to_owned(),
            status.term.to_string(),
            status.revision.to_string(),
            status.commit_index.to_string(),
            status.applied_index.to_string(),
            format!("{} {}", status.store.backend, size(status.store.bytes)),
            format!("{} {}", status.wal.engine, size(status.wal.bytes)),
            age(status.uptime_seconds),
            seen.with_role(note(status)),
        ]);
    }
    table.print()
}

fn note_of_warning(status: &Status) -> &'static str {
    match advice::details(status.store_warning_details.as_ref()) {
        Some(StoreWarning::FailedRead { .. }) => "store cannot be read",
        Some(StoreWarning::SmallDisk { .. }) => "disk too small",
        Some(StoreWarning::NearlyFull(_)) => "store nearly full",
        None => "see the warning",
    }
}

/// Returns the problems that a member reports. No other problem hides that the cluster is open.
fn note(status: &Status) -> String {
    let problem = Some(problem(status)).filter(|problem| !problem.is_empty());
    let open = status.root_token_unused.then(|| {
        let metcd = advice::metcd();
        format!("authentication is disabled despite auth.root_token_file: run `{metcd} auth enable`")
    });
    Vec::from_iter(problem.into_iter().chain(open)).join("; ")
}

/// Returns the most urgent problem, if any.
fn problem(status: &Status) -> String {
    let limits: Vec<&str> = status.exhausted_limits.iter().map(|limit| limit.limit.as_str()).collect();
    match (&status.quarantined, &status.not_ready_reason) {
        (Some(reason), _) => format!("quarantined: {reason}"),
        (None, Some(_)) if status.cluster_conflict.is_some() => "not ready: cluster mismatch".to_owned(),
        (None, None) if status.cluster_conflict.is_some() => "cluster mismatch".to_owned(),
        (None, Some(reason)) => format!("not ready: {reason}"),
        (None, None) if status.leader.is_none() => "no leader".to_owned(),
        (None, None) if status.writes_refused.is_some() => "full, writes are rejected".to_owned(),
        (None, None) if !limits.is_empty() => format!("limit reached: {}", limits.join(", ")),
        (None, None) if status.store_warning.is_some() => note_of_warning(status).to_owned(),
        (None, None) => {
            let Some(backup) = &status.backup else { return String::new() };
            let errors = [&backup.error, &backup.verification_error, &backup.retention_error].map(Option::as_deref);
            Vec::from_iter(errors.into_iter().flatten().map(|error| format!("backup: {error}"))).join("; ")
        }
    }
}

pub(crate) async fn health(session: &Session, args: &HealthArgs) -> Result<(), CliError> {
    let (word, json, health) = match args {
        HealthArgs { live: true, .. } => (
            "live",
            session.client.live().await.map(|()| json!({"live": true}))?,
            Health::default(),
        ),
        HealthArgs { ready: true, .. } => (
            "ready",
            session.client.ready().await.map(|()| json!({"ready": true}))?,
            Health::default(),
        ),
        HealthArgs { .. } => {
            let Verbatim { typed, json } = session.client.member_health_as().await?;
            ("healthy", json, typed)
        }
    };
    session.show(&json, word, [("HEALTH", &word)])?;
    for limit in &health.exhausted_limits {
        output::warn(&format!("warning: {}", limit.detail));
    }
    let full = full_store(health.writes_refused.as_deref(), health.shortage.as_ref());
    if let Some(problem) = full.or_else(|| store_warning(health.store_warning.as_deref(), health.store_warning_details.as_ref())) {
        problem.warn(session, "").await;
    }
    Ok(())
}

pub(crate) async fn compact(session: &Session, args: &CompactArgs) -> Result<(), CliError> {
    let revision = match args.revision {
        Some(revision) => revision,
        None => session.revision().await?,
    };
    let (json, compacted, already) = match session.client.compact_as::<Verbatim<Compacted>>(revision).await {
        Ok(Verbatim { typed, json }) => (json, typed.compacted_revision, ""),
        // The history is already compacted, which is the requested result.
        Err(error) if error.code() == Some("compacted") => {
            let compacted = error.problem().and_then(|problem| problem.compacted_revision).unwrap_or(revision);
            (json!({"compacted_revision": compacted}), compacted, " already")
        }
        Err(error) => return Err(error.into()),
    };
    let line = format!("compacted to revision {compacted}{already}");
    session.show(&json, &line, [("COMPACTED REVISION", &compacted)])
}

pub(crate) async fn hash(session: &Session, args: &HashArgs) -> Result<(), CliError> {
    let response: Verbatim<StoreHash> = session.client.hash_as(args.revision).await?;
    let StoreHash { revision, hash, .. } = &response.typed;
    let line = format!("{hash} revision {revision}");
    session.show(&response, &line, [("REVISION", revision), ("HASH", hash)])
}
