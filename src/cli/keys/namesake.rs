//! Reports a lock or an election that differs from the requested one only by the default prefix of the command line.
//!
//! `metcd lock job` and `/v1/locks/job` do not exclude each other, although their users probably expect it.

use serde_json::json;
use tokio::time::timeout;

use super::holder::DETAIL_TIMEOUT;
use crate::cli::client::Session;
use crate::cli::io::output::{argument, warn};
use crate::client::{ClientError, ListOptions, Range};
use crate::v1::{lock_of_entry, set_bytes};

/// The name can also be the prefix of much data.
const MAX_KEYS: u64 = 1000;

/// Prints a note if the namesake has a holder. Any error only omits the note. `kind` is `lock` or `election`.
pub(super) async fn note(session: Session, kind: &str, default_prefix: &str, prefix: Vec<u8>, name: Vec<u8>) {
    let (other, remedy) = if prefix == default_prefix.as_bytes() {
        (name.clone(), "add --prefix ''")
    } else if prefix.is_empty() {
        ([default_prefix.as_bytes(), &name].concat(), "omit --prefix")
    } else {
        return;
    };
    if let Ok(Ok(true)) = timeout(DETAIL_TIMEOUT, is_held(&session, &other)).await {
        warn(&format!(
            "note: this command uses the {kind} {}. Another client holds the separate {kind} {}: to compete with that client, {remedy}",
            argument(&[prefix, name].concat()),
            argument(&other)
        ));
    }
}

async fn is_held(session: &Session, name: &[u8]) -> Result<bool, ClientError> {
    let prefix = [name, b"/"].concat();
    // A denied read would appear in the audit log of the server.
    let mut permission = json!({"access": "read"});
    set_bytes(&mut permission, "prefix", &prefix);
    if session.client.check_permission(None, &permission).await?["allowed"] == false {
        return Ok(false);
    }
    let options = ListOptions {
        limit: Some(MAX_KEYS),
        keys_only: true,
        ..ListOptions::default()
    };
    let local = session.client.clone().with_serializable_reads(true);
    let page = local.list(&Range::Prefix(prefix), &options).await?;
    let mut names = page.kvs.iter().filter_map(|kv| lock_of_entry(&kv.key, kv.lease?, kv.version));
    Ok(names.any(|found| found == name))
}
