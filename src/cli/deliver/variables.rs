//! Converts the keys of prefixes to environment variables.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use metcd_client::{Client, ClientError, KeyValue, ListOptions, Outcome, Range};
use rustix::process::{Resource, getrlimit};
use tokio::time::timeout;

use crate::cli::CliError;
use crate::cli::client::args::{bytes, prefix_flag};
use crate::cli::io::output::{argument, size};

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
    let mut environment = Environment::new(uppercase, command);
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
        while let Some(kv) = timeout(client.timeout(), scan.next()).await.map_err(silent)?? {
            if let Err(message) = environment.add(prefix, kv, &mut keys) {
                return Ok(Err(CliError::Failed(message)));
            }
        }
        if keys.is_empty() {
            let flag = prefix_flag(prefix);
            return Ok(Err(CliError::NotMet(format!("{flag} has no keys: correct it, or write a key"))));
        }
    }
    Ok(Ok(environment.variables))
}

/// Predicts the limits of `execve`, because a restart must not stop a program whose successor cannot start.
struct Environment {
    uppercase: bool,
    variables: Variables,
    /// The size of the variables, the inherited variables and the command.
    used: usize,
    limit: usize,
    /// The size of each inherited variable, which a key can replace.
    inherited: HashMap<Vec<u8>, usize>,
}

impl Environment {
    fn new(uppercase: bool, command: &[OsString]) -> Environment {
        let inherited = std::env::vars_os().map(|(name, value)| (bytes(&name).to_vec(), cost(name.len() + 1 + value.len())));
        let inherited: HashMap<_, _> = inherited.collect();
        let stack = getrlimit(Resource::Stack).current.and_then(|bytes| usize::try_from(bytes).ok());
        let most = if cfg!(target_os = "linux") { 6 << 20 } else { 1 << 20 };
        Environment {
            uppercase,
            variables: Variables::new(),
            used: RESERVE + inherited.values().sum::<usize>() + command.iter().map(|word| cost(word.len())).sum::<usize>(),
            limit: stack.map_or(most, |stack| stack / 4).clamp(MAX_VARIABLE, most),
            inherited,
        }
    }

    /// `keys` has the key of each name in this prefix.
    fn add(&mut self, prefix: &[u8], KeyValue { key, value, .. }: KeyValue, keys: &mut HashMap<String, Vec<u8>>) -> Result<(), String> {
        let invalid = |why: &str| Err(format!("the key {} cannot be a variable: {why}", argument(&key)));
        let name = name_of(key.get(prefix.len()..).unwrap_or_default(), self.uppercase);
        match (name.is_empty(), value.is_empty()) {
            // Consul stores a folder as such a key.
            (true, true) => return Ok(()),
            (true, false) => return invalid("it has no name after its prefix. Rename it, or use a shorter prefix"),
            (false, _) => {}
        }
        if let Some(other) = keys.insert(name.clone(), key.clone()) {
            return invalid(&format!("{} also has the name {name}. Rename one of them", argument(&other)));
        }
        if self.variables.contains_key(&name) {
            return Ok(());
        }
        let length = name.len() + 1 + value.len();
        if value.contains(&0) {
            return invalid("its value contains a NUL byte. Encode the value, or use `metcd mirror`");
        }
        if length >= MAX_VARIABLE {
            return invalid("it exceeds the system's limit of 128 KiB. Use `metcd mirror` for large values");
        }
        self.used = self.used + cost(length) - self.inherited.get(name.as_bytes()).unwrap_or(&0);
        if self.used > self.limit {
            let limit = size(self.limit as u64);
            return invalid(&format!(
                "all variables exceed the system's limit of {limit}. Select fewer keys, or use `metcd mirror`"
            ));
        }
        self.variables.insert(name, OsString::from_vec(value));
        Ok(())
    }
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
