//! Reads the running cluster of an online restore.

use bytes::Bytes;
use metcd_client::{ClientError, ListOptions, Page, Range};
use metcd_core::state::command::KeySpan;
use metcd_core::state::outcome::KeyValue;
use metcd_storage::progress::Progress;
use tokio::runtime::Runtime;

use super::args::OnlineArgs;
use super::copy::{CopyWriter, KeyCopy};
use crate::cli::CliError;
use crate::cli::backup::interrupt::Interrupt;
use crate::cli::changes::guard::{key_after, keys_between};
use crate::cli::changes::{consent, undo};
use crate::cli::client::{ClientArgs, Session, advice, runtime};
use crate::cli::io::output::{argument, warn};

/// The cluster that receives the keys.
pub(in crate::cli::backup) struct Cluster<'a> {
    pub(super) args: &'a OnlineArgs,
    pub(super) interrupt: &'a Interrupt,
    pub(super) session: Session,
    pub(super) runtime: Runtime,
    /// The prefix, or the single key.
    pub(super) prefix: &'a [u8],
    pub(in crate::cli::backup) span: KeySpan,
    pub(super) range: Range,
    /// The revision at the start of the command. Each later write is concurrent.
    pub(super) start_revision: u64,
    /// The flags of the session are those of `--local`.
    pub(super) is_local: bool,
}

impl<'a> Cluster<'a> {
    /// Fails if the cluster is unreachable or the caller cannot read the prefix.
    pub(in crate::cli::backup) fn connect(
        client: &ClientArgs,
        args: &'a OnlineArgs,
        interrupt: &'a Interrupt,
    ) -> Result<Cluster<'a>, CliError> {
        let prefix = args.selected()?;
        let (span, range) = match args.key {
            Some(_) => (KeySpan::single(prefix), keys_between(prefix, prefix)),
            None => (KeySpan::prefix(prefix), Range::prefix(prefix)),
        };
        if !args.dry_run {
            consent::require_yes(prefix, args.yes, "restores all keys")?;
        }
        let mut session = args.redirected(client).session()?.linearizable();
        let runtime = runtime()?;
        let counted = runtime.block_on(session.client.count(&range, None));
        let is_redirected = client.is_local() && args.into.is_some();
        let start_revision = match counted.map_err(|error| client.explain_missing_token(error.into())) {
            Ok(page) => page.revision,
            Err(error) if is_redirected => {
                let remedy =
                    "The credentials of --local work only at the address that --local selects: for this member's cluster, omit --into";
                return Err(error.with_remedy(remedy));
            }
            Err(error) => return Err(error),
        };
        let mut is_local = client.is_local();
        if is_redirected {
            let local = client.session()?;
            // Advised commands need the credentials of `--local`, but must not compact or restore another cluster.
            is_local = runtime.block_on(is_same_cluster(&local, &session));
            if is_local {
                advice::use_flags(local.flags.clone());
                session.flags = local.flags;
            }
        }
        Ok(Cluster {
            args,
            interrupt,
            session,
            runtime,
            prefix,
            span,
            range,
            start_revision,
            is_local,
        })
    }

    /// Returns the last arguments of another restore of the same keys.
    pub(super) fn selection(&self) -> String {
        match self.args.key {
            Some(_) if self.prefix.starts_with(b"-") => format!("-- {}", argument(self.prefix)),
            Some(_) => argument(self.prefix),
            None => undo::restored_prefix(self.prefix),
        }
    }

    /// Returns whether a source is from this cluster, and otherwise warns. A restored cluster needs the backups of its predecessor.
    pub(in crate::cli::backup) fn check_origin(&self, cluster_id: Option<u64>) -> Result<bool, CliError> {
        let Some(cluster_id) = cluster_id else {
            warn("warning: the source has the format of etcd, and can be from another cluster: check that it is the intended file");
            return Ok(false);
        };
        let source = format!("{cluster_id:016x}");
        let own = self.runtime.block_on(id_of(&self.session))?;
        if source != own {
            warn(&format!(
                "warning: the source is from another cluster, {source}, and this cluster is {own}: unless this cluster was restored or \
                 recovered from that one, check the source and the address"
            ));
        }
        Ok(source == own)
    }

    /// Copies the keys of the start revision, with the [`digest`] of each value.
    pub(in crate::cli::backup) fn copy_current_keys(&self) -> Result<KeyCopy, CliError> {
        let mut is_compacted = false;
        self.copy("reading the current keys", digest, |rest| {
            if !is_compacted {
                match self.page_at(rest, self.start_revision) {
                    Err(error) if error.code() == Some("compacted") => is_compacted = true,
                    page => return Ok(page?),
                }
                warn("warning: the history was compacted while the current keys were read. A key that was deleted in that time can return");
            }
            // Later puts still have a higher revision than the start. A page token would be bound to one revision.
            Ok(self.list(&rest.range, &ListOptions::default())?)
        })
    }

    /// Copies the keys of the prefix. `read` returns the next page, and `stored` the part of a value that the copy needs.
    pub(super) fn copy(
        &self,
        step: &'static str,
        stored: fn(&[u8]) -> Bytes,
        mut read: impl FnMut(&UnreadKeys) -> Result<Page, CliError>,
    ) -> Result<KeyCopy, CliError> {
        let mut copy = CopyWriter::new();
        let mut page = read(&UnreadKeys {
            range: self.range.clone(),
            token: None,
        })?;
        let total = page.count;
        let mut progress = Progress::new(step, total);
        let mut copied = 0;
        loop {
            for kv in &page.kvs {
                copy.push(&with_value(kv, stored(&kv.value)))?;
            }
            let (true, Some(last)) = (page.more, page.kvs.last()) else {
                return copy.finish();
            };
            copied += page.kvs.len() as u64;
            progress.reach(copied.min(total));
            self.interrupt.check()?;
            let range = Range::Between {
                start: key_after(&last.key),
                end: self.span.end.as_ref().map(|end| end.to_vec()),
            };
            page = read(&UnreadKeys { range, token: page.next })?;
        }
    }

    /// Without the token, the member would count the remaining keys for each page. At a past revision, that can read all of them.
    pub(super) fn page_at(&self, rest: &UnreadKeys, revision: u64) -> Result<Page, ClientError> {
        let options = ListOptions {
            revision: Some(revision),
            after: rest.token.clone(),
            ..ListOptions::default()
        };
        self.list(&self.range, &options)
    }

    fn list(&self, range: &Range, options: &ListOptions) -> Result<Page, ClientError> {
        self.runtime.block_on(self.session.client.list(range, options))
    }
}

async fn id_of(session: &Session) -> Result<String, ClientError> {
    Ok(session.client.member_status().await?.cluster_id)
}

async fn is_same_cluster(one: &Session, other: &Session) -> bool {
    matches!((id_of(one).await, id_of(other).await), (Ok(one), Ok(other)) if one == other)
}

/// The keys of the prefix after the previous page.
pub(super) struct UnreadKeys {
    range: Range,
    /// Continues the list of the previous page, at its revision.
    token: Option<String>,
}

/// Stands for a current value, which is only compared.
pub(super) fn digest(value: &[u8]) -> Bytes {
    Bytes::copy_from_slice(blake3::hash(value).as_bytes())
}

fn with_value(kv: &metcd_client::KeyValue, value: Bytes) -> KeyValue {
    KeyValue {
        key: kv.key.clone().into(),
        value,
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        lease: kv.lease.unwrap_or(0),
    }
}
