//! Conventions of other tools for file arguments: `~` and `@FILE`.

use std::any::TypeId;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::builder::{PathBufValueParser, TypedValueParser as _};
use metcd_setup::config::find_home;

use crate::cli::CliError;

/// Expands a leading `~` in every path argument of the command and its subcommands. A shell does not expand it after `--flag=`.
pub(crate) fn expand_homes(command: clap::Command) -> clap::Command {
    let expand = |argument: clap::Arg| match argument.get_value_parser().type_id() == TypeId::of::<PathBuf>() {
        true => argument.value_parser(PathBufValueParser::new().try_map(|path| find_home(&path))),
        false => argument,
    };
    command.mut_args(expand).mut_subcommands(expand_homes)
}

/// Adds a hint to the error about a missing file `@NAME`. In curl, Consul and Vault, `@NAME` reads the file `NAME`.
pub(crate) fn explain_at_sign(error: CliError, args: &[OsString]) -> CliError {
    let values = args.iter().filter_map(|arg| arg.to_str()).map(|arg| match arg.split_once('=') {
        Some((flag, value)) if flag.starts_with("--") => value,
        Some(_) | None => arg,
    });
    let mut mistaken = values.filter(|typed| {
        let exists = |name: &str| name == "-" || find_home(Path::new(name)).is_ok_and(|path| path.exists());
        typed.strip_prefix('@').is_some_and(exists) && !Path::new(typed).exists()
    });
    let message = error.to_string();
    match mistaken.find(|typed| message.contains(typed) && message.contains("(os error 2)")) {
        Some(typed) => error.with_remedy(&format!("Omit the @: write {}", typed.get(1..).unwrap_or_default())),
        None => error,
    }
}
