//! Adapts the advice in messages to etcd's command line, which has other flags. Its operators use etcdctl, which reads member IDs as
//! hexadecimal.
//!
//! Messages are written for `metcd serve`. The log, the error at the exit and the responses that contain advice all pass [`adapt`].

use std::sync::atomic::{AtomicBool, Ordering};

/// Matches a decimal member ID, and is replaced with its hexadecimal form.
const ID: &str = "{id}";

macro_rules! rejoin {
    ($before:literal) => {
        concat!(
            $before,
            "run `etcdctl member add`, and start this member with an empty data directory and --initial-cluster-state=existing"
        )
    };
}

/// Phrases and their replacements, which are applied in this order. They contain no character that JSON escapes.
#[rustfmt::skip]
const PHRASES: &[(&str, &str)] = &[
    // A member that must join again.
    ("knows member {id} with another", "knows member {id} with another"),
    ("knows member {id} as removed", "knows member {id} as removed"),
    ("member {id}, which was removed", "member {id}, which was removed"),
    ("member {id} was removed from the cluster and", "member {id} was removed from the cluster and"),
    ("that member {id} acknowledged", "that member {id} acknowledged"),
    ("(metcd member remove {id})", "(`etcdctl member remove {id}`)"),
    ("`metcd member remove {id}`", "`etcdctl member remove {id}`"),
    ("directory: remove the member, then", "directory: run `etcdctl member remove` with its ID from `etcdctl member list`, then"),
    ("start this member with a new ID and --join", rejoin!("")),
    ("start with an empty directory, a new ID and --join", rejoin!("")),
    ("start it with an empty directory, a new ID and --join", rejoin!("")),
    ("start with an empty data directory, a new ID and --join", rejoin!("")),
    ("start this member with an empty data directory and --join", rejoin!("run `etcdctl member remove` if this member is listed, ")),
    ("start it with --join CLIENT_URL instead of --member, and with a new ID if that cluster has used this ID", rejoin!("")),
    (" and start it with --join CLIENT_URL", rejoin!(", run `etcdctl member remove` if this member is listed, ")),
    ("with --id {id} --join CLIENT_URL, or with etcd's ", "with "),
    ("`metcd member add` or ", ""),
    ("with an empty data directory and --join, or", "with an empty data directory and --initial-cluster-state=existing after `etcdctl member add`, or"),
    ("and --join instead of --member, or restart this member without --member", "and --initial-cluster-state=existing after `etcdctl member add`, or list only this member in --initial-cluster"),
    // Only a variable sets `cluster.join`.
    ("--join (cluster.join)", "cluster.join"),
    ("at a --join URL", "at a URL of cluster.join"),
    ("remove --join", "remove cluster.join"),
    ("remove it or --join", "remove it or cluster.join"),
    ("--join requires", "cluster.join requires"),
    ("select a cluster with --join", "list the members of only one in --initial-cluster"),
    ("--set cluster.join_ca=", "METCD__CLUSTER__JOIN_CA="),
    ("--set 'http.allowed_hosts=", "METCD__HTTP__ALLOWED_HOSTS='"),
    ("--set http.allowed_origins=", "--cors="),
    // Flags.
    ("--join", "--initial-cluster-state=existing"),
    ("all three with --member", "all three in --initial-cluster"),
    ("--member list", "--initial-cluster"),
    ("--member", "--initial-cluster"),
    ("specify --id", "list its --name in --initial-cluster"),
    ("node.id (--id)", "node.id"),
    ("--listen-client", "--listen-client-urls"),
    ("Choose another with listen.extra_client_urls", "Choose another with --listen-client-urls"),
    ("Choose another with listen.metrics_urls", "Choose another with --listen-metrics-urls"),
    ("--listen-peer", "--listen-peer-urls"),
    ("--advertise-client-url", "--advertise-client-urls"),
    ("--advertise-peer-url", "--initial-advertise-peer-urls"),
    // Commands.
    ("run `metcd recover` on one of them", "start one of them with --force-new-cluster"),
    ("`metcd recover` has replaced", "--force-new-cluster or a recovery has replaced"),
    ("`metcd recover` was run", "--force-new-cluster or a recovery was used"),
    ("(`metcd snapshot restore`)", "(`etcdutl snapshot restore`)"),
    ("the same `metcd snapshot restore`", "the same `etcdutl snapshot restore`"),
    ("repeat `metcd snapshot restore`", "repeat `etcdutl snapshot restore`"),
    ("`metcd snapshot save`", "`etcdctl snapshot save`"),
    ("`metcd member update`", "`etcdctl member update`"),
    ("`metcd auth enable`", "`etcdctl auth enable`"),
    ("`metcd status`", "`etcdctl endpoint status --cluster`"),
    ("`metcd compact --all`", "`etcdctl compact REVISION`"),
];

static IS_FOR_ETCD: AtomicBool = AtomicBool::new(false);

/// Notes that this process has etcd's command line.
pub(crate) fn use_etcds_command_line() {
    IS_FOR_ETCD.store(true, Ordering::Relaxed);
}

/// Returns the message for the command line of this process.
pub(crate) fn adapt(message: String) -> String {
    match IS_FOR_ETCD.load(Ordering::Relaxed) {
        true => for_etcd(message),
        false => message,
    }
}

fn for_etcd(message: String) -> String {
    PHRASES.iter().fold(message, |message, (phrase, replacement)| {
        let (start, end) = phrase.split_once(ID).map_or((*phrase, None), |(start, end)| (start, Some(end)));
        match message.contains(start) {
            true => replace(&message, start, end, replacement),
            false => message,
        }
    })
}

/// Replaces `start`. With `end`, an ID and that text must follow.
fn replace(message: &str, start: &str, end: Option<&str>, replacement: &str) -> String {
    let (mut adapted, mut rest) = (String::new(), message);
    while let Some((before, after)) = rest.split_once(start) {
        let found = match end {
            Some(end) => {
                let (digits, after) = after.split_at(after.bytes().take_while(u8::is_ascii_digit).count());
                let id = digits.parse::<u64>().ok();
                id.zip(after.strip_prefix(end))
                    .map(|(id, after)| (replacement.replace(ID, &format!("{id:x}")), after))
            }
            // The start of a longer flag, such as `--listen-peer-urls`.
            None if start.ends_with(char::is_alphabetic) && after.starts_with(|next: char| next == '-' || next.is_alphabetic()) => None,
            None => Some((replacement.to_owned(), after)),
        };
        adapted += before;
        adapted += found.as_ref().map_or(start, |(text, _)| text);
        rest = found.map_or(after, |(_, after)| after);
    }
    adapted + rest
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// Appends the lines of code, with 26 for each member ID.
    fn read_code(path: &Path, code: &mut String) {
        if path.is_dir() {
            return path.read_dir().unwrap().for_each(|entry| read_code(&entry.unwrap().path(), code));
        }
        if path.extension().is_some_and(|extension| extension == "rs") && !path.ends_with("tests.rs") && !path.ends_with("advice.rs") {
            let text = std::fs::read_to_string(path).unwrap();
            let lines = text.split("#[cfg(test)]\nmod tests {").next().unwrap().lines().map(str::trim_start);
            let lines: String = lines.filter(|line| !line.starts_with("//")).flat_map(|line| [line, "\n"]).collect();
            *code += &lines.replace("\\\n", "").replace(ID, "26");
        }
    }

    fn code_of(paths: &str) -> String {
        let mut code = String::new();
        for path in paths.split(' ') {
            read_code(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src").join(path), &mut code);
        }
        code
    }

    #[test]
    fn no_message_of_a_member_keeps_a_flag_that_etcd_lacks() {
        let code = code_of("resources server datadir replication recovery/start.rs config/check.rs config/witness.rs api/router");
        for line in code.lines().map(|line| for_etcd(line.to_owned())) {
            let mut words = line.split(|c: char| c != '-' && !c.is_alphabetic());
            let flags = "--join --member --id --set --listen-peer --listen-client --advertise-peer-url --advertise-client-url";
            assert!(!words.any(|word| flags.split(' ').any(|flag| flag == word)), "{line}");
        }
    }

    #[test]
    fn each_phrase_is_in_a_message() {
        let code = code_of("resources server datadir replication config api/router");
        for (phrase, _) in PHRASES.iter().filter(|(phrase, _)| !phrase.starts_with("Choose another")) {
            assert!(
                code.contains(&phrase.replace(ID, "26")) || *phrase == "--advertise-client-url",
                "{phrase}"
            );
        }
    }

    #[test]
    fn ids_become_hexadecimal_and_flags_of_etcd_stay() {
        let adapted = for_etcd("Run `metcd member remove 26`, set --listen-peer or --listen-peer-urls, --advertise-client-urls".into());
        assert_eq!(
            adapted,
            "Run `etcdctl member remove 1a`, set --listen-peer-urls or --listen-peer-urls, --advertise-client-urls"
        );
    }
}
