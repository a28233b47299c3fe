//! `metcd txn`.

use std::path::PathBuf;

use clap::Args;
use metcd_client::Range;
use metcd_client::text::decode;
use metcd_setup::config::MAX_REQUEST_BYTES;
use serde::Deserialize;
use serde_json::Value;

use crate::cli::changes::{consent, undo};
use crate::cli::client::Session;
use crate::cli::client::args::{bytes, read_input};
use crate::cli::io::output::{self, Format, Table};
use crate::cli::io::verbatim::Verbatim;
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
    source: PathBuf,
}

pub(crate) async fn run(session: &Session, args: &TxnArgs) -> Result<(), CliError> {
    let source = bytes(&args.source);
    // Treat even invalid JSON as inline, because a "file not found" error would print its values.
    let is_json = source.contains(&b'{') && !args.source.exists();
    let text = if is_json {
        source.to_vec()
    } else {
        read_input(&args.source, "limits.max_request_bytes", MAX_REQUEST_BYTES)?
    };
    commit(session, &text).await
}

/// The parts of a user's transaction that can need a confirmation.
#[derive(Default, Deserialize)]
struct Branches {
    then: Option<Vec<Operation>>,
    #[serde(rename = "else")]
    or_else: Option<Vec<Operation>>,
}

#[derive(Deserialize)]
struct Operation {
    delete: Option<Deletion>,
    txn: Option<Branches>,
}

#[derive(Deserialize)]
struct Deletion {
    prefix: Option<String>,
    prefix_base64: Option<String>,
}

/// The result of a transaction. The response of each operation is printed unchanged.
#[derive(Deserialize)]
struct Response {
    revision: u64,
    succeeded: bool,
    responses: Vec<Value>,
}

/// Returns the text as UTF-8, and its branches.
fn parse(text: &[u8]) -> Result<(Vec<u8>, Branches), CliError> {
    let wrong = |error: &dyn std::fmt::Display| CliError::Usage(format!("the transaction is not JSON: {error}"));
    let text = decode(text).map_err(|error| wrong(&error))?;
    let txn: Value = serde_json::from_str(&text).map_err(|error| wrong(&error))?;
    match txn.is_object() {
        // The server rejects branches of another shape, and names the error.
        true => Ok((text.into_owned().into_bytes(), Branches::deserialize(txn).unwrap_or_default())),
        false => Err(CliError::usage(
            "a transaction must be an object: {\"compare\": […], \"then\": […], \"else\": […]}",
        )),
    }
}

/// Commits a transaction and prints its result.
pub(crate) async fn commit(session: &Session, text: &[u8]) -> Result<(), CliError> {
    let (text, txn) = parse(text)?;
    let (everything, start) = (Range::Prefix(Vec::new()), std::time::Instant::now());
    let (then_deletes, else_deletes) = (deletes(txn.then), deletes(txn.or_else));
    if then_deletes || else_deletes {
        consent::confirm_deletion(session, &everything).await?;
    }
    // The parsed value lacks repeated fields and line numbers, so the server gets the text.
    let response: Verbatim<Response> = session.client.transact_text(text).await?;
    let Response { revision, succeeded, .. } = response.typed;
    show(session, &response)?;
    if (succeeded && then_deletes) || (!succeeded && else_deletes) {
        undo::print_hint(session, b"", revision, start).await;
    }
    match succeeded {
        true => Ok(()),
        false => Err(CliError::NotMet("the comparison failed: the else branch was executed".to_owned())),
    }
}

/// Whether a branch can delete every key.
fn deletes(branch: Option<Vec<Operation>>) -> bool {
    branch.into_iter().flatten().any(|Operation { delete, txn }| {
        let mut prefixes = delete.into_iter().flat_map(|deletion| [deletion.prefix, deletion.prefix_base64]);
        prefixes.any(|prefix| prefix.as_deref() == Some("")) || txn.is_some_and(|txn| deletes(txn.then) || deletes(txn.or_else))
    })
}

fn show(session: &Session, response: &Verbatim<Response>) -> Result<(), CliError> {
    let Response { revision, responses, .. } = &response.typed;
    let responses: Vec<String> = responses.iter().map(output::json_text).collect::<Result<_, _>>()?;
    match session.format {
        Format::Json => output::json(response),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_deletion_of_the_empty_prefix_needs_consent() {
        for (operation, expected) in [
            (r#"{"delete": {"prefix": ""}}"#, true),
            (r#"{"delete": {"prefix_base64": ""}}"#, true),
            (r#"{"txn": {"else": [{"delete": {"prefix": ""}}]}}"#, true),
            (
                r#"{"txn": {"then": [{"delete": {"prefix": "a"}}, {"get": {"prefix": ""}}]}}"#,
                false,
            ),
        ] {
            let (_, branches) = parse(format!(r#"{{"then": [{operation}]}}"#).as_bytes()).unwrap();
            assert_eq!(deletes(branches.then), expected, "{operation}");
        }
    }
}
