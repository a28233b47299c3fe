//! Conventions of other tools for file arguments: `~` and `@FILE`.

use std::any::TypeId;
use std::path::{Path, PathBuf};

use clap::ArgMatches;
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

/// Adds a hint to an error if a path argument is `@NAME`, and only `NAME` exists. In curl, Consul and Vault, `@NAME` reads that file.
pub(crate) fn explain_at_sign(error: CliError, matches: &ArgMatches) -> CliError {
    let commands = std::iter::successors(Some(matches), |command| Some(command.subcommand()?.1));
    let arguments = commands.flat_map(|command| command.ids().map(|id| command.try_get_many::<PathBuf>(id.as_str())));
    let missing = arguments.flatten().flatten().flatten().filter(|path| !path.exists());
    let mut names = missing.filter_map(|path| path.to_str()?.strip_prefix('@'));
    match names.find(|name| *name == "-" || find_home(Path::new(name)).is_ok_and(|path| path.exists())) {
        Some(name) => error.with_remedy(&format!("Omit the @: write {name}")),
        None => error,
    }
}
