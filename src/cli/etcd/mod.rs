//! etcd's command line, for a program named `etcd` and for `metcd etcd`.
//!
//! [`input`] reads flags, `ETCD_*` variables and the configuration file. [`translate`] converts them to metcd's settings. No other module
//! knows about etcd's flags.
//!
//! As in etcd, the exit code is 2 for a command line that cannot be parsed, and 1 for a rejected configuration.

mod check;
mod directory;
mod flags;
mod go;
mod input;
mod logs;
mod network;
mod revert;
#[cfg(test)]
mod tests;
mod tls;
mod translate;
mod yaml;

use std::ffi::{OsStr, OsString};
use std::path::Path;

use metcd_setup::config::{self, Loaded};
use metcd_setup::datadir::relocate;

use super::{CliError, print, serve};
use input::{Input, Request};

const NAME: &str = "etcd";

/// Returns the arguments for [`run`] if the program is named `etcd`, or if its first argument is `etcd`.
pub(super) fn arguments(args: &[OsString]) -> Option<&[OsString]> {
    match args {
        [program, rest @ ..] if is_named_etcd(program) => Some(rest),
        [_, command, rest @ ..] if command == NAME => Some(rest),
        _ => None,
    }
}

fn is_named_etcd(program: &OsStr) -> bool {
    Path::new(program).file_name().is_some_and(|name| name == NAME)
}

/// Tools parse the first line. Installers search all lines of the program `etcd` for `etcd Version`.
fn version() -> String {
    let label = match std::env::args_os().next().is_some_and(|program| is_named_etcd(&program)) {
        true => "metcd",
        false => "metcd Version",
    };
    format!(
        "etcd Version: {}\n{label}: {}\n",
        metcd_server::api::etcd::VERSION,
        env!("CARGO_PKG_VERSION")
    )
}

fn is_misspelled_check(word: &OsStr) -> bool {
    word.to_str()
        .is_some_and(|word| !word.starts_with('-') && input::misspelled(word, &["check"]).is_some())
}

/// Runs a member with etcd's flags.
pub(super) fn run(args: &[OsString]) -> Result<(), CliError> {
    config::advice::use_etcds_command_line();
    let env: Vec<(OsString, OsString)> = std::env::vars_os().collect();
    match args {
        [command, args @ ..] if command == "check" => return check::run(args, env),
        [command, args @ ..] if command == "revert" => return revert::run(args),
        // `revert` changes data, so it is never suggested.
        [command, ..] if is_misspelled_check(command) => {
            return Err(CliError::Usage(format!(
                "{:?} is not a command or a flag: did you mean check?",
                command.to_string_lossy()
            )));
        }
        _ => {}
    }
    match input::read(args, &env)? {
        Request::Help => print(&flags::help()),
        Request::Version => print(&version()),
        Request::Serve(input) => {
            let data_dir = translate::data_dir(&input);
            // After a mistake in the flags, the previous release must still start.
            if relocate::would_begin(data_dir.as_ref()) {
                load(&input, env.clone()).map_err(CliError::Failed)?;
            }
            let warnings = relocate::prepare(data_dir.as_ref()).map_err(|error| CliError::Failed(error.to_string()))?;
            let (mut loaded, notes) = load(&input, env).map_err(CliError::Failed)?;
            loaded.warnings.extend(warnings);
            tls::generate(&loaded.config).map_err(CliError::Failed)?;
            serve::run_with(loaded, &notes).map_err(|error| CliError::Failed(error.to_string()))
        }
    }
}

/// Returns the configuration, and a note for each flag that has no effect. Changes nothing. The error has one line per problem.
fn load(input: &Input, env: Vec<(OsString, OsString)>) -> Result<(Loaded, Vec<String>), String> {
    let translated = translate::translate(input, &env)?;
    let mut loaded = config::load_as_etcd(&env, &translated.flags, &translated.defaults, translated.as_etcd).map_err(|error| {
        let lines: Vec<String> = error.problems.iter().map(ToString::to_string).collect();
        lines.join("\n")
    })?;
    loaded.warnings.extend(translated.warnings);
    loaded.warnings.extend_from_slice(&input.warnings);
    Ok((loaded, translated.notes))
}

/// Entry point for the fuzzer. Lines that start with `-` are flags. Other input is a configuration file.
#[cfg(any(feature = "fuzzing", debug_assertions))]
pub(crate) fn fuzz(text: &str) {
    let args: Vec<OsString> = text.lines().map(OsString::from).collect();
    let input = match text.starts_with('-') {
        true => input::from_flags(&args),
        false => input::from_yaml("fuzz.yml", text),
    };
    if let Ok(input) = input {
        let _ = translate::settings(&input, &[], None, false, network::Network::OFFLINE);
    }
}
