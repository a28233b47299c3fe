//! `metcd txn`.

use std::ffi::OsString;
use std::path::Path;

use clap::Args;
use metcd_client::Range;
use metcd_client::text::decode;
use metcd_setup::config::MAX_REQUEST_BYTES;
use serde_json::Value;

use super::{consent, undo};
use crate::cli::client::Session;
use crate::cli::client::args::{bytes, read_input};
use crate::cli::io::output::{self, Format, Table};
use crate::cli::{CliError, print};

/// `metcd txn`
#[derive(Debug, Args)]
#[command(after_help = r#"Example:
  metcd txn <<'END'
  {"compare": [{"key": "a", "target": "mod_revision", "op": "=", "value": 3}],
   "then": [{"put": {"key": "a", "value": "new"}}],
   "else": [{"get": {"key": "a"}}]}
  END

Exit code 3: the comparison failed, and the else branch was executed."#)]
pub(crate) struct TxnArgs {
    /// The transaction as a file or inline JSON [default: standard input].
    #[arg(default_value = "-", hide_default_value = true, value_name = "FILE|JSON")]
    source: OsString,
}

pub(crate) async fn run(session: &Session, args: &TxnArgs) -> Result<(), CliError> {
    let source = bytes(&args.source);
    // Treat even invalid JSON as inline, because a "file not found" error would print its values.
    let is_json = source.contains(&b'{') && !Path::new(&args.source).exists();
    let text = if is_json {
        source.to_vec()
    } else {
        read_input(Path::new(&args.source), "limits.max_request_bytes", MAX_REQUEST_BYTES)?
    };
    commit(session, &text).await
}

/// Returns the text as UTF-8, and its value.
fn parse(text: &[u8]) -> Result<(Vec<u8>, Value), CliError> {
    let wrong = |error: &dyn std::fmt::Display| CliError::Usage(format!("the transaction is not JSON: {error}"));
    let text = decode(text).map_err(|error| wrong(&error))?;
    let txn: Value = serde_json::from_str(&text).map_err(|error| wrong(&error))?;
    match txn.is_object() {
        true => Ok((text.into_owned().into_bytes(), txn)),
        false => Err(CliError::usage(
            "a transaction must be an object: {\"compare\": […], \"then\": […], \"else\": […]}",
        )),
    }
}

/// Commits a transaction and prints its result.
pub(crate) async fn commit(session: &Session, text: &[u8]) -> Result<(), CliError> {
    let (text, txn) = parse(text)?;
    let (everything, start) = (Range::Prefix(Vec::new()), std::time::Instant::now());
    if deletes(&txn, "then") || deletes(&txn, "else") {
        consent::confirm_deletion(session, &everything).await?;
    }
    // The parsed value lacks repeated fields and line numbers, so the server gets the text.
    let response = session.client.txn_text(text).await?;
    let succeeded = response.get("succeeded").and_then(Value::as_bool).unwrap_or(false);
    show(session, &response)?;
    if deletes(&txn, if succeeded { "then" } else { "else" })
        && let Some(revision) = response.get("revision").and_then(Value::as_u64)
    {
        undo::print_hint(session, b"", revision, start).await;
    }
    match succeeded {
        true => Ok(()),
        false => Err(CliError::NotMet("the comparison failed: the else branch was executed".to_owned())),
    }
}

/// Whether a branch deletes every key.
fn deletes(txn: &Value, branch: &str) -> bool {
    let operations = txn.get(branch).and_then(Value::as_array).into_iter().flatten();
    let mut prefixes = operations.filter_map(|operation| operation.pointer("/delete/prefix"));
    prefixes.any(|prefix| prefix == "")
}

fn show(session: &Session, answer: &Value) -> Result<(), CliError> {
    let responses = answer
        .get("responses")
        .and_then(Value::as_array)
        .map(Vec::as_slice)
        .unwrap_or_default();
    let revision = answer.get("revision").map(Value::to_string).unwrap_or_default();
    let responses: Vec<String> = responses.iter().map(output::json_text).collect::<Result<_, _>>()?;
    match session.format {
        Format::Json => output::json(answer),
        Format::Plain => {
            let lines: String = responses.iter().map(|response| format!("{response}\n")).collect();
            print(&format!("revision {revision}\n{lines}"))
        }
        Format::Table => {
            let mut table = Table::new(&["OPERATION", "RESULT"]);
            for (number, response) in responses.into_iter().enumerate() {
                table.row([(number + 1).to_string(), response]);
            }
            table.print()
        }
    }
}
