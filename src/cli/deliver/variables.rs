//! Converts the keys of prefixes to environment variables.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use metcd_client::{Client, ClientError, KeyValue, ListOptions, Outcome, Range};
use rustix::process::{Resource, getrlimit};
use tokio::time::timeout;

use crate::cli::CliError;
use crate::cli::client::args::{bytes, prefix_flag, wildcard_hint};
use crate::cli::io::output::argument;

/// Linux's limit for `NAME=VALUE` and its final NUL.
const MAX_VARIABLE: usize = 128 << 10;
/// Covers the path of the program, and the interpreter of a script.
const RESERVE: usize = 8 << 10;

pub(super) type Variables = BTreeMap<String, OsString>;

/// Reads all prefixes at one revision. The inner error is a state with which `command` cannot start.
pub(super) async fn read(
    client: &Client,
    prefixes: &[OsString],
    uppercase: bool,
    command: &[OsString],
) -> Result<Result<Variables, CliError>, ClientError> {
    let (mut variables, mut free) = (Variables::new(), free_bytes(command));
    let mut options = ListOptions::default();
    // The winning prefix comes first, so that overridden values need no memory and no validation.
    for prefix in prefixes.iter().rev().map(bytes) {
        let mut scan = client.scan(&Range::prefix(prefix), &options).await?;
        let revision = options.revision.or(scan.revision());
        options.revision = Some(revision.ok_or_else(|| ClientError::Protocol("a list has no revision".to_owned()))?);
        let mut keys = HashMap::new();
        // A stream has no deadline, and its member can hang.
        let silent = |_| ClientError::Deadline {
            timeout: client.timeout(),
            outcome: Outcome::NotApplied,
        };
        while let Some(KeyValue { key, value, .. }) = timeout(client.timeout(), scan.next()).await.map_err(silent)?? {
            let name = name_of(key.get(prefix.len()..).unwrap_or_default(), uppercase);
            let length = name.len() + 1 + value.len();
            let is_overridden = variables.contains_key(&name);
            let why = if name.is_empty() && value.is_empty() {
                // Consul stores a folder as such a key.
                continue;
            } else if name.is_empty() {
                "it has no name after its prefix. Rename it, or use a shorter prefix"
            } else if let Some(other) = keys.insert(name.clone(), key.clone()) {
                &format!("{} also has the name {name}. Rename one of them", argument(&other))
            } else if is_overridden {
                continue;
            } else if value.contains(&0) {
                "its value contains a NUL byte. Encode the value, or use `metcd mirror`"
            } else if length >= MAX_VARIABLE {
                "it exceeds the system's limit of 128 KiB. Use `metcd mirror` for large values"
            } else if cost(length) > free {
                "all variables exceed the system's limit (`getconf ARG_MAX`). Select fewer keys, or use `metcd mirror`"
            } else {
                free -= cost(length);
                variables.insert(name, OsString::from_vec(value));
                continue;
            };
            let message = format!("the key {} cannot be a variable: {why}", argument(&key));
            return Ok(Err(CliError::Failed(message)));
        }
        if keys.is_empty() {
            let (flag, hint) = (prefix_flag(prefix), wildcard_hint(prefix));
            let hint = hint.as_deref().unwrap_or("correct it, or write a key");
            return Ok(Err(CliError::NotMet(format!("{flag} has no keys: {hint}"))));
        }
    }
    Ok(Ok(variables))
}

/// Returns the size that `execve` accepts for further variables. A restart must not stop a program whose successor cannot start.
fn free_bytes(command: &[OsString]) -> usize {
    let stack = getrlimit(Resource::Stack).current.and_then(|bytes| usize::try_from(bytes).ok());
    let most = if cfg!(target_os = "linux") { 6 << 20 } else { 1 << 20 };
    let limit = stack.map_or(most, |stack| stack / 4).clamp(MAX_VARIABLE, most);
    let inherited = std::env::vars_os().map(|(name, value)| name.len() + 1 + value.len());
    let used: usize = inherited.chain(command.iter().map(|word| word.len())).map(cost).sum();
    limit.saturating_sub(RESERVE + used)
}

/// Adds the final NUL and the pointer of a string.
fn cost(length: usize) -> usize {
    length + 1 + size_of::<usize>()
}

/// Only ASCII counts, because shells discard other names.
fn name_of(key: &[u8], uppercase: bool) -> String {
    let convert = |c: char| match c.is_ascii_alphanumeric() {
        true if uppercase => c.to_ascii_uppercase(),
        true => c,
        false => '_',
    };
    String::from_utf8_lossy(key).chars().map(convert).collect()
}
