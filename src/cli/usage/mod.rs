//! Command line parsing and one-line usage errors.
//!
//! - A value can start with a dash, unless it is a valid or misspelled flag.
//! - Errors never include a possible value, because values can be secrets and errors are often logged.
//! - A spelling suggestion is never a command that changes data. The equivalent of another tool's command can be.

mod effects;
pub(super) mod habits;
pub(super) mod help;

use std::ffi::OsString;
use std::path::Path;

use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::io::output::warn;
use super::{CliError, one_line, print};

/// Replaces a redacted argument.
const HIDDEN: &str = "…";
/// Clearer replacements for the messages of number parsers.
const PLAIN_WORDS: [(&str, &str); 4] = [
    ("invalid digit found in string", "expected an integer"),
    ("cannot parse integer from empty string", "expected an integer"),
    ("number too large to fit in target type", "the number is too large"),
    ("0 is not in 1..18446744073709551615", "must be at least 1"),
];
/// Longer arguments are redacted, because they cannot be a misspelled command, flag or number.
const SHOWN: usize = 60;

/// Positional arguments that contain stored values.
const VALUES: [&str; 3] = ["value", "source", "json"];

/// Commands that are excluded from spelling suggestions.
const CHANGE_DATA: [&str; 19] = [
    "set",
    "put",
    "del",
    "txn",
    "lock",
    "elect",
    "register",
    "compact",
    "import",
    "recover",
    "grant",
    "keepalive",
    "revoke",
    "add",
    "remove",
    "promote",
    "update",
    "replace",
    "restore",
];

/// A parser for any number of command lines.
pub(super) struct Reader {
    pub(super) command: clap::Command,
    /// See [`effects::without_conflicts`]. The first line with a flag creates it.
    strict: Option<clap::Command>,
}

impl Reader {
    pub(super) fn new(command: clap::Command) -> Reader {
        Reader { command, strict: None }
    }

    /// Parses a command line, and warns of flags without an effect.
    ///
    /// # Errors
    /// The command line is invalid, or requests the help or the version.
    pub(super) fn read(&mut self, args: &[OsString]) -> Result<clap::ArgMatches, clap::Error> {
        let (matches, warnings) = self.checked(args)?;
        warnings.iter().for_each(|warning| warn(warning));
        Ok(matches)
    }

    fn checked(&mut self, args: &[OsString]) -> Result<(clap::ArgMatches, Vec<String>), clap::Error> {
        let matches = parse(&mut self.command, args)?;
        // Only flags have requirements, so a line without one saves the second pass.
        if args.iter().any(|word| word.as_encoded_bytes().starts_with(b"-")) {
            let strict = self.strict.get_or_insert_with(|| effects::without_conflicts(self.command.clone()));
            parse(strict, args)?;
        }
        let warnings = effects::check(&self.command, &matches, args)?;
        Ok((matches, warnings))
    }
}

fn parse(command: &mut clap::Command, args: &[OsString]) -> Result<clap::ArgMatches, clap::Error> {
    let error = match command.try_get_matches_from_mut(args) {
        Ok(matches) => return Ok(matches),
        Err(error) => error,
    };
    if error.kind() != ErrorKind::UnknownArgument || slip(&error).is_some() {
        return Err(error);
    }
    let with_dashes = command.clone().mut_subcommands(|subcommand| {
        subcommand.mut_args(|argument| match argument.get_id() == "value" {
            true => argument.allow_hyphen_values(true),
            false => argument,
        })
    });
    with_dashes.try_get_matches_from(args).map_err(|_| error)
}

/// Prints the help or the version. Converts any other clap error to a one-line usage error.
pub(super) fn explain(mut error: clap::Error, command: &clap::Command, args: &[OsString]) -> Result<(), CliError> {
    if [ErrorKind::DisplayHelp, ErrorKind::DisplayVersion].contains(&error.kind()) {
        return print(&error.to_string());
    }
    let place = ErrorPosition::of(&error, command, args);
    if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        let names = place.level.get_subcommands().map(clap::Command::get_name);
        let names: Vec<&str> = names.filter(|name| *name != "help").collect();
        // The top-level commands do not fit on one line.
        let choice = match place.level.get_name() == command.get_name() {
            true => String::new(),
            false => format!(" ({})", names.join(", ")),
        };
        return Err(CliError::Usage(format!("no command given{choice}: see --help")));
    }
    let advice = by_habit(&error, command, &place)
        .or_else(|| by_position(&error, command, &place))
        .or_else(|| meant(&error, &place));
    if error.kind() == ErrorKind::InvalidSubcommand {
        // clap would also suggest commands that change data.
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::Suggested);
    }
    hide_values(&mut error, &place);
    let text = error.to_string();
    let message = text
        .split("\n\nUsage:")
        .next()
        .unwrap_or_default()
        .split("\n\nFor more")
        .next()
        .unwrap_or_default();
    let message = message.trim_start_matches("error: ");
    let (what, tips) = match message.split_once("tip: ") {
        Some((what, tips)) => (what, Some(tips.split("tip: ").map(one_line).collect::<Vec<_>>().join("; "))),
        None => (message, None),
    };
    let advice = advice.or(tips).map(|advice| format!(" ({advice})")).unwrap_or_default();
    // The shell would parse `--help` as a command name.
    let is_no_command = command.is_no_binary_name_set() && error.kind() == ErrorKind::InvalidSubcommand;
    let help = if is_no_command { "help" } else { "--help" };
    let what = PLAIN_WORDS
        .iter()
        .fold(one_line(what), |what, (parser, plain)| what.replace(parser, plain));
    Err(CliError::Usage(format!("{what}{advice}: see {help}")))
}

/// The position of an error in the command line.
struct ErrorPosition<'a> {
    /// The innermost command before the error.
    level: &'a clap::Command,
    /// The command path, the invalid argument and the arguments after it, in lowercase and without flags.
    words: Vec<String>,
    /// The complete invalid argument. clap truncates flags.
    typed: Option<&'a str>,
    /// The argument after the command is a file or has the name of a snapshot.
    names_a_file: bool,
}

impl<'a> ErrorPosition<'a> {
    fn of(error: &clap::Error, command: &'a clap::Command, args: &'a [OsString]) -> ErrorPosition<'a> {
        let wrong = text(error, ContextKind::InvalidSubcommand).or_else(|| text(error, ContextKind::InvalidArg));
        let args: Vec<&str> = args.iter().filter_map(|arg| arg.to_str()).collect();
        let is_wrong = |arg: &&str| wrong.is_some_and(|wrong| *arg == wrong || wrong.starts_with('-') && arg.starts_with(wrong));
        let at = args.iter().position(is_wrong);
        let (before, after) = args.split_at(at.unwrap_or(args.len()));
        let mut words = Vec::new();
        let level = before.iter().fold(command, |level, arg| match level.find_subcommand(arg) {
            Some(next) => {
                words.push(next.get_name().to_owned());
                next
            }
            None => level,
        });
        words.extend(after.iter().filter(|arg| !arg.starts_with('-')).map(|arg| arg.to_lowercase()));
        let operand = args.iter().skip_while(|arg| **arg != level.get_name()).nth(1);
        let is_file = |arg: &&str| Path::new(arg).is_file() || [".snap", ".db", ".metcd"].iter().any(|end| arg.ends_with(end));
        ErrorPosition {
            names_a_file: operand.is_some_and(is_file),
            level,
            words,
            typed: after.first().copied(),
        }
    }

    fn takes_values(&self) -> bool {
        let mut positionals = self.level.get_positionals();
        positionals.any(|argument| VALUES.contains(&argument.get_id().as_str()))
    }

    /// Returns the equivalent of an unknown flag, or of a Redis option after a value.
    fn flag_here(&self) -> Option<&'static str> {
        let typed = self.typed?.split('=').next()?;
        let of_server = self.level.get_arguments().any(|argument| argument.get_id() == "listen_client");
        habits::flag(typed, of_server).filter(|_| typed.starts_with('-') || self.takes_values())
    }
}

fn text(error: &clap::Error, kind: ContextKind) -> Option<&str> {
    let Some(ContextValue::String(text)) = error.get(kind) else {
        return None;
    };
    Some(text)
}

/// Returns the intended flag if the argument is a typo, with at most one edit per three letters.
fn slip(error: &clap::Error) -> Option<&str> {
    let typed = text(error, ContextKind::InvalidArg)?.trim_start_matches('-');
    let flag = text(error, ContextKind::SuggestedArg)?;
    let slips = strsim::damerau_levenshtein(typed, flag.trim_start_matches('-'));
    (slips * 3 <= typed.len()).then_some(flag)
}

/// Redacts possible values in an error.
fn hide_values(error: &mut clap::Error, place: &ErrorPosition<'_>) {
    let is_harmless = |text: &str| text.chars().count() <= SHOWN && !text.contains(char::is_control);
    let is_word = |text: &str| is_harmless(text) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    let hide = |error: &mut clap::Error, kind| {
        error.insert(kind, ContextValue::String(HIDDEN.to_owned()));
        // The suggestion repeats the value.
        error.remove(ContextKind::Suggested);
    };
    // The argument of `auth` in redis-cli is a password.
    let may_be_secret = |typed: &str| !is_word(typed) || ["auth", "token"].contains(&place.level.get_name());
    // For a missing subcommand, this context contains the parent command, which needs no redaction.
    if error.kind() == ErrorKind::InvalidSubcommand && text(error, ContextKind::InvalidSubcommand).is_some_and(may_be_secret) {
        hide(error, ContextKind::InvalidSubcommand);
    }
    if text(error, ContextKind::InvalidValue).is_some_and(|typed| !typed.is_empty() && (place.takes_values() || !is_harmless(typed))) {
        hide(error, ContextKind::InvalidValue);
    }
    let is_known = slip(error).is_some() || place.flag_here().is_some();
    let is_unknown = error.kind() == ErrorKind::UnknownArgument && !is_known;
    if is_unknown && text(error, ContextKind::InvalidArg).is_some_and(|typed| place.takes_values() || !is_harmless(typed)) {
        error.remove(ContextKind::SuggestedArg);
        hide(error, ContextKind::InvalidArg);
    }
}

/// Returns a hint for a command or flag of another tool.
fn by_habit(error: &clap::Error, command: &clap::Command, place: &ErrorPosition<'_>) -> Option<String> {
    if error.kind() == ErrorKind::UnknownArgument {
        return place.flag_here().map(|here| format!("the equivalent is {here}"));
    }
    text(error, ContextKind::InvalidSubcommand)?;
    let Some(usage) = habits::command(&place.words) else {
        return habits::no_command(place.words.first()?).map(str::to_owned);
    };
    let name = habits::name(usage);
    let is_shell = command.is_no_binary_name_set();
    let is_here = command.find_subcommand(name.split(' ').next()?).is_some();
    Some(match (is_shell, is_here) {
        (false, _) => format!("did you mean '{name}'? metcd {usage}"),
        (true, true) => format!("did you mean '{name}'? {}", usage.replace("metcd ", "")),
        (true, false) => format!("outside of the shell: metcd {usage}"),
    })
}

/// Returns a hint for a missing or surplus argument.
fn by_position(error: &clap::Error, command: &clap::Command, place: &ErrorPosition<'_>) -> Option<String> {
    if error.kind() == ErrorKind::MissingRequiredArgument {
        let Some(ContextValue::Strings(missing)) = error.get(ContextKind::InvalidArg) else {
            return None;
        };
        if place.words.first().is_some_and(|word| word == "restore") && missing.iter().any(|name| name.contains("--revision")) {
            // `restore` restores a backup in other tools, and an old value in metcd.
            return match place.names_a_file {
                true => habits::command(&place.words).map(|usage| format!("did you mean '{}'? metcd {usage}", habits::name(usage))),
                false => Some("metcd log lists the revisions of a key, and with --prefix, those of a prefix".to_owned()),
            };
        }
        let from_input = match command.is_no_binary_name_set() {
            true => "",
            false => "- reads it from standard input, ",
        };
        let is_value = missing.iter().any(|name| name == "<VALUE>");
        return is_value.then(|| format!("{from_input}'' is an empty value, and a value that looks like a flag must follow --"));
    }
    if error.kind() != ErrorKind::UnknownArgument || slip(error).is_some() {
        return None;
    }
    let is_word = !text(error, ContextKind::InvalidArg)?.starts_with('-');
    // As in `metcd lock backup ./backup.sh`.
    if is_word && place.level.get_positionals().any(clap::Arg::is_last_set) {
        return Some("put the command to run after --".to_owned());
    }
    if place.takes_values() {
        let about_keys = if is_word {
            ""
        } else {
            ", and put a key that starts with a dash after --"
        };
        return Some(format!("quote a value that contains spaces{about_keys}"));
    }
    (is_word && place.level.get_name() == "del").then(|| "specify one key, or --prefix PREFIX".to_owned())
}

/// Suggests the subcommand that is within two edits of the input, or starts with it.
fn meant(error: &clap::Error, place: &ErrorPosition<'_>) -> Option<String> {
    let typed = text(error, ContextKind::InvalidSubcommand)?;
    // A benchmark changes only its own keys.
    let is_load = place.level.get_name() == "bench";
    let names: Vec<&str> = place.level.get_subcommands().map(clap::Command::get_name).collect();
    let slip = names
        .iter()
        .map(|name| match typed.len() >= 3 && name.starts_with(typed) {
            true => (0, *name),
            false => (strsim::damerau_levenshtein(name, typed), *name),
        })
        .filter(|(slips, _)| *slips <= 2 && *slips < typed.len())
        .min()
        .filter(|(_, name)| is_load || !CHANGE_DATA.contains(name))
        .map(|(_, name)| name);
    let meant = slip.or_else(|| habits::subcommand(&typed.to_lowercase(), &names));
    meant.map(|name| format!("did you mean '{name}'?"))
}
