//! Initial credentials: the local administrator token and `auth.root_token_file`.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use metcd_client::text;
use metcd_core::state::auth::command::{AuthChange, AuthCommand, CallerId, CreateToken, DeleteNamed, PutRole, PutUser};
use metcd_core::state::auth::needs::BuiltIn;
use metcd_core::state::auth::{hash_of, hash_of_first_token, local_token_text, new_secret};
use metcd_core::state::command::Body;
use metcd_core::state::level;
use metcd_core::state::outcome::CommandError;
use metcd_setup::config::AuthConfig;
use metcd_setup::datadir::{ADMIN_TOKEN, origin};
use metcd_storage::disk::{NewFile, temporary_name};
use tokio::time::{Instant, sleep};

use crate::api::node::Node;
use crate::raft_loop::Stages;

const RETRY: Duration = Duration::from_millis(100);
const PROPOSE_WITHIN: Duration = Duration::from_secs(5);
/// Delay of the warning, because initial members start at different times.
const WARN_AFTER: Duration = Duration::from_secs(10);
/// This role without permissions exists while [`enable_in_steps`] runs. It tells the peers, and this member after a crash, that the user
/// `root` is not the remainder of an `auth disable`.
const UNFINISHED: &str = "root_token_file";

/// Replaces the local administrator token and returns its hash.
pub(crate) fn write_local_token(data_dir: &Path) -> io::Result<[u8; 32]> {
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
pub(crate) fn read_root_token(config: &AuthConfig) -> Result<Option<[u8; 32]>, String> {
    let Some(path) = &config.root_token_file else { return Ok(None) };
    let named = |why: &dyn std::fmt::Display| format!("auth.root_token_file {}: {why}", path.display());
    let text = text::read_file(path).map_err(|error| named(&error))?;
    hash_of_first_token(text.trim()).map(Some).map_err(|why| named(&why))
}

/// Enables authentication, unless the cluster has the user `root` and is not freshly restored. `awaits_auth` blocks requests until that succeeds or turns out not to apply.
pub(crate) async fn bootstrap_auth(node: Node, hash: [u8; 32], is_restored: bool, awaits_auth: Arc<AtomicBool>) {
    let (begun, mut has_warned) = (Instant::now(), false);
    while !try_bootstrap(&node, hash, is_restored).await {
        if !has_warned && begun.elapsed() > WARN_AFTER {
            has_warned = true;
            tracing::warn!("requests are rejected until authentication is enabled: start all initial members");
        }
        tokio::select! {
            // Another member has succeeded. A retry could undo a subsequent `auth disable`.
            () = node.reader().wait_auth_enabled() => break,
            () = sleep(RETRY) => {}
            () = node.shutting_down() => return,
        }
    }
    awaits_auth.store(false, Ordering::Relaxed);
}

/// Deletes the role [`UNFINISHED`] once authentication is enabled, also after a crash. With it, a restart would undo a later `auth disable`.
pub(crate) async fn finish_bootstrap(node: Node) {
    let is_current_and_enabled = async {
        node.reader().wait_auth_enabled().await;
        // The replay of the log can lack the role.
        while node.shared().read_barrier(Instant::now() + PROPOSE_WITHIN).await.is_err() {
            sleep(RETRY).await;
        }
    };
    tokio::select! {
        () = is_current_and_enabled => {}
        () = node.shutting_down() => return,
    }
    while node.reader().is_auth_enabled() && node.reader().role(UNFINISHED).is_some() {
        let (name, conditions) = (UNFINISHED.to_owned(), None);
        let deletion = AuthChange::DeleteRole(DeleteNamed { name, conditions });
        tokio::select! {
            _ = async { tokio::join!(change(&node, Some(CallerId::local()), deletion), sleep(RETRY)) } => {}
            () = node.shutting_down() => return,
        }
    }
}

/// Clears `awaits_auth` once the state has arrived. A join token implies that the cluster requires authentication.
pub(crate) async fn learn_users(node: Node, awaits_auth: Arc<AtomicBool>) {
    while node.ensure_serving().is_err() {
        sleep(RETRY).await;
    }
    awaits_auth.store(false, Ordering::Relaxed);
}

/// Returns false if the attempt must be repeated.
async fn try_bootstrap(node: &Node, hash: [u8; 32], is_restored: bool) -> bool {
    let reader = node.reader();
    if reader.is_auth_enabled() {
        return true;
    }
    if reader.applied_index() == 0 || reader.feature_level() < level::USERS {
        return false;
    }
    if is_restored {
        return enable_in_steps(node, hash).await.is_some();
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
        // Another member was first, or the cluster has data.
        Ok(Err(CommandError::Auth(_))) => {
            // The role is created before the user, and deleted after authentication is enabled.
            let is_administered = reader.user(BuiltIn::Root.name()).is_some() && reader.role(UNFINISHED).is_none();
            if !is_administered {
                return enable_in_steps(node, hash).await.is_some();
            }
            if !reader.is_auth_enabled() {
                tracing::warn!(
                    "authentication is disabled, and auth.root_token_file does not enable it because the user root exists: run `metcd auth \
                     enable`"
                );
            }
            true
        }
        Ok(Err(_)) | Err(_) => false,
    }
}

/// Enables authentication with ordinary commands, because [`AuthChange::Found`] requires an empty store. Returns `None` if the attempt must be
/// repeated. All members may run this concurrently. The commands have no caller, so they fail once authentication is enabled.
async fn enable_in_steps(node: &Node, hash: [u8; 32]) -> Option<()> {
    let root = BuiltIn::Root.name();
    let deadline = Instant::now() + PROPOSE_WITHIN;
    // The backup can contain the token of an earlier restore.
    let label = format!("root_token_file of {:016x}", node.reader().cluster_id());
    let tokens = || -> Vec<u64> {
        let tokens = node.reader().tokens(Some(root)).into_iter();
        tokens.filter(|token| token.label == label).map(|token| token.id).collect()
    };
    node.shared().read_barrier(deadline).await.ok()?;
    if node.reader().is_auth_enabled() {
        return Some(());
    }
    let unfinished = PutRole {
        name: UNFINISHED.to_owned(),
        ..PutRole::default()
    };
    change(node, None, AuthChange::PutRole(unfinished)).await?;
    change(node, None, AuthChange::PutUser(PutUser::root())).await?;
    if tokens().is_empty() {
        let token = CreateToken {
            user: root.to_owned(),
            hash: Bytes::copy_from_slice(&hash),
            label: label.clone(),
            ..CreateToken::default()
        };
        change(node, None, AuthChange::CreateToken(token)).await?;
    }
    let enabled = change(node, None, AuthChange::Enable(true)).await;
    // A duplicate would keep the secret valid after the token is revoked.
    for id in tokens().into_iter().skip(1) {
        // Fails if another member has deleted it.
        let _ = change(node, Some(CallerId::local()), AuthChange::DeleteToken(id)).await;
    }
    enabled?;
    match tokens().first()? {
        1 => tracing::info!("authentication is enabled: `root` authenticates with the token in auth.root_token_file"),
        id => tracing::warn!(
            "authentication is enabled. The token ID 1 was used before, so clients must send the token of auth.root_token_file with the prefix mct_{id}_ instead of mct_1_. Keep the file unchanged. `metcd --local token new root` creates another token"
        ),
    }
    Some(())
}

async fn change(node: &Node, caller: Option<CallerId>, change: AuthChange) -> Option<()> {
    let body = Body::Auth(AuthCommand { change: Some(change) });
    let outcome = node
        .propose_as(caller, 0, body, None, Instant::now() + PROPOSE_WITHIN, &Stages::default())
        .await;
    outcome.ok()?.result.ok().map(drop)
}

/// Deletes the restore marker once authentication is enabled, so that a later `auth disable` survives restarts.
pub(crate) async fn finish_restore(node: Node, data_dir: PathBuf) {
    tokio::select! {
        () = node.reader().wait_auth_enabled() => {}
        () = node.shutting_down() => return,
    }
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || origin::clear_restored_open(&data_dir)).await {
        tracing::warn!(%error, "cannot delete restored-open from the data directory; the next start retries");
    }
}
