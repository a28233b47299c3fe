//! Runs every command on a terminal with keys, values, names, labels and paths that contain control characters.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use super::listed;
use crate::support::{OFFLINE, Server, TIMEOUT};
use crate::terminal::Terminal;

/// The server rejects control characters in names.
const NAME: &str = "n\u{202e}\u{2066}";
/// Sets the title of the terminal. Also contains DEL and a C1 character.
const VALUE: &str = "v\x1b]0;t\x07\x7f\u{9b}\u{202e}";
const FORBIDDEN: [&str; 7] = ["\x1b]", "\x07", "\x7f", "\u{9b}", "\u{202e}", "\u{2066}", "\nforged"];
/// The notations of U+202E.
const ESCAPED: [&str; 3] = [r"\u{202e}", r"\u202e", r"\xe2\x80\xae"];

/// Each command with a script that makes it print hostile text, in the order in which they run. `$c` is the command, `$N` a name, `$V` a
/// value, and `$K` a key with a newline. `m` runs metcd, and `each` runs it in every format. A command that prints no stored text gets the
/// text as an invalid argument.
const SCRIPTS: &[(&str, &str)] = &[
    ("lease grant", r#"lease=$(m $c 1h); m $c "$N""#),
    (
        "put",
        r#"m $c "$K" "$V" --lease $lease; each $c "$K" "$V$V" --prev --lease $lease; m $c "$K" v --if-absent"#,
    ),
    (
        "get",
        r#"each $c "$K"; m $c "$K" "$K"x; m $c --prefix v; m $c "$K "; m $c --prefix "$K*""#,
    ),
    ("ls", r#"each $c; each $c --values"#),
    ("watch", r#"each $c --prefix v --from-revision 2 --count 2 --prev"#),
    ("du", r#"each $c; m $c --snapshot "$K""#),
    (
        "top",
        r#"until [ -e measured ]; do m get "$K" > /dev/null; done & m $c --duration 500ms; touch measured; wait; m $c --sort "$N""#,
    ),
    ("quota set", r#"each $c "$K" 1; m put "$K" v"#),
    ("quota list", r#"each $c"#),
    ("quota remove", r#"m $c "$K""#),
    ("log", r#"each $c "$K""#),
    ("diff", r#"m $c "$K" 2; each $c --prefix v 1; m log --prefix v --patch"#),
    (
        "sync",
        r#"mkdir source; echo "$V" > "source/$K"; each $c source --prefix "$K/" --dry-run; m $c "$K"x --prefix a/"#,
    ),
    ("revert", r#"each $c 2 --dry-run"#),
    ("mirror", r#"m $c --prefix '' --yes --directory mirrored --once"#),
    ("txn", r#"each $c '{"then":[{"get":{"prefix":"v"}}]}'; m $c "{\"$N\":1}""#),
    ("lease show", r#"each $c $lease"#),
    ("export", r#"m $c; m $c --file "$K""#),
    ("import", r#"m $c "$K"x; echo "{\"key\":\"$N\",\"$N\":1}" | m $c"#),
    ("restore", r#"m $c "$K"x --revision 2"#),
    ("del", r#"m $c "$K"x; m put "$K"x v; m $c --prefix "$K"x"#),
    (
        "lock",
        r#"m $c "$K" -- "$METCD" $TIMEOUT $c "$K" --wait 0s -- true; m $c l -- "$N""#,
    ),
    (
        "elect",
        r#"m $c e "$V" -- "$METCD" $TIMEOUT $c e; m $c e "$K" -- "$METCD" $TIMEOUT $c e other --wait 0s"#,
    ),
    ("run", r#"m $c --prefix "$K" -- true; m $c --prefix "$N" -- true"#),
    (
        "register",
        r#"m $c "$K".up "$V" --check 'touch checked; false' -- sh -c 'until rm checked; do sleep 1; done; until [ -e checked ]; do sleep 1; done'"#,
    ),
    ("shell", r#"printf 'ls\nget %s\n%s\n' "$N" "$N" | m $c"#),
    ("member update", r#"each $c 1 --name "$N""#),
    ("member list", r#"each $c"#),
    ("status", r#"each $c"#),
    ("role add", r#"m $c "$N"; m $c "$N""#),
    ("role grant", r#"m $c "$N" read "$K"; m $c "$N" read "$K"/"#),
    ("role list", r#"each $c"#),
    ("role revoke", r#"m $c "$N" "$K"x"#),
    ("user add", r#"m $c "$N"; m $c "$K""#),
    ("user grant", r#"m $c "$N" "$N""#),
    ("user certificate", r#"m $c "$N""#),
    ("user password", r#"echo a-long-password | m $c "$N""#),
    ("user list", r#"each $c"#),
    ("token new", r#"m $c "$N" --label "$K" -o table"#),
    ("token list", r#"each $c"#),
    ("token remove", r#"m $c "$K"; m $c 1 --timeout "$N""#),
    ("auth check", r#"each $c write "$K" --user "$N""#),
    ("login", r#"echo a-long-password | m $c "$N" -o table"#),
    ("user revoke", r#"m $c "$N" "$N"; m $c "$N" "$K""#),
    ("role remove", r#"m $c "$N""#),
    ("user remove", r#"m $c "$N""#),
    ("snapshot save", r#"m $c "$K".snap; m $c "$K"/absent"#),
    ("snapshot status", r#"each $c "$K".snap; m $c "$K""#),
    ("snapshot restore", r#"m $c "$K".snap --data-dir "$N".data"#),
    ("recover", r#"m $c --force-new-cluster --data-dir "$N".absent"#),
    ("cert new", r#"m $c "$N".certs --member 1=https://127.0.0.1:3380 --client "$N""#),
    ("cert show", r#"each $c "$N.certs/clients/$N/cert.pem""#),
    ("cert revoke", r#"m $c "$N".certs "$N.certs/clients/$N/cert.pem""#),
    ("cert secret", r#"m $c "$K""#),
    (
        "config check",
        r#"printf '[node]\n"%s" = 1\nid = "%s"\n' "$N" "$N" > "$K".toml; m $c "$K".toml"#,
    ),
    ("config show", r#"m $c --name "$N""#),
    ("serve", r#"m $c --config "$K".toml"#),
    ("witness", r#"m $c --config "$K".toml"#),
    ("etcd", r#"m $c --config-file "$K".absent"#),
];

/// Commands that get `$K` as a missing directory.
const OF_DIRECTORIES: [&str; 5] = ["backup list", "backup restore", "backup verify", "wal dump", "wal verify"];

/// Commands whose results contain no text of users. They get `$N` as an invalid flag value.
const WITHOUT_TEXT: &[&str] = &[
    "auth disable",
    "auth enable",
    "auth status",
    "bench get",
    "bench mixed",
    "bench put",
    "bench watch",
    "compact",
    "completions",
    "hash",
    "health",
    "leader show",
    "leader transfer",
    "lease keepalive",
    "lease list",
    "lease revoke",
    "logout",
    "member add",
    "member promote",
    "member remove",
    "member replace",
    "version",
];

const PRELUDE: &str = r#"
m() { case " $OFFLINE " in *" $1 "*) "$METCD" "$@" ;; *) "$METCD" $TIMEOUT "$@" ;; esac; }
each() { for format in plain json table; do m -o $format "$@"; done; }
"#;

#[test]
fn every_command_escapes_hostile_text_on_a_terminal() {
    let of_directories = OF_DIRECTORIES.map(|command| (command, r#"m $c "$K".absent"#));
    let without_text = WITHOUT_TEXT.iter().map(|command| (*command, r#"m $c --timeout "$N""#));
    let scripts: Vec<(&str, &str)> = SCRIPTS.iter().copied().chain(of_directories).chain(without_text).collect();
    let tried: BTreeSet<String> = scripts.iter().map(|(command, _)| (*command).to_owned()).collect();
    assert_eq!(tried, listed(&[]), "every command in the help needs a script");

    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    let mut text = format!("cd '{}'\nN='{NAME}' V='{VALUE}' K='{VALUE}\nforged'{PRELUDE}", dir.path().display());
    for (command, script) in &scripts {
        writeln!(text, "c='{command}'; echo \"=== $c\"; {script}").unwrap();
    }
    let file = dir.path().join("script");
    std::fs::write(&file, text).unwrap();
    let (offline, timeout) = (OFFLINE.join(" "), TIMEOUT.join(" "));
    let environment = [("METCD", env!("CARGO_BIN_EXE_metcd")), ("OFFLINE", &offline), ("TIMEOUT", &timeout)];
    let Some(terminal) = Terminal::run(&server, &format!("sh {}", file.display()), dir.path(), &environment) else {
        return;
    };
    scripts
        .iter()
        .for_each(|(command, _)| terminal.shows(&format!("=== {command}\r\n")));
    let screen = terminal.end();
    let mut faults = String::new();
    for output in screen.split("=== ").skip(1) {
        let is_shown = ESCAPED.iter().any(|escaped| output.contains(escaped));
        if !is_shown || FORBIDDEN.iter().any(|raw| output.contains(raw)) {
            writeln!(faults, "{output:?}").unwrap();
        }
    }
    assert!(faults.is_empty(), "the text is raw or missing:\n{faults}");
}
