//! Identifies the holder of a lock or the leader of an election for blocked candidates.

use std::process::Command;
use std::time::Duration;

use metcd_client::KeyValue;
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::history::one_change;
use crate::cli::client::Session;
use crate::cli::io::output::{shortened, visible};

/// Time limit of a request that only adds details to a message.
pub(crate) const DETAIL_TIMEOUT: Duration = Duration::from_secs(1);

/// The value of a key of `metcd lock`. It omits the command line, which can contain secrets.
#[derive(Serialize, Deserialize)]
struct Process {
    host: String,
    pid: u32,
    /// Time of the acquisition, or the start of the wait for a queued process. Informational only.
    since: String,
}

/// Returns the key value that identifies this process, with the current time.
pub(crate) fn this_process() -> Vec<u8> {
    let host = host_name();
    let now = OffsetDateTime::now_utc();
    let process = Process {
        host: host.as_deref().map_or("unknown", str::trim).to_owned(),
        pid: std::process::id(),
        since: now.replace_nanosecond(0).unwrap_or(now).format(&Rfc3339).unwrap_or_default(),
    };
    serde_json::to_vec(&process).unwrap_or_default()
}

fn host_name() -> Option<String> {
    if let Ok(name) = std::fs::read_to_string("/proc/sys/kernel/hostname").or_else(|_| std::env::var("HOSTNAME")) {
        return Some(name);
    }
    // macOS has no `/proc`, and its shells do not export the variable.
    let output = Command::new("uname").arg("-n").output().ok()?;
    if !output.status.success() {
        return None;
    }
    String::from_utf8(output.stdout).ok()
}

/// Describes the owner of the first key in a queue, and the command that releases the key.
pub(crate) async fn describe(session: &Session, holder: &KeyValue) -> String {
    let client = session.client.clone().with_timeout(DETAIL_TIMEOUT);
    let history = client.key_history(&holder.key, &one_change()).await;
    let change = history
        .into_iter()
        .flat_map(|page| page.changes)
        .find(|change| change.revision == holder.mod_revision);
    let (time, user) = change.map(|change| (change.time, change.user)).unwrap_or_default();
    let user = user.map(|user| format!(" (user {user})")).unwrap_or_default();
    let owner = if let Ok(Process { host, pid, since }) = serde_json::from_slice(&holder.value) {
        format!("process {pid} on host {host}{user} since {since}")
    } else {
        // Elections and other clients do not record the time of the acquisition.
        let name = shortened(if holder.value.is_empty() { &holder.key } else { &holder.value });
        let time = time.unwrap_or_else(|| format!("revision {}", holder.create_revision));
        format!("{name}{user}, a candidate since {time}")
    };
    let lease = holder.lease.unwrap_or_default();
    let (owner, flags) = (visible(owner.as_bytes(), false), &session.flags);
    format!("held by {owner}. If the holder is no longer running, release it with `metcd lease revoke {lease}{flags}`")
}
