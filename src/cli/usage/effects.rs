//! Rejects flags that clap accepts although they would have no effect.

use clap::builder::Resettable;
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};

/// Returns a command that enforces each `requires`. clap drops a requirement if another argument conflicts with its target.
pub(super) fn without_conflicts(command: Command) -> Command {
    command
        .mut_args(|argument| argument.conflicts_with(Resettable::Reset))
        .mut_subcommands(without_conflicts)
}

/// Checks the rules that clap cannot express.
pub(super) fn check(mut command: &Command, mut matches: &ArgMatches) -> Result<(), clap::Error> {
    let mut path = Vec::new();
    while let Some((name, inner)) = matches.subcommand()
        && let Some(subcommand) = command.find_subcommand(name)
    {
        path.push(name);
        command = subcommand;
        matches = inner;
    }
    let is_given = |argument: &&Arg| is_given(matches, argument.get_id().as_str());
    for argument in command.get_arguments().filter(is_given) {
        let Some(flag) = argument.get_long() else { continue };
        let rejected = |reason: &str| Err(clap::Error::raw(ErrorKind::ArgumentConflict, format!("--{flag} {reason}")));
        // clap does not compare the global flags before the name of a command with those after it.
        if let Some(other) = command.get_arg_conflicts_with(argument).into_iter().find(is_given) {
            return rejected(&format!("cannot be used with --{}", other.get_long().unwrap_or_default()));
        }
        if let Some(reason) = why_ignored(&path, flag, matches) {
            return rejected(reason);
        }
    }
    Ok(())
}

fn is_given(matches: &ArgMatches, id: &str) -> bool {
    matches.ids().any(|known| known == id) && matches.value_source(id) == Some(ValueSource::CommandLine)
}

/// Returns the reason if the mode of a command ignores a flag.
fn why_ignored(path: &[&str], flag: &str, matches: &ArgMatches) -> Option<&'static str> {
    let has = |id| is_given(matches, id);
    let is = |id, value: &str| matches.get_raw(id).is_some_and(|mut values| values.any(|given| given == value));
    Some(match (path, flag) {
        // The user can mistake this for a restore into the cluster. Commands that only read a file accept the flags of a wrapper.
        (["snapshot", "restore"], "endpoints" | "local") => "has no effect, because this command does not contact a cluster",
        (["backup", "restore"], "endpoints") => "has no effect: --into names the cluster",
        (["backup", "restore"], "local") if !has("into") => "requires --into. For the data directory of a member, use --config",
        (
            ["backup", "restore"],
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
        ) if has("file") || has("into") => "describes a new data directory, which --file and --into do not create",
        (["cert", "new"], "san") if has("clients") && !has("members") && !has("renew") => "applies only to --member and --renew",
        (["bench", _], "theta") if !is("distribution", "zipf") => "requires --distribution zipf",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;

    fn read(root: &Command, line: &str) -> Result<(), ErrorKind> {
        let words: Vec<OsString> = line.split_whitespace().map(OsString::from).collect();
        super::super::read(root, &words).map(drop).map_err(|error| error.kind())
    }

    /// Returns the words of an argument with a valid value.
    fn typed(argument: &Arg) -> String {
        let flag = argument.get_long().map(|long| format!("--{long}"));
        if !argument.get_action().takes_values() {
            return flag.unwrap();
        }
        let parser = Command::new("value").arg(Arg::new("value").value_parser(argument.get_value_parser().clone()));
        let listed = argument.get_possible_values();
        let mut values = listed
            .iter()
            .map(|value| value.get_name())
            .chain(["1", "0.5", ";", "a", "1=a:2", "2027-01-31T14:05:00Z"]);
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
        for flag in optional.iter().filter(|argument| !argument.is_positional()) {
            if flag.is_global_set() {
                for other in command.get_arg_conflicts_with(flag) {
                    let line = format!("metcd {} {base} {}", typed(other), typed(flag));
                    assert!(read(root, &line).is_err(), "{line}");
                }
                continue;
            }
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
    fn no_combination_of_the_command_tree_lifts_a_requirement_or_a_conflict() {
        let root = crate::cli::command();
        let combinations = combine(&root, &root, "");
        assert!(combinations >= 40, "{combinations}");
    }

    #[test]
    fn a_flag_is_rejected_only_in_the_modes_that_ignore_it() {
        let root = crate::cli::command();
        for (ignoring, using, flag) in [
            ("ls --count", "ls", "--values"),
            ("elect e", "elect e me", "--wait 1s"),
            ("elect e --observe", "elect e me", "--ttl 1s"),
            ("snapshot restore f", "snapshot save f", "--endpoints a"),
            ("backup restore d --into a --prefix p", "ls", "--endpoints b"),
            ("backup restore d", "backup restore d --into a --prefix p", "--local"),
            ("backup restore d --file f", "backup restore d", "--member 1=a"),
            ("cert new d --client a", "cert new d --client a --renew", "--san b"),
            ("bench get", "bench get --distribution zipf", "--theta 0.5"),
            ("watch a --prev", "watch a", "-- true"),
        ] {
            assert_eq!(read(&root, &format!("metcd {ignoring}")), Ok(()), "{ignoring}");
            assert_eq!(read(&root, &format!("metcd {using} {flag}")), Ok(()), "{using} {flag}");
            assert!(read(&root, &format!("metcd {ignoring} {flag}")).is_err(), "{ignoring} {flag}");
        }
    }
}
