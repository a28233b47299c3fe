//! Equivalents of the commands and flags of other tools, for error messages. Unlike spelling suggestions, an equivalent can be a command
//! that changes data, because the intent is clear. Equivalents are never executed.

/// Commands of etcdctl, consul, redis-cli and other tools, with their metcd equivalents.
const COMMANDS: &[(&str, &str)] = &[
    // These match uppercase input.
    ("get", "get KEY"),
    ("put", "put KEY VALUE"),
    ("del", "del KEY"),
    // Common synonyms
    ("set", "put KEY VALUE"),
    ("write", "put KEY VALUE"),
    ("delete", "del KEY"),
    ("remove", "del KEY"),
    ("rm", "del KEY"),
    ("read", "get KEY"),
    ("cat", "get KEY"),
    ("list", "ls [PREFIX]"),
    ("dir", "ls [PREFIX]"),
    ("find", "ls [PREFIX]"),
    ("keys", "ls [PREFIX]"),
    ("members", "member list"),
    ("nodes", "member list"),
    ("join", "serve --join URL"),
    ("start", "serve"),
    ("server", "serve"),
    ("backup save", "snapshot save FILE"),
    ("backup create", "snapshot save FILE"),
    ("restore", "snapshot restore FILE --data-dir DIR"),
    ("dump", "export"),
    ("load", "import FILE"),
    ("benchmark", "bench mixed"),
    // etcdctl
    ("endpoint", "status"),
    ("endpoint health", "health"),
    ("endpoint status", "status"),
    ("endpoint hashkv", "hash"),
    ("cluster-health", "health"),
    ("mk", "put KEY VALUE --if-absent"),
    ("mkdir", "put KEY VALUE"),
    ("update", "put KEY VALUE --if-match '*'"),
    ("compaction", "compact REVISION"),
    ("move-leader", "leader transfer ID"),
    ("lease timetolive", "lease show ID"),
    ("lease keep-alive", "lease keepalive ID --forever"),
    ("alarm", "status"),
    ("check perf", "bench put"),
    ("make-mirror", "import --from-etcd URL --endpoints URL"),
    // consul
    ("kv", "get KEY"),
    ("kv get", "get KEY|--prefix PREFIX"),
    ("kv put", "put KEY VALUE"),
    ("kv delete", "del KEY|--prefix PREFIX"),
    ("kv list", "ls [PREFIX]"),
    ("kv export", "export [PREFIX]"),
    ("kv import", "import FILE"),
    ("agent", "serve"),
    ("info", "status"),
    ("operator", "member list"),
    ("operator raft list-peers", "member list"),
    ("operator raft remove-peer", "member remove ID"),
    ("operator raft transfer-leader", "leader transfer ID"),
    ("session", "lease list"),
    ("acl token create", "token new NAME"),
    ("user get", "user list"),
    ("user delete", "user remove NAME"),
    ("user grant-role", "user grant NAME ROLE"),
    ("user revoke-role", "user revoke NAME ROLE"),
    ("role get", "role list"),
    ("role delete", "role remove ROLE"),
    ("role grant-permission", "role grant ROLE readwrite --prefix PREFIX"),
    ("role revoke-permission", "role revoke ROLE --prefix PREFIX"),
    // redis-cli
    ("ping", "health"),
    ("exists", "get KEY"),
    ("type", "get KEY -o json"),
    ("strlen", "get KEY -o table"),
    ("mget", "get KEY KEY"),
    ("getset", "put KEY VALUE --prev"),
    ("getdel", "del KEY"),
    ("unlink", "del KEY"),
    ("setnx", "put KEY VALUE --if-absent"),
    ("setex", "put KEY VALUE --ttl 30s"),
    ("psetex", "put KEY VALUE --ttl 500ms"),
    ("expire", "put KEY VALUE --ttl 30s"),
    ("pexpire", "put KEY VALUE --ttl 500ms"),
    ("persist", "put KEY VALUE"),
    ("ttl", "get KEY -o json, which names the lease, then metcd lease show ID"),
    ("pttl", "get KEY -o json, which names the lease, then metcd lease show ID"),
    ("incr", "get KEY -o json, then metcd put KEY VALUE --if-match REVISION"),
    ("decr", "get KEY -o json, then metcd put KEY VALUE --if-match REVISION"),
    ("incrby", "get KEY -o json, then metcd put KEY VALUE --if-match REVISION"),
    ("append", "get KEY -o json, then metcd put KEY VALUE --if-match REVISION"),
    ("mset", "txn"),
    ("multi", "txn"),
    ("exec", "txn"),
    ("hset", "put KEY/FIELD VALUE"),
    ("hget", "get KEY/FIELD"),
    ("hgetall", "get --prefix KEY/"),
    ("hdel", "del KEY/FIELD"),
    ("scan", "ls [PREFIX]"),
    ("dbsize", "ls --count"),
    ("flushall", "del --prefix ''"),
    ("flushdb", "del --prefix ''"),
    ("subscribe", "watch KEY"),
    ("psubscribe", "watch --prefix PREFIX"),
    ("monitor", "watch --prefix ''"),
    ("save", "snapshot save FILE"),
    ("bgsave", "snapshot save FILE"),
    ("cluster", "status"),
    ("cluster nodes", "member list"),
    ("cluster info", "status"),
    ("config get", "config show"),
    ("config list", "config show"),
];

/// Commands without an equivalent, with an explanation.
const NO_COMMAND: &[(&str, &str)] = &[
    ("auth", "to authenticate, set METCD_TOKEN to the output of metcd login NAME"),
    ("acl", "manage users and permissions with metcd user and metcd role"),
    ("defrag", "not needed: disk space is reused after a compaction"),
    ("select", "there is one key space: separate applications by key prefixes"),
    ("shutdown", "stop the server with SIGTERM or Ctrl-C"),
    ("stop", "stop the server with SIGTERM or Ctrl-C"),
    ("restart", "stop the server with SIGTERM or Ctrl-C, then start it again"),
];

/// Equivalents of client flags and of the options of the Redis command SET.
const FLAGS: &[(&str, &str)] = &[
    ("-w", "--output json"),
    ("--write-out", "--output json"),
    ("--json", "--output json"),
    ("--format", "--output json"),
    ("--rev", "--revision, for a watch --from-revision"),
    ("--prev-kv", "--prev"),
    ("--keys-only", "the command metcd ls PREFIX"),
    ("--count-only", "the command metcd ls PREFIX --count"),
    ("--from-key", "the command metcd ls --start KEY"),
    ("--print-value-only", "the default output of get"),
    ("--raw", "the default output of get"),
    ("--order", "ls --desc"),
    ("--sort-by", "ls --desc, which sorts by key"),
    ("--consistency", "--serializable"),
    ("--command-timeout", "--timeout"),
    ("--dial-timeout", "--timeout"),
    ("--host", "--endpoints http://HOST:PORT"),
    ("--peer-urls", "--peer-url"),
    ("-recurse", "--prefix"),
    ("--recurse", "--prefix"),
    ("--recursive", "--prefix"),
    ("-r", "--prefix"),
    ("-keys", "the command metcd ls PREFIX"),
    ("-cas", "--if-match REVISION"),
    ("ex", "--ttl 10s"),
    ("px", "--ttl 500ms"),
    ("nx", "--if-absent"),
    ("xx", "--if-match '*'"),
];

/// Equivalents of server flags.
const SERVER_FLAGS: &[(&str, &str)] = &[
    ("--port", "--listen-client 127.0.0.1:PORT"),
    ("--host", "--listen-client IP:3379"),
    ("--bind", "--listen-client IP:3379"),
    ("--listen", "--listen-client IP:3379"),
    ("--listen-client-urls", "--listen-client IP:3379"),
    ("--listen-peer-urls", "--listen-peer IP:3380"),
    ("--advertise-client-urls", "--advertise-client-url URL"),
    ("--initial-advertise-peer-urls", "--advertise-peer-url URL"),
    ("--initial-cluster", "--member ID=PEER_URL, once per member"),
    ("--initial-cluster-state", "--join CLIENT_URL, for a joining member"),
    ("--initial-cluster-token", "--set cluster.name=NAME"),
    ("--retry-join", "--join CLIENT_URL"),
    ("--config-file", "--config FILE"),
    ("--dir", "--data-dir DIR"),
    ("--log-level", "--set log.level=info"),
    ("--cert-file", "--set tls.client.cert=FILE"),
    ("--key-file", "--set tls.client.key=FILE"),
];

/// Synonyms of subcommands, with the candidates in order of preference.
const SUBCOMMANDS: &[(&str, &[&str])] = &[
    ("ls", &["list"]),
    ("get", &["show", "list"]),
    ("info", &["show", "status", "list"]),
    ("create", &["new", "add", "grant", "save"]),
    ("new", &["add", "grant", "save"]),
    ("rm", &["remove", "revoke"]),
    ("del", &["remove", "revoke"]),
    ("delete", &["remove", "revoke"]),
];

/// Returns the equivalent of the longest known prefix of `words`.
pub(crate) fn command(words: &[String]) -> Option<&'static str> {
    (1..=words.len()).rev().find_map(|count| {
        let typed = words.get(..count)?.join(" ");
        COMMANDS.iter().find(|(elsewhere, _)| *elsewhere == typed).map(|(_, here)| *here)
    })
}

/// Returns the explanation for a command without an equivalent.
pub(crate) fn no_command(typed: &str) -> Option<&'static str> {
    NO_COMMAND.iter().find(|(elsewhere, _)| *elsewhere == typed).map(|(_, why)| *why)
}

/// Returns the command name in `usage`, without flags, placeholders and remarks.
pub(crate) fn name(usage: &str) -> &str {
    let is_name = |word: &str| word.bytes().all(|byte| byte.is_ascii_lowercase());
    let mut end = 0;
    for word in usage.split(' ').take_while(|word| is_name(word)) {
        end += word.len() + 1;
    }
    usage.get(..end.saturating_sub(1)).unwrap_or(usage)
}

/// Returns the subcommand in `names` that is a synonym of `typed`.
pub(crate) fn subcommand(typed: &str, names: &[&str]) -> Option<&'static str> {
    let (_, meant) = SUBCOMMANDS.iter().find(|(elsewhere, _)| *elsewhere == typed)?;
    meant.iter().copied().find(|meant| names.contains(meant))
}

/// Returns the equivalent of a flag. `of_server` selects the server flags.
pub(crate) fn flag(typed: &str, of_server: bool) -> Option<&'static str> {
    let typed = typed.to_ascii_lowercase();
    let flags = if of_server { SERVER_FLAGS } else { FLAGS };
    flags.iter().find(|(elsewhere, _)| *elsewhere == typed).map(|(_, here)| *here)
}

#[cfg(test)]
pub(crate) fn usages() -> impl Iterator<Item = &'static str> {
    COMMANDS.iter().map(|(_, here)| *here)
}
