//! Finds flags that clap accepts although they have no effect.
//!
//! Such a flag is an error only if the command would give a wrong result. Otherwise it causes a warning, because wrappers pass the same
//! flags to each command.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::builder::Resettable;
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, Command, FromArgMatches as _};

use crate::cli::client::local;
use crate::cli::serve::ConfigArgs;

/// Returns a command that enforces each `requires`. clap drops a requirement if another argument conflicts with its target.
pub(super) fn without_conflicts(command: Command) -> Command {
    command
        .mut_args(|argument| argument.conflicts_with(Resettable::Reset))
        .mut_subcommands(without_conflicts)
}

/// Checks the rules that clap cannot express. Returns the warnings.
pub(super) fn check(mut command: &Command, mut matches: &ArgMatches, words: &[OsString]) -> Result<Vec<String>, clap::Error> {
    let mut path = Vec::new();
    while let Some((name, inner)) = matches.subcommand()
        && let Some(subcommand) = command.find_subcommand(name)
    {
        path.push(name);
        command = subcommand;
        matches = inner;
    }
    if let Some(message) = why_wrong(&path, matches, words) {
        return Err(clap::Error::raw(ErrorKind::ArgumentConflict, message));
    }
    let given = command
        .get_arguments()
        .filter(|argument| is_given(matches, argument.get_id().as_str()));
    let warning = |flag: &str| Some(format!("warning: --{flag} has no effect {}", why_ignored(&path, flag, matches)?));
    Ok(given.filter_map(|argument| warning(argument.get_long()?)).collect())
}

fn is_given(matches: &ArgMatches, id: &str) -> bool {
    matches.ids().any(|known| known == id) && matches.value_source(id) == Some(ValueSource::CommandLine)
}

/// Returns the message if the command would act on another cluster or directory than the user has selected.
fn why_wrong(path: &[&str], matches: &ArgMatches, words: &[OsString]) -> Option<&'static str> {
    let has = |id| is_given(matches, id);
    if !has("local") {
        // These commands otherwise create a data directory. They must not change a cluster that the user has not named.
        if matches!(path, ["snapshot" | "backup", "restore"]) && has("keys") && !has("into") {
            return Some("a restore of keys writes to a running cluster: select it with --into URL, or on a member, with --local");
        }
        return None;
    }
    // clap does not compare the flags before the name of a command with those after it. `--local` always takes precedence, which is
    // right only if it follows the `--endpoints` of a wrapper.
    let position = |flag: &str| words.iter().position(|word| word.as_encoded_bytes().starts_with(flag.as_bytes()));
    if has("endpoints") && position("--endpoints") > position("--local") {
        return Some("--local cannot be used with --endpoints");
    }
    let creates_directory = !has("keys") && (path == ["snapshot", "restore"] || (path == ["backup", "restore"] && !has("file")));
    if creates_directory && !has("data_dir") && !has("config") && !has("sets") && misses_local_member(matches) {
        return Some("--local does not select the directory of a restore: use --config with the file of the member");
    }
    None
}

/// Returns whether a restore would use another data directory than the member of `--local`.
fn misses_local_member(matches: &ArgMatches) -> bool {
    let file = matches.get_one::<PathBuf>("local").map(PathBuf::as_path);
    match (
        local::find(file),
        ConfigArgs::from_arg_matches(matches).map(|args| args.load_for(&[])),
    ) {
        (Ok(member), Ok(Ok(restored))) => member.data_dir != restored.config.node.data_dir,
        // The command reports an invalid configuration.
        _ => false,
    }
}

/// Returns the circumstance if the mode of a command ignores a flag.
fn why_ignored(path: &[&str], flag: &str, matches: &ArgMatches) -> Option<&'static str> {
    let has = |id| is_given(matches, id);
    let is = |id, value: &str| matches.get_raw(id).is_some_and(|mut values| values.any(|given| given == value));
    Some(match (path, flag) {
        (_, "endpoints" | "cacert") if has("local") && !has("into") => "with --local",
        ([.., "restore"], "endpoints") if has("into") => "with --into, which names the cluster",
        // The user can mistake this for a restore into the cluster. Commands that only read a file accept the flags silently.
        (["snapshot" | "backup", "restore"], "endpoints" | "local") if !has("keys") => "here: this restore changes no running cluster",
        (
            ["snapshot" | "backup", "restore"],
            "id"
            | "name"
            | "listen-client"
            | "listen-peer"
            | "advertise-client-url"
            | "advertise-peer-url"
            | "member"
            | "join"
            | "store"
            | "wal",
        ) if has("keys") || (path[0] == "backup" && has("file")) => "here: this restore creates no data directory",
        (["snapshot", "restore"], "config" | "set") if has("keys") => "here: this restore creates no data directory",
        (["snapshot" | "backup", "restore"], "delete-new" | "include-leased") if !has("keys") => "without a key or --prefix",
        (["bench", _], "theta") if !is("distribution", "zipf") => "without --distribution zipf",
        (["cert", "new"], "san") if has("clients") && !has("members") && !has("renew") => "without --member or --renew",
        (["cert", "new"], "data-dir" | "backup-url") if !has("members") => "without --member",
        (["del"], "batches") if !has("prefix") => "without --prefix",
        (["elect"], "ttl" | "wait") if !has("value") => "without the value of a candidate",
        (["lock" | "elect" | "register"], "grace") if !has("command") => "without a command",
        (["run"], "grace") if !has("restart") => "without --restart",
        (["import"], "once" | "etcd-user" | "etcd-cacert" | "etcd-cert" | "etcd-key") if !has("from_etcd") => "without --from-etcd",
        (["ls"], "values" | "desc") if has("count") => "with --count",
        (["mirror"], "serializable") => "here: a stale read could move the files back in time",
        (["watch"], "prev") if has("command") => "with a command",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use clap::Arg;

    use super::*;

    /// Returns the number of warnings.
    fn read(root: &Command, line: &str) -> Result<usize, ErrorKind> {
        let words: Vec<OsString> = line.split_whitespace().map(OsString::from).collect();
        let [complete, reduced] = [root.clone(), crate::cli::command_for(&words)].map(|command| {
            let checked = super::super::Reader::new(command).checked(&words);
            checked.map(|(_, warnings)| warnings.len()).map_err(|error| error.kind())
        });
        assert_eq!(reduced, complete, "{line}");
        complete
    }

    /// Returns the words of an argument with a valid value.
    fn typed(argument: &Arg) -> String {
        let flag = argument.get_long().map(|long| format!("--{long}"));
        if !argument.get_action().takes_values() {
            return flag.unwrap();
        }
        let parser = Command::new("value").arg(Arg::new("value").value_parser(argument.get_value_parser().clone()));
        let listed = argument.get_possible_values();
        let mut values = listed.iter().map(|value| value.get_name()).chain([
            "1",
            "0.5",
            ";",
            "a",
            "/a",
            "1=a:2",
            "2027-01-31T14:05:00Z",
            "utf-8",
            "640",
        ]);
        let value = values.find(|value| parser.clone().try_get_matches_from(["value", value]).is_ok());
        let value = value.unwrap_or_else(|| panic!("no valid value for {}", argument.get_id()));
        match flag {
            Some(flag) => format!("{flag}={value}"),
            None if argument.is_last_set() => format!("-- {value}"),
            None => value.to_owned(),
        }
    }

    /// Checks a command and its subcommands. Returns the number of combinations with a requirement.
    fn combine(root: &Command, command: &Command, path: &str) -> usize {
        if command.has_subcommands() {
            let subcommands = command.get_subcommands().filter(|inner| inner.get_name() != "help");
            return subcommands
                .map(|inner| combine(root, inner, &format!("{path} {}", inner.get_name())))
                .sum();
        }
        let conflict = |a: &Arg, b: &Arg| command.get_arg_conflicts_with(a).contains(&b) || command.get_arg_conflicts_with(b).contains(&a);
        let (required, optional): (Vec<&Arg>, Vec<&Arg>) = command.get_arguments().partition(|argument| argument.is_required_set());
        let base = required
            .into_iter()
            .fold(path.to_owned(), |line, argument| format!("{line} {}", typed(argument)));
        let mut combinations = 0;
        // A line without flags gets no further check.
        for positional in optional.iter().filter(|argument| argument.is_positional()) {
            let line = format!("metcd {base} {}", typed(positional));
            let mut commands = [root.clone(), without_conflicts(root.clone())];
            let [plain, strict] = commands
                .each_mut()
                .map(|root| root.try_get_matches_from_mut(line.split_whitespace()).is_ok());
            assert_eq!(plain, strict, "{line}");
        }
        for flag in optional
            .iter()
            .filter(|argument| !argument.is_positional() && !argument.is_global_set())
        {
            let line = format!("metcd {base} {}", typed(flag));
            if read(root, &line) != Err(ErrorKind::MissingRequiredArgument) {
                continue;
            }
            // The error lists the targets of the requirement.
            let error = root.clone().try_get_matches_from(line.split_whitespace()).unwrap_err();
            let missing = error.get(clap::error::ContextKind::InvalidArg).unwrap().to_string();
            let bare = |text: &str| text.replace(['[', ']', '<', '>'], "");
            let is_target = |argument: &Arg| missing.split(", ").any(|name| bare(name) == bare(&argument.to_string()));
            for target in optional.iter().filter(|argument| is_target(argument)) {
                for other in optional.iter().filter(|other| conflict(target, other)) {
                    let line = format!("{line} {}", typed(other));
                    assert!(read(root, &line).is_err(), "{line}");
                    combinations += 1;
                }
            }
        }
        combinations
    }

    #[test]
    fn no_combination_of_the_command_tree_lifts_a_requirement() {
        let root = crate::cli::command();
        let combinations = combine(&root, &root, "");
        assert!(combinations >= 10, "{combinations}");
    }

    #[test]
    fn a_flag_causes_a_warning_only_in_the_modes_that_ignore_it() {
        let root = crate::cli::command();
        for (ignoring, using, flag) in [
            ("ls --count", "ls", "--values"),
            ("ls --count", "ls", "--desc"),
            ("elect e", "elect e me", "--wait 1s"),
            ("elect e --observe", "elect e me", "--ttl 1s"),
            ("snapshot restore f", "snapshot save f", "--endpoints a"),
            ("backup restore d --into a --prefix p", "ls", "--endpoints b"),
            ("backup restore d --data-dir n", "backup restore d --into a --prefix p", "--local"),
            ("backup restore d --file f", "backup restore d", "--member 1=a"),
            ("snapshot restore f --into a --prefix p", "snapshot restore f", "--member 1=a"),
            ("snapshot restore f --into a --prefix p", "snapshot restore f", "--config c"),
            ("snapshot restore f", "snapshot restore f --into a --prefix p", "--delete-new"),
            (
                "restore --revision 1 --prefix p --into a",
                "restore --revision 1 --prefix p",
                "--endpoints b",
            ),
            ("cert new d --client a", "cert new d --client a --renew", "--san b"),
            ("cert new d --renew", "cert new d --member 1=a", "--data-dir /d"),
            ("cert new d --renew", "cert new d --member 1=a", "--backup-url /b"),
            ("bench get", "bench get --distribution zipf", "--theta 0.5"),
            ("watch a --prev", "watch a", "-- true"),
            ("--cacert c ls", "ls", "--local"),
            ("--endpoints a ls", "ls", "--local"),
            ("backup restore d --file f", "backup restore d --into a --prefix p", "--delete-new"),
            ("del a --if-match 1", "del --prefix a", "--batches"),
            ("import f", "import --from-etcd a", "--once"),
            ("import f", "import --from-etcd a", "--etcd-user u"),
        ] {
            assert_eq!(read(&root, &format!("metcd {ignoring}")), Ok(0), "{ignoring}");
            assert_eq!(read(&root, &format!("metcd {using} {flag}")), Ok(0), "{using} {flag}");
            assert_eq!(read(&root, &format!("metcd {ignoring} {flag}")), Ok(1), "{ignoring} {flag}");
        }
    }

    #[test]
    fn a_flag_is_an_error_if_ignoring_it_gives_a_wrong_result() {
        let root = crate::cli::command();
        let dir = tempfile::tempdir().unwrap();
        let member = dir.path().join("metcd.toml");
        std::fs::write(&member, "[node]\ndata_dir = \"/var/lib/metcd\"").unwrap();
        for line in [
            "--local ls --endpoints a",
            "backup restore d --file f --dry-run",
            "backup restore d --file f --prefix p",
            "backup restore d --prefix p",
            "snapshot restore f --dry-run",
            "snapshot restore f --prefix p",
            "snapshot restore f --revision 1",
            "snapshot restore f --into a",
            "snapshot restore f --into a --prefix p --data-dir d",
            "--local snapshot restore f --prefix p --data-dir d",
            "--local snapshot restore f --revision 1 --data-dir d",
            "--local backup restore d --prefix p --file f",
            "snapshot restore f k",
            "snapshot restore f k --into a --prefix p",
            "snapshot restore f k --into a --data-dir d",
            "backup restore d k",
            "backup restore d k --into a --file f",
            "restore k --revision 1 --include-neighbors",
            "restore k --revision 1 --prefix p",
            "restore --prefix p",
            "import f --delete",
            &format!("snapshot restore f --local={}", member.display()),
            &format!("backup restore d --local={}", member.display()),
        ] {
            assert!(read(&root, &format!("metcd {line}")).is_err(), "{line}");
        }
    }
}
