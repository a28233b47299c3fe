//! Initial credentials: the local administrator token and `auth.root_token_file`.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::config::AuthConfig;
use crate::datadir::ADMIN_TOKEN;
use crate::disk::{NewFile, temporary_name};
use crate::node::{Node, Stages};
use crate::runtime::Phase;
use crate::state::auth::command::{AuthChange, AuthCommand};
use crate::state::auth::{hash_of, hash_of_first_token, local_token_text, new_secret};
use crate::state::command::Body;
use crate::state::level::SECOND;
use crate::state::outcome::Refusal;
use crate::text;

const RETRY: Duration = Duration::from_millis(100);
const PROPOSE_WITHIN: Duration = Duration::from_secs(5);
/// Delay of the warning, because initial members start at different times.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// Replaces the local administrator token and returns its hash.
pub fn write_local_token(data_dir: &Path) -> io::Result<[u8; 32]> {
    let secret = new_secret(rand::random());
    let path = data_dir.join(ADMIN_TOKEN);
    let temporary = temporary_name(&path);
    // A leftover file may have wider permissions.
    match std::fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let options = OpenOptions::new().write(true).create_new(true).mode(0o600).clone();
    let file = NewFile::create_as(&path, temporary, &options)?;
    writeln!(file.file(), "{}", local_token_text(&secret))?;
    file.finish()?;
    Ok(hash_of(&secret))
}

/// Returns the hash of the token in `auth.root_token_file`, if the key is set.
///
/// # Errors
/// The file is unreadable or contains no valid token.
pub fn read_root_token(config: &AuthConfig) -> Result<Option<[u8; 32]>, String> {
    let Some(path) = &config.root_token_file else { return Ok(None) };
    let named = |why: &dyn std::fmt::Display| format!("auth.root_token_file {}: {why}", path.display());
    let text = text::read_file(path).map_err(|error| named(&error))?;
    hash_of_first_token(text.trim()).map(Some).map_err(|why| named(&why))
}

/// Enables authentication in a new cluster. `awaits_users` blocks requests until that succeeds or the cluster turns out to have data.
pub async fn found_users(node: Node, hash: [u8; 32], awaits_users: Arc<AtomicBool>) {
    let mut phases = node.shared().phases();
    let (begun, mut has_told) = (Instant::now(), false);
    while !try_to_found(&node, hash).await {
        if !has_told && begun.elapsed() > WARN_AFTER {
            has_told = true;
            tracing::warn!("requests are rejected until authentication is enabled: start all initial members");
        }
        tokio::select! {
            () = sleep(RETRY) => {}
            _ = phases.wait_for(|phase| *phase != Phase::Running) => return,
        }
    }
    awaits_users.store(false, Ordering::Relaxed);
}

/// Clears `awaits_users` once the state has arrived. A join token implies that the cluster requires authentication.
pub async fn learn_users(node: Node, awaits_users: Arc<AtomicBool>) {
    let mut phases = node.shared().phases();
    while node.ensure_serving().is_err() {
        tokio::select! {
            () = sleep(RETRY) => {}
            _ = phases.wait_for(|phase| *phase != Phase::Running) => return,
        }
    }
    awaits_users.store(false, Ordering::Relaxed);
}

/// Returns false if the attempt must be repeated.
async fn try_to_found(node: &Node, hash: [u8; 32]) -> bool {
    let reader = node.reader();
    if reader.has_users() {
        return true;
    }
    if reader.applied_index() == 0 || reader.feature_level() < SECOND {
        return false;
    }
    let found = Body::Auth(AuthCommand {
        change: Some(AuthChange::Found(Bytes::copy_from_slice(&hash))),
    });
    let outcome = node.propose(found, None, Instant::now() + PROPOSE_WITHIN, &Stages::default()).await;
    match outcome.map(|outcome| outcome.result) {
        Ok(Ok(_)) => {
            tracing::info!("authentication is enabled: `root` authenticates with the token in auth.root_token_file");
            true
        }
        Ok(Err(Refusal::Auth(_))) => {
            // Another member was first, or the cluster has data.
            if !reader.has_users() {
                tracing::warn!(
                    "auth.root_token_file is ignored because this cluster has data: authentication is disabled until `metcd auth \
                     enable`"
                );
            }
            true
        }
        Ok(Err(_)) | Err(_) => false,
    }
}
