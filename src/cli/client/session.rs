//! The connection and the output options of a client command.

use std::fmt::Display;
use std::time::Duration;

use metcd_client::v1::usage::{Usage, UsageQuery};
use metcd_client::{Client, ClientError, Txn};
use serde::Serialize;

use crate::cli::io::output::{self, Format};
use crate::cli::{CliError, shell};

/// Default time limit of [`Session::usage`]. The scan of a large store on disk takes longer than other requests.
const SCAN_TIMEOUT: Duration = Duration::from_secs(60);

/// The client and the options of a command.
#[derive(Debug, Clone)]
pub(in crate::cli) struct Session {
    pub(in crate::cli) client: Client,
    pub(in crate::cli) format: Format,
    /// The value of `--timeout`. Some commands have their own default.
    pub(in crate::cli) timeout: Option<Duration>,
    /// The flags that select the cluster, for use in suggested commands.
    pub(in crate::cli) flags: String,
    /// The client accepts only the certificate of the local member.
    pub(in crate::cli) is_pinned: bool,
    /// Set in `metcd shell`, which has its own quoting rules.
    pub(in crate::cli) is_shell: bool,
}

impl Session {
    /// Returns the session for a comparison of keys, in which a stale read would skip a changed key.
    pub(in crate::cli) fn linearizable(&self) -> Session {
        let client = self.client.clone().with_serializable_reads(false);
        Session { client, ..self.clone() }
    }

    /// Prints a result in the selected format: as JSON, as one line, or as a table with one row of named cells.
    pub(in crate::cli) fn show<const N: usize>(
        &self,
        json: &impl Serialize,
        line: &str,
        row: [(&'static str, &dyn Display); N],
    ) -> Result<(), CliError> {
        self.format.show(json, line, row)
    }

    /// Prints a list in the selected format. `line` formats an item for the plain format, and `cells` for the table.
    pub(in crate::cli) fn show_list<T, const N: usize>(
        &self,
        json: &impl Serialize,
        items: &[T],
        line: impl Fn(&T) -> String,
        columns: [&'static str; N],
        cells: impl Fn(&T) -> [String; N],
    ) -> Result<(), CliError> {
        match self.format {
            Format::Json => output::json(json),
            Format::Plain => {
                // Tabs can separate fields, but each item stays on one line.
                let lines = items.iter().map(|item| line(item).replace('\n', "\\n") + "\n");
                output::print(&lines.map(|line| line.replace(" \n", "\n")).collect::<String>())
            }
            Format::Table => {
                let mut table = output::Table::new(&columns);
                items.iter().for_each(|item| table.row(cells(item)));
                table.print()
            }
        }
    }

    /// Returns the current revision. An empty transaction needs no permission, and changes nothing.
    pub(in crate::cli) async fn revision(&self) -> Result<u64, ClientError> {
        let client = self.client.clone().without_idempotency_keys();
        Ok(client.transact(&Txn::new()).await?.revision)
    }

    /// Returns the usage per prefix.
    pub(in crate::cli) async fn usage(&self, query: &UsageQuery) -> Result<Usage, ClientError> {
        let client = self.client.clone().with_timeout(self.timeout.unwrap_or(SCAN_TIMEOUT));
        client.usage(query).await
    }

    /// Quotes a key for the shell in which the command was entered.
    pub(in crate::cli) fn key_as_typed(&self, key: &[u8]) -> String {
        match self.is_shell {
            true => shell::quoted(key, false),
            false => output::argument(key),
        }
    }
}

/// Creates a single-threaded runtime, which starts fastest and is sufficient for a client.
pub(crate) fn runtime() -> Result<tokio::runtime::Runtime, CliError> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| CliError::Failed(format!("cannot start: {error}")))
}
