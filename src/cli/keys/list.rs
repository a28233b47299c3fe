//! `metcd ls`, and the output of key lists.

use std::ffi::OsString;

use clap::Args;
use metcd_client::v1::{Fields, Selected};
use metcd_client::{KeyValue, ListOptions, Range};
use serde::Serialize;
use serde_json::json;

use super::kv::table;
use crate::cli::client::Session;
use crate::cli::client::args::{PrefixFlag, bytes, warn_of_unmatched_wildcard};
use crate::cli::io::output::{self, Format, push_key, push_visible};
use crate::cli::{CliError, print_bytes};

/// Keys per request.
const PAGE: u64 = 1000;

/// `metcd ls`
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  metcd ls\n  metcd ls session/ --limit 10\n  metcd ls session/ --count\n  metcd ls --start a --end m\n  \
                        metcd ls --output table"
)]
pub(crate) struct LsArgs {
    /// Key prefix [default: all keys].
    #[arg(value_name = "PREFIX", conflicts_with_all = ["start", "end"])]
    begins: Option<OsString>,
    #[command(flatten)]
    prefix: PrefixFlag,
    /// Start of the key range (inclusive).
    #[arg(long, value_name = "KEY", conflicts_with = "prefix")]
    start: Option<OsString>,
    /// End of the key range (exclusive).
    #[arg(long, value_name = "KEY", conflicts_with = "prefix")]
    end: Option<OsString>,
    /// Maximum number of keys.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Read at this revision.
    #[arg(long, value_name = "N")]
    revision: Option<u64>,
    /// Sort in descending order.
    #[arg(long)]
    desc: bool,
    /// Print only the number of keys.
    #[arg(long, conflicts_with = "limit")]
    count: bool,
    /// Include the values. The plain format separates key and value with a tab.
    #[arg(long)]
    values: bool,
}

impl LsArgs {
    fn range(&self) -> Result<Range, CliError> {
        if self.start.is_some() || self.end.is_some() {
            let bound = |key: &Option<OsString>| key.as_ref().map(|key| bytes(key).to_vec());
            let (start, end) = (bound(&self.start), bound(&self.end));
            return Ok(Range::Between { start, end });
        }
        self.prefix.or_all(self.begins.as_ref())
    }
}

pub(crate) async fn ls(session: &Session, args: &LsArgs) -> Result<(), CliError> {
    let options = ListOptions {
        limit: args.limit,
        after: None,
        revision: args.revision,
        keys_only: !args.values,
        count_only: args.count,
        descending: args.desc && !args.count,
    };
    let range = args.range()?;
    let count = list(session, &range, options).await?;
    warn_of_unmatched_wildcard(&range, count);
    Ok(())
}

/// Prints the keys. Returns the number of keys in the range.
pub(crate) async fn list(session: &Session, range: &Range, mut options: ListOptions) -> Result<u64, CliError> {
    let (limit, values) = (options.limit, !options.keys_only);
    let mut left = limit.unwrap_or(u64::MAX);
    options.limit = (!options.count_only).then_some(left.min(PAGE));
    options.keys_only &= session.format != Format::Table;
    let mut all = Vec::new();
    loop {
        let page = session.client.list(range, &options).await?;
        if options.count_only {
            return count(session, page.revision, page.count).map(|()| page.count);
        }
        left = left.saturating_sub(page.kvs.len() as u64);
        if session.format == Format::Plain {
            print_plain(&page.kvs, values)?;
        } else {
            all.extend(page.kvs);
        }
        if left == 0 || page.next.is_none() {
            if session.format != Format::Plain {
                print_all(session, values, page.revision, page.count, &all)?;
            }
            // JSON has the count.
            if session.format != Format::Json
                && let Some(hint) = not_all(limit, page.count)
            {
                output::warn(&hint);
            }
            return Ok(page.count);
        }
        options.limit = Some(left.min(PAGE));
        options.after = page.next;
    }
}

/// Returns a hint if the limit truncated the list.
fn not_all(limit: Option<u64>, count: u64) -> Option<String> {
    let limit = limit.filter(|limit| *limit < count)?;
    Some(format!("{limit} of {count} keys: raise or omit --limit to see more"))
}

fn count(session: &Session, revision: u64, count: u64) -> Result<(), CliError> {
    let json = json!({"revision": revision, "count": count});
    session.show(&json, &count.to_string(), [("REVISION", &revision), ("COUNT", &count)])
}

fn print_plain(kvs: &[KeyValue], values: bool) -> Result<(), CliError> {
    if !values {
        let mut out = Vec::new();
        kvs.iter().for_each(|kv| push_key(&mut out, &kv.key));
        return print_bytes(&out);
    }
    let mut out = String::new();
    for kv in kvs {
        push_visible(&mut out, &kv.key, false);
        out.push('\t');
        push_visible(&mut out, &kv.value, false);
        out.push('\n');
    }
    output::print_styled(&out)
}

#[derive(Serialize)]
struct ListJson<'a> {
    revision: u64,
    count: u64,
    kvs: Vec<Selected<'a>>,
}

/// Prints keys that were already fetched.
pub(crate) fn print_all(session: &Session, values: bool, revision: u64, count: u64, all: &[KeyValue]) -> Result<(), CliError> {
    match session.format {
        Format::Plain => print_plain(all, values),
        Format::Table => table(all),
        Format::Json => {
            // An omitted value must not be mistaken for an empty value.
            let fields = if values { Fields::All } else { Fields::WithoutValue };
            let kvs = all.iter().map(|kv| Selected(kv, fields)).collect();
            output::json(&ListJson { revision, count, kvs })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_list_has_a_hint() {
        assert_eq!(not_all(None, 5), None);
        assert_eq!(not_all(Some(5), 5), None);
        assert!(not_all(Some(2), 5).is_some_and(|hint| hint.starts_with("2 of 5 keys")));
    }
}
