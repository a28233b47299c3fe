//! `put`, `get`, `del`.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use metcd_client::{Condition, KeyValue, ListOptions, PutOptions, Range, Waited};
use metcd_core::units::format_duration;
use metcd_setup::config::MAX_VALUE_BYTES;
use rustix::fs::FileType;

use super::delete_batches;
use super::list::{list, print_all};
use super::missing::{self, Lookup};
use crate::cli::changes::compare::get_at;
use crate::cli::changes::{consent, undo};
use crate::cli::client::Session;
use crate::cli::client::args::{
    Keys, PrefixFlag, bytes, duration, key, lease_id, prefix, read_input, warn_of_unmatched_wildcard, wildcard_hint,
};
use crate::cli::io::output::{self, Format, Table, shortened, size, visible};
use crate::cli::{CliError, print};

/// Number of missing keys of one `get` for which a hint is looked up.
const HINTED_KEYS: usize = 4;

/// `metcd put`
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  metcd put greeting hello\n  metcd put config - < config.json\n  metcd put session/7 alice --ttl 30s\n  \
                        metcd put counter 8 --if-match 42\n  metcd put limit -5\n  metcd put --if-absent -- -key- -value-\n\n\
                        Arguments are visible to other users, so pass secrets on standard input. Over HTTP, upload a file with \
                        curl -T FILE URL (-d strips newlines). The URL of the key /a has two slashes: localhost:3379//a.\n\n\
                        A value such as @FILE is stored as that text. In a script, `put -- \"$key\" \"$value\" </dev/null` is always literal."
)]
pub(crate) struct PutArgs {
    /// The key.
    key: OsString,
    /// The value. - reads it from standard input, and `KEY -- -` stores a dash.
    value: OsString,
    /// Delete the key automatically after this time.
    #[arg(long, value_parser = duration, value_name = "TIME", conflicts_with = "lease")]
    ttl: Option<Duration>,
    /// Attach the key to this lease (decimal, or hexadecimal as in etcdctl).
    #[arg(long, value_name = "ID", value_parser = lease_id, allow_negative_numbers = true)]
    lease: Option<u64>,
    /// Write only if the key was last modified at this revision. * matches any existing key.
    #[arg(long, value_name = "REVISION", value_parser = if_match, conflicts_with = "if_absent")]
    if_match: Option<Condition>,
    /// Write only if the key does not exist.
    #[arg(long)]
    if_absent: bool,
    /// Print the previous value.
    #[arg(long)]
    prev: bool,
    /// The value directly follows `--`, so `-` and `@` have no special meaning.
    #[arg(skip)]
    is_literal: bool,
    /// `--` precedes the key, so `-` can mean a dash or standard input.
    #[arg(skip)]
    follows_separator: bool,
}

/// `metcd get`
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  metcd get greeting\n  metcd get greeting --revision 7\n  metcd get greeting --wait 30s    # wait for its next change\n  \
                        metcd get greeting --output json\n  metcd get user/1 user/2    # KEY<tab>VALUE for each\n  metcd get --prefix user/"
)]
pub(crate) struct GetArgs {
    /// Keys to read. Several keys are read at the same revision.
    #[arg(value_name = "KEY")]
    keys: Vec<OsString>,
    #[command(flatten)]
    prefix: PrefixFlag,
    /// Read at this revision.
    #[arg(long, value_name = "N")]
    revision: Option<u64>,
    /// Maximum time to wait for the next change of the key.
    #[arg(long, value_parser = duration, value_name = "TIME", conflicts_with_all = ["revision", "prefix"])]
    wait: Option<Duration>,
    /// With --wait: return as soon as the revision of the key differs from REVISION.
    #[arg(long, value_name = "REVISION", requires = "wait")]
    since: Option<u64>,
}

/// `metcd del`
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  metcd del greeting\n  metcd del --prefix session/\n  metcd del greeting --if-match 42")]
pub(crate) struct DelArgs {
    /// The key, or the prefix if --prefix has no value.
    key: Option<OsString>,
    #[command(flatten)]
    prefix: PrefixFlag,
    /// Delete only if the key was last modified at this revision. * matches any existing key.
    #[arg(long, value_name = "REVISION", value_parser = if_match, conflicts_with = "prefix")]
    if_match: Option<Condition>,
    /// Delete a prefix with several requests, so that the number of keys is unlimited. Not atomic.
    #[arg(long)]
    batches: bool,
    /// Confirm the deletion of all keys. Without a terminal, --prefix '' needs this flag.
    #[arg(long, short)]
    yes: bool,
}

impl GetArgs {
    /// Returns whether the output is a single raw value without a trailing newline.
    pub(crate) fn is_of_one(&self) -> bool {
        self.keys.len() < 2 && !self.prefix.is_given()
    }
}

impl PutArgs {
    /// Returns whether the value can only come from standard input.
    pub(crate) fn reads_stdin(&self) -> bool {
        self.value == "-" && !self.follows_separator && !self.is_literal
    }

    /// Detects `KEY -- VALUE` and `-- KEY VALUE` in the command line.
    pub(in crate::cli) fn detect_literal(&mut self, args: &[OsString]) {
        let rest = args.iter().skip_while(|arg| *arg != "--").count();
        (self.is_literal, self.follows_separator) = (rest == 2, rest > 2);
    }

    /// Returns the value. In `-- KEY -`, input takes precedence over the dash, because a key that starts with a dash has no other way to
    /// get it.
    fn value(&self, session: &Session) -> Result<Vec<u8>, CliError> {
        let read = || read_input(Path::new("-"), "limits.max_value_bytes", MAX_VALUE_BYTES);
        let typed = bytes(&self.value).to_vec();
        if self.reads_stdin() {
            return read();
        }
        if self.value != "-" || self.is_literal || session.is_shell {
            return Ok(typed);
        }
        let kind = rustix::fs::fstat(std::io::stdin()).map(|found| FileType::from_raw_mode(found.st_mode));
        // A terminal or /dev/null.
        if matches!(kind, Ok(FileType::CharacterDevice) | Err(_)) {
            return Ok(typed);
        }
        let input = read()?;
        if input.is_empty() && kind != Ok(FileType::RegularFile) {
            output::warn("warning: standard input is empty, so the value is a dash. To store an empty value, write ''");
            return Ok(typed);
        }
        Ok(input)
    }

    /// Returns a warning for `@FILE` and `@-`, which read a file in curl, Consul and Vault.
    fn file_hint(&self, session: &Session) -> Option<String> {
        let file = bytes(&self.value).strip_prefix(b"@").filter(|_| !self.is_literal)?;
        let redirect = if file == b"-" {
            String::new()
        } else {
            let path = metcd_setup::config::expand_home(Path::new(OsStr::from_bytes(file)))
                .ok()
                .filter(|path| path.exists() && !path.is_dir())?;
            format!(" < {}", output::argument(bytes(&path)))
        };
        let (key, value) = (output::argument(bytes(&self.key)), output::argument(bytes(&self.value)));
        let ttl = self.ttl.map(|ttl| format!(" --ttl {}", format_duration(ttl)));
        let lease = self.lease.map(|lease| format!(" --lease {lease}"));
        let flags = session.flags.clone() + &ttl.or(lease).unwrap_or_default();
        let separator = if bytes(&self.key).starts_with(b"-") { " --" } else { "" };
        Some(format!(
            "warning: the text {value} was stored. To store the content of the file, run `metcd put{flags}{separator} {key} -{redirect}`"
        ))
    }
}

fn if_match(text: &str) -> Result<Condition, String> {
    if text == "*" {
        return Ok(Condition::Exists);
    }
    let digits = text.trim_matches('"');
    digits
        .parse()
        .map(Condition::Revision)
        .map_err(|_| "expected a revision or *".to_owned())
}

pub(crate) async fn put(session: &Session, args: &PutArgs) -> Result<(), CliError> {
    let value = args.value(session)?;
    let options = PutOptions {
        ttl: args.ttl,
        lease: args.lease,
        condition: if args.if_absent {
            Condition::Absent
        } else {
            args.if_match.unwrap_or_default()
        },
        prev: args.prev,
    };
    let put = session.client.put_with(key(&args.key)?, value, &options).await?;
    if let Some(hint) = args.file_hint(session) {
        output::warn(&hint);
    }
    match session.format {
        Format::Json => output::json(&put),
        Format::Plain if args.prev => match &put.prev {
            Some(prev) => output::value(&prev.value),
            None => Ok(()),
        },
        Format::Plain => print(&format!("revision {}\n", put.revision)),
        Format::Table if args.prev => {
            let was = |text: fn(&KeyValue) -> String| put.prev.as_ref().map_or_else(|| "-".to_owned(), text);
            output::row(
                ["REVISION", "CREATED", "PREVIOUS REVISION", "PREVIOUS VALUE"],
                [
                    put.revision.to_string(),
                    put.created.to_string(),
                    was(|kv| kv.mod_revision.to_string()),
                    was(|kv| shortened(&kv.value)),
                ],
            )
        }
        Format::Table => output::row(["REVISION", "CREATED"], [put.revision.to_string(), put.created.to_string()]),
    }
}

pub(crate) async fn get(session: &Session, args: &GetArgs) -> Result<(), CliError> {
    let typed = match args.keys.as_slice() {
        [_, _, ..] if args.prefix.is_given() => return Err(CliError::usage("specify either keys or a prefix: see --help")),
        [_, _, ..] if args.wait.is_some() => return Err(CliError::usage("--wait supports only one key")),
        keys @ [_, _, ..] => return get_several(session, keys, args.revision).await,
        keys => match args.prefix.or_key(keys.first())? {
            Keys::One(key) => key,
            Keys::Prefix(prefix) => return get_prefix(session, prefix, args.revision).await,
        },
    };
    let key = key(typed)?;
    let found = match args.wait {
        Some(wait) => match session.client.wait(key, args.since, wait).await? {
            Waited::Changed(kv) => Some(kv),
            Waited::Absent => None,
            Waited::TimedOut => {
                let hint = missing::watch_hint(session, key).await;
                let hint = hint.map(|hint| format!(" ({hint} with metcd watch)")).unwrap_or_default();
                return Err(CliError::NotMet(format!("the key did not change before --wait expired{hint}")));
            }
        },
        None => session.client.get_with(key, &get_at(args.revision)).await?,
    };
    let Some(kv) = found else {
        return Err(no_such_key(session, key, args.revision).await);
    };
    match session.format {
        Format::Plain => output::value(&kv.value),
        Format::Json => output::json(&kv),
        Format::Table => table(&[kv]),
    }
}

/// Reads the keys at one revision and prints them like `ls --values`.
async fn get_several(session: &Session, keys: &[OsString], mut revision: Option<u64>) -> Result<(), CliError> {
    let (mut found, mut absent) = (Vec::new(), Vec::new());
    for typed in keys {
        let key = key(typed)?;
        let only = Range::Between {
            start: Some(key.to_vec()),
            end: Some([key, b"\0"].concat()),
        };
        let options = ListOptions {
            revision,
            ..ListOptions::default()
        };
        let page = session.client.list(&only, &options).await?;
        revision = revision.or(Some(page.revision));
        if page.kvs.is_empty() {
            absent.push(key);
        }
        found.extend(page.kvs);
    }
    print_all(session, true, revision.unwrap_or_default(), found.len() as u64, &found)?;
    if absent.is_empty() {
        return Ok(());
    }
    let mut names = Vec::new();
    for (number, key) in absent.into_iter().enumerate() {
        names.push(session.key_as_typed(key));
        if number < HINTED_KEYS
            && let Some(hint) = missing::prefix_hint(session, key, Lookup::Keys(revision)).await
        {
            names[number] += &format!(" ({hint})");
        }
    }
    Err(CliError::NotMet(format!("no such key: {}", names.join(", "))))
}

async fn get_prefix(session: &Session, typed: &OsStr, revision: Option<u64>) -> Result<(), CliError> {
    let options = ListOptions {
        revision,
        ..ListOptions::default()
    };
    match list(session, &prefix(Some(typed)), options).await? {
        0 => Err(CliError::NotMet(format!(
            "no keys with the prefix {}{}",
            session.key_as_typed(bytes(typed)),
            wildcard_hint(bytes(typed)).map(|hint| format!(" ({hint})")).unwrap_or_default()
        ))),
        _ => Ok(()),
    }
}

async fn no_such_key(session: &Session, key: &[u8], revision: Option<u64>) -> CliError {
    let (typed, hint) = (session.key_as_typed(key), missing::hint(session, key, Lookup::Keys(revision)).await);
    CliError::NotMet(format!("no such key: {typed}{hint}"))
}

pub(crate) async fn del(session: &Session, args: &DelArgs) -> Result<(), CliError> {
    let keys = args.prefix.or_key(args.key.as_ref())?;
    let (mut first_revision, start) = (None, std::time::Instant::now());
    let deleted = match keys {
        Keys::Prefix(typed) => {
            let range = prefix(Some(typed));
            consent::require_yes(bytes(typed), args.yes, "deletes all keys")?;
            if !args.yes {
                consent::confirm_deletion(session, &range).await?;
            }
            let deleted = if args.batches {
                let (deleted, first) = delete_batches::delete(session, bytes(typed)).await?;
                first_revision = Some(first);
                deleted
            } else {
                session
                    .client
                    .delete_range(&if typed.is_empty() { Range::all() } else { range.clone() })
                    .await
                    .map_err(|error| delete_batches::with_remedy(error, bytes(typed)))?
            };
            warn_of_unmatched_wildcard(&range, deleted.deleted);
            deleted
        }
        Keys::One(typed) => {
            let (key, condition) = (key(typed)?, args.if_match.unwrap_or_default());
            match session.client.delete(key, condition).await? {
                Some(deleted) => deleted,
                None => return Err(no_such_key(session, key, None).await),
            }
        }
    };
    match (session.format, &keys) {
        (Format::Json, _) => output::json(&deleted),
        (Format::Plain, Keys::Prefix(_)) => print(&format!("deleted {}, revision {}\n", deleted.deleted, deleted.revision)),
        (Format::Plain, Keys::One(_)) => print(&format!("revision {}\n", deleted.revision)),
        (Format::Table, _) => output::row(["REVISION", "DELETED"], [deleted.revision.to_string(), deleted.deleted.to_string()]),
    }?;
    if let Keys::Prefix(typed) = keys
        && deleted.deleted > 0
    {
        undo::print_hint(session, bytes(typed), first_revision.unwrap_or(deleted.revision), start).await;
    }
    Ok(())
}

pub(crate) fn table(kvs: &[KeyValue]) -> Result<(), CliError> {
    let mut table = Table::new(&["KEY", "REVISION", "VERSION", "LEASE", "SIZE", "VALUE"]);
    for kv in kvs {
        table.row([
            visible(&kv.key, false),
            kv.mod_revision.to_string(),
            kv.version.to_string(),
            kv.lease.map_or_else(|| "-".to_owned(), |lease| lease.to_string()),
            size(kv.value.len() as u64),
            shortened(&kv.value),
        ]);
    }
    table.print()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_value_is_truncated_at_a_character_boundary() {
        assert_eq!(shortened("ä".repeat(60).as_bytes()), "ä".repeat(60));
        assert_eq!(shortened("ä".repeat(61).as_bytes()), format!("{}…", "ä".repeat(60)));
    }
}
