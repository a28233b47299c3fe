//! Layout of `--help`: commands are listed in groups, and the client options appear only at the top level.

use clap::{Command, Subcommand as _};

use crate::cli::client::CLIENT_OPTIONS;
use crate::cli::commands::ClientCommand;

/// Headings with their commands. Commands that are not listed here appear under [`OTHER`].
const GROUPS: [(&str, &[&str]); 8] = [
    ("Server commands", &["serve", "witness", "etcd", "config"]),
    (
        "Key commands",
        &[
            "put", "get", "del", "ls", "watch", "txn", "log", "diff", "sync", "revert", "restore",
        ],
    ),
    ("Coordination commands", &["lease", "lock", "elect"]),
    ("Delivery commands", &["mirror", "run", "register"]),
    ("Cluster commands", &["status", "health", "member", "leader", "compact", "hash"]),
    ("Usage commands", &["du", "top", "quota"]),
    ("Security commands", &["auth", "login", "logout", "user", "role", "token", "cert"]),
    (
        "Backup and migration commands",
        &["backup", "snapshot", "recover", "export", "import"],
    ),
];
const OTHER: &str = "Other commands";
const REFERENCE: &str = "For the client options (--endpoints, --output, --timeout and more), see `metcd --help`.";

/// Applies the layout to the top-level command.
pub(crate) fn arrange(mut command: Command) -> Command {
    // Copies the global options to all subcommands, where they can then be hidden.
    command.build();
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{}Options:\n  -h, --help     Print help\n  -V, --version  Print version\n\n\
         {CLIENT_OPTIONS}:\n{{options}}{{after-help}}",
        grouped_commands(&command)
    );
    command
        .help_template(template)
        .mut_args(|argument| unlisted_if(!is_client_option(&argument), argument))
        .mut_subcommands(|subcommand| match subcommand.get_name() {
            name if ClientCommand::has_subcommand(name) => refer_to_client_options(subcommand),
            "version" => hide_client_options(subcommand, &["output"]),
            "cert" => subcommand
                .mut_args(|argument| hide_client_option(argument, &[]))
                .mut_subcommands(|cert| {
                    let except: &[&str] = if cert.get_name() == "show" {
                        &["output", "cacert", "client_cert", "client_key"]
                    } else {
                        &[]
                    };
                    hide_client_options(cert, except)
                }),
            _ => hide_client_options(subcommand, &[]),
        })
}

fn grouped_commands(command: &Command) -> String {
    let names = || command.get_subcommands().map(Command::get_name);
    let width = names().map(str::len).max().unwrap_or(0);
    let other: Vec<&str> = names()
        .filter(|name| !GROUPS.iter().any(|(_, group)| group.contains(name)))
        .collect();
    let mut text = String::new();
    for (heading, group) in GROUPS.into_iter().chain([(OTHER, other.as_slice())]) {
        text += &format!("{heading}:\n");
        for subcommand in group.iter().filter_map(|name| command.find_subcommand(name)) {
            let about = subcommand.get_about().map(ToString::to_string).unwrap_or_default();
            text += &format!("  {:width$}  {about}\n", subcommand.get_name());
        }
        text.push('\n');
    }
    text
}

fn is_client_option(argument: &clap::Arg) -> bool {
    argument.get_help_heading() == Some(CLIENT_OPTIONS)
}

/// Removes an option from the help, but keeps it in completions and spelling suggestions.
fn unlisted_if(is_unlisted: bool, argument: clap::Arg) -> clap::Arg {
    match is_unlisted {
        true => argument.hide_short_help(true).hide_long_help(true),
        false => argument,
    }
}

fn refer_to_client_options(command: Command) -> Command {
    let examples = command.get_after_help().map(|text| format!("{text}\n\n")).unwrap_or_default();
    command
        .after_help(examples + REFERENCE)
        .mut_args(|argument| unlisted_if(is_client_option(&argument), argument))
        .mut_subcommands(refer_to_client_options)
}

/// Hides the client options of a command that rejects them.
fn hide_client_options(command: Command, except: &[&str]) -> Command {
    command
        .mut_args(|argument| hide_client_option(argument, except))
        .mut_subcommands(|subcommand| hide_client_options(subcommand, except))
}

fn hide_client_option(argument: clap::Arg, except: &[&str]) -> clap::Arg {
    let is_rejected = is_client_option(&argument) && !except.contains(&argument.get_id().as_str());
    if is_rejected { argument.hide(true) } else { argument }
}
