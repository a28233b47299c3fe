//! Conventions of other tools for file arguments: `~` and `@FILE`.

use std::any::TypeId;
use std::path::{Path, PathBuf};

use clap::ArgMatches;
use clap::builder::{PathBufValueParser, TypedValueParser as _};
use metcd_server::config::find_home;

/// Expands a leading `~` in every path argument of the command and its subcommands. A shell does not expand it after `--flag=`.
pub(crate) fn expand_homes(command: clap::Command) -> clap::Command {
    let expand = |argument: clap::Arg| match argument.get_value_parser().type_id() == TypeId::of::<PathBuf>() {
        true => argument.value_parser(PathBufValueParser::new().try_map(|path| find_home(&path))),
        false => argument,
    };
    command.mut_args(expand).mut_subcommands(expand_homes)
}

/// Returns `NAME` if a file argument is `@NAME`, and only `NAME` exists. In curl, Consul and Vault, `@NAME` reads the file `NAME`.
pub(crate) fn meant_by_at_sign(matches: &ArgMatches) -> Option<String> {
    // The source of `metcd txn` is a file or JSON.
    let is_file = |id: &&str| *id == "source" || matches.try_get_many::<PathBuf>(id).is_ok();
    let files = matches.ids().map(clap::Id::as_str).filter(is_file);
    let typed = files.filter_map(|id| matches.try_get_raw(id).ok()?).flatten();
    let mut names = typed
        .filter(|typed| !Path::new(typed).exists())
        .filter_map(|typed| typed.to_str()?.strip_prefix('@'));
    let meant = names.find(|name| *name == "-" || find_home(Path::new(name)).is_ok_and(|path| path.exists()));
    meant.map(str::to_owned).or_else(|| meant_by_at_sign(matches.subcommand()?.1))
}
