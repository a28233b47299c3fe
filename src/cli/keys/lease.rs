//! `metcd lease …`.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Subcommand;
use metcd_client::{ClientError, Lease, LeaseDetail};
use tokio::time::{Instant, sleep};

use crate::cli::CliError;
use crate::cli::client::Session;
use crate::cli::client::args::{duration, lease_id};
use crate::cli::io::output::visible;

/// Delay before a failed renewal is retried.
const RETRY: Duration = Duration::from_millis(200);

/// `metcd lease …`
#[derive(Debug, Subcommand)]
pub(crate) enum LeaseCommand {
    /// Grant a lease and print its ID.
    #[command(after_help = "Example:\n  id=$(metcd lease grant 30s) && metcd put session/7 alice --lease $id")]
    Grant {
        /// Time until the lease expires unless it is renewed.
        #[arg(value_parser = duration)]
        ttl: Duration,
    },
    /// List all leases.
    #[command(after_help = "Example:\n  metcd lease list --output table")]
    List,
    /// Show the remaining TTL and the attached keys of a lease.
    #[command(after_help = "Example:\n  metcd lease show 7587862094")]
    Show {
        /// Lease ID (decimal, or hexadecimal as in etcdctl).
        #[arg(value_parser = lease_id, allow_negative_numbers = true)]
        id: u64,
    },
    /// Renew a lease.
    #[command(after_help = "Examples:\n  metcd lease keepalive 7587862094\n  metcd lease keepalive 7587862094 --forever")]
    Keepalive {
        /// Lease ID (decimal, or hexadecimal as in etcdctl).
        #[arg(value_parser = lease_id, allow_negative_numbers = true)]
        id: u64,
        /// Keep renewing until interrupted, or until the lease is lost, or can have expired during an outage.
        #[arg(long)]
        forever: bool,
    },
    /// Revoke a lease and delete its attached keys.
    #[command(after_help = "Example:\n  metcd lease revoke 7587862094")]
    Revoke {
        /// Lease ID (decimal, or hexadecimal as in etcdctl).
        #[arg(value_parser = lease_id, allow_negative_numbers = true)]
        id: u64,
    },
}

pub(crate) async fn run(session: &Session, command: &LeaseCommand) -> Result<(), CliError> {
    match command {
        LeaseCommand::Grant { ttl } => grant(session, *ttl).await,
        LeaseCommand::List => list(session, &session.client.leases().await?),
        LeaseCommand::Show { id } => show(session, &session.client.lease(&id.to_string()).await?),
        LeaseCommand::Keepalive { id, forever } => keep_alive(session, &id.to_string(), *forever).await,
        LeaseCommand::Revoke { id } => {
            let id = id.to_string();
            session.client.revoke_lease(&id).await?;
            let json = serde_json::json!({"id": id, "revoked": true});
            session.show(&json, &format!("lease {id} revoked"), [("ID", &id), ("REVOKED", &true)])
        }
    }
}

async fn grant(session: &Session, ttl: Duration) -> Result<(), CliError> {
    let lease = session.client.grant_lease(ttl).await?;
    session.show(&lease, &lease.id, [("ID", &lease.id), ("TTL", &seconds(lease.ttl))])
}

fn list(session: &Session, leases: &[LeaseDetail]) -> Result<(), CliError> {
    // The list response does not include attached keys.
    let without_keys = |lease| {
        let mut json = serde_json::json!(lease);
        json.as_object_mut().and_then(|fields| fields.shift_remove("keys"));
        json
    };
    let json = serde_json::json!({"leases": Vec::from_iter(leases.iter().map(without_keys))});
    let cells = |lease: &LeaseDetail| {
        let owner = if lease.owned { "put --ttl" } else { "lease grant" };
        [lease.id.clone(), seconds(lease.ttl), owner.to_owned()]
    };
    session.show_list(&json, leases, |lease| lease.id.clone(), ["ID", "TTL", "CREATED BY"], cells)
}

fn show(session: &Session, lease: &LeaseDetail) -> Result<(), CliError> {
    let remaining = lease.remaining.map_or_else(|| "?".to_owned(), seconds);
    let binary = lease.keys_base64.iter().map(|key| STANDARD.decode(key));
    let binary: Vec<Vec<u8>> = binary
        .collect::<Result<_, _>>()
        .map_err(|error| ClientError::Protocol(error.to_string()))?;
    let keys = lease.keys.iter().map(String::as_bytes).chain(binary.iter().map(Vec::as_slice));
    let keys: Vec<String> = keys.map(|key| visible(key, false)).collect();
    let (id, ttl) = (&lease.id, seconds(lease.ttl));
    let lines: String = keys.iter().map(|key| format!("\n{key}")).collect();
    session.show(
        lease,
        &format!("lease {id}, remaining TTL {remaining} of {ttl}{lines}"),
        [("ID", id), ("TTL", &ttl), ("REMAINING", &remaining), ("KEYS", &keys.join(" "))],
    )
}

async fn keep_alive(session: &Session, id: &str, forever: bool) -> Result<(), CliError> {
    let client = &session.client;
    let mut renewed_at = Instant::now();
    let mut valid_for = Duration::ZERO;
    loop {
        let sent_at = Instant::now();
        let lease = match client.keep_lease_alive(id).await {
            Ok(lease) => lease,
            // Scripts stop their work when this command exits, so a further attempt must end before the lease can expire.
            Err(error) if client.can_recover(&error) && renewed_at.elapsed() + RETRY + client.timeout() < valid_for => {
                sleep(RETRY).await;
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        renewed_at = sent_at;
        valid_for = Duration::try_from_secs_f64(lease.ttl).unwrap_or_default();
        let ttl = seconds(lease.ttl);
        session.show(&lease, &format!("lease {id} renewed, TTL {ttl}"), [("ID", &id), ("TTL", &ttl)])?;
        if !forever {
            return Ok(());
        }
        sleep(renewal(&lease)).await;
    }
}

/// Returns the keepalive interval. A third of the TTL leaves time for retries.
pub(crate) fn renewal(lease: &Lease) -> Duration {
    Duration::try_from_secs_f64(lease.ttl / 3.0)
        .unwrap_or(Duration::from_secs(1))
        .max(Duration::from_millis(50))
}

fn seconds(seconds: f64) -> String {
    format!("{} s", (seconds * 10.0).round() / 10.0)
}
