//! The command line of the server, the client and the offline tools.
//!
//! Exit codes: 0 success, 1 failure, 2 usage error, 3 not found or condition not met. Each error is one line on stderr and includes the
//! remedy.

mod admin;
mod backup;
mod bench;
mod cert;
mod changes;
mod client;
mod commands;
mod config;
mod deliver;
mod directory;
mod error;
pub(crate) mod etcd;
mod export;
mod import;
mod io;
mod keys;
mod serve;
mod shell;
mod sync;
mod usage;
mod wal;

use std::cell::LazyCell;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args as _, CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;
use serde_json::json;

pub(crate) use self::error::CliError;
use self::io::output::{Format, one_line, print, print_bytes, print_error};

/// A replicated key-value server with etcd's guarantees and an HTTP API.
#[derive(Debug, Parser)]
#[command(name = "metcd", version, after_help = EXAMPLES, arg_required_else_help = true, max_term_width = 120)]
struct Cli {
    #[command(flatten)]
    client: client::ClientArgs,
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "\
Examples:
  metcd serve                               # one member on 127.0.0.1:3379, data in ./metcd-data
  metcd serve --config config/node1.toml    # member 1 of a cluster of three
  metcd config check config/node1.toml      # validate a configuration file
  metcd put greeting hello                  # set a key
  metcd get greeting                        # read it
  metcd status                              # show the status of all members
  metcd shell                               # an interactive console

Exit codes: 0 success, 1 failure, 2 usage error, 3 not found or condition not met.";

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a member.
    Serve(Box<serve::ServeArgs>),
    /// Run a witness: a voter that stores no keys, for a cluster on two machines.
    #[command(after_help = serve::WITNESS_EXAMPLES)]
    Witness(Box<serve::ConfigArgs>),
    /// Run a member with etcd's flags, variables and configuration file. A link named `etcd` does the same.
    #[command(after_help = "Example:\n  metcd etcd --name node1 --data-dir /var/lib/etcd")]
    Etcd {
        /// Flags of etcd. `metcd etcd --help` lists them.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        flags: Vec<OsString>,
    },
    /// Check a configuration file, or show the effective configuration.
    #[command(
        subcommand,
        after_help = "Examples:\n  metcd config check config/node1.toml\n  metcd config show --set log.level=debug"
    )]
    Config(config::ConfigCommand),
    #[command(flatten)]
    Client(commands::ClientCommand),
    /// Create and inspect TLS certificates and peer secrets.
    #[command(
        subcommand,
        after_help = "Examples:\n  metcd cert new secure --member 1=https://10.0.0.1:3380\n  metcd cert show secure/member1/cert.pem"
    )]
    Cert(cert::CertCommand),
    /// Create a new cluster from a surviving member after permanent quorum loss.
    Recover(backup::offline::RecoverArgs),
    /// Inspect the Raft log of a stopped member (read-only).
    #[command(
        subcommand,
        after_help = "Examples:\n  metcd wal verify metcd-data\n  metcd wal dump metcd-data | less"
    )]
    Wal(WalCommand),
    /// Print the version and the available storage engines.
    #[command(after_help = "Examples:\n  metcd version\n  metcd version --output json")]
    Version,
    /// Print a shell completion script.
    #[command(after_help = "Example:\n  metcd completions bash > /etc/bash_completion.d/metcd")]
    Completions {
        /// The shell.
        shell: Shell,
    },
}

/// `metcd wal …`
#[derive(Debug, Subcommand)]
enum WalCommand {
    /// Print the Raft log, one line per entry.
    #[command(after_help = "Example:\n  metcd wal dump metcd-data/wal")]
    Dump {
        /// Data directory or log directory.
        dir: PathBuf,
    },
    /// Verify the Raft log. Exits with code 1 if it is corrupted.
    #[command(after_help = "Example:\n  metcd wal verify metcd-data/wal")]
    Verify {
        /// Data directory or log directory.
        dir: PathBuf,
    },
}

/// Runs a command line. The first element of `args` is the program name.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let args: Vec<OsString> = args.into_iter().collect();
    if matches!(&args[..], [_, only] if only == io::watchdog::ARGUMENT) {
        return ExitCode::from(report(client::runtime().and_then(|runtime| io::watchdog::run(&runtime))));
    }
    if let Some(args) = etcd::arguments(&args) {
        serve::end_process(report(etcd::run(args)));
    }
    // Only the help and errors need the complete command, which takes longer to build than a request to run.
    let command: LazyCell<clap::Command> = LazyCell::new(command);
    let read = |command| usage::Reader::new(command).read(&args);
    let matches = read(command_for(&args)).or_else(|_| read(command.clone()));
    let parsed = matches.and_then(|matches| Ok((Cli::from_arg_matches(&matches)?, matches)));
    let served = matches!(&parsed, Ok((cli, _)) if matches!(cli.command, Command::Serve(_) | Command::Witness(_)));
    let result = match parsed {
        Ok((mut cli, matches)) => {
            if let Command::Client(commands::ClientCommand::Put(put)) = &mut cli.command {
                put.detect_literal(&args);
            }
            let result = run(&cli).map_err(|error| io::paths::explain_at_sign(error, &matches));
            if let (Command::Client(_), Err(error)) = (&cli.command, &result) {
                error.say_in_steps();
                return ExitCode::from(error.exit_code());
            }
            result
        }
        Err(error) => usage::explain(error, &command, &args),
    };
    let code = report(result);
    if served {
        serve::end_process(code);
    }
    ExitCode::from(code)
}

/// Prints the error, if any, and returns the exit code.
fn report(result: Result<(), CliError>) -> u8 {
    result.inspect_err(CliError::say).map_or_else(|error| error.exit_code(), |()| 0)
}

/// Returns a command with only the subcommands that `args` names. It accepts no line that [`command`] rejects.
fn command_for(args: &[OsString]) -> clap::Command {
    let all = Cli::command();
    let named = all
        .get_subcommands()
        .filter(|named| args.iter().any(|word| word == named.get_name()));
    let root = clap::Command::new("metcd").subcommand_required(true).subcommands(named.cloned());
    io::paths::expand_homes(client::ClientArgs::augment_args(root))
}

fn command() -> clap::Command {
    usage::help::arrange(io::paths::expand_homes(Cli::command()))
}

fn run(cli: &Cli) -> Result<(), CliError> {
    if matches!(cli.command, Command::Cert(_)) {
        client::advice::use_flags(String::new());
    }
    if !matches!(cli.command, Command::Client(_) | Command::Cert(cert::CertCommand::Show { .. })) {
        cli.client
            .check_elsewhere(matches!(cli.command, Command::Version), misleading_flags(cli))?;
    }
    if matches!(cli.command, Command::Client(_) | Command::Recover(_)) {
        metcd_storage::progress::print_progress_with(io::output::warn);
    }
    match &cli.command {
        Command::Serve(args) => serve::run(args),
        Command::Witness(args) => serve::run_witness(args),
        Command::Etcd { flags } => etcd::run(flags),
        Command::Config(command) => config::run(command),
        Command::Cert(command) => cert::run(&cli.client, command),
        Command::Client(command) => commands::run(&cli.client, command),
        Command::Recover(args) => backup::offline::recover(args),
        Command::Wal(command) => inspect_wal(command),
        Command::Version => version(cli.client.format()),
        Command::Completions { shell } => completions(*shell),
    }
}

/// Returns the client flags from which a user expects another result of this command: a format, TLS, a CA or a certain member.
fn misleading_flags(cli: &Cli) -> &'static [&'static str] {
    match &cli.command {
        Command::Serve(_) | Command::Witness(_) | Command::Etcd { .. } => &["--endpoints", "--local", "--cacert", "--cert", "--key"],
        // Together with `--endpoints`, these flags belong to the connection of a wrapper.
        Command::Cert(cert::CertCommand::New(_)) if !cli.client.has_endpoints() => &["--cert", "--key"],
        Command::Config(config::ConfigCommand::Show(_)) => &["--output", "--local"],
        Command::Recover(_) => &["--local"],
        Command::Wal(WalCommand::Dump { .. }) => &["--output"],
        Command::Cert(_) | Command::Config(_) | Command::Wal(_) | Command::Client(_) | Command::Version | Command::Completions { .. } => {
            &[]
        }
    }
}

fn inspect_wal(command: &WalCommand) -> Result<(), CliError> {
    let mut stdout = std::io::stdout().lock();
    let (WalCommand::Dump { dir } | WalCommand::Verify { dir }) = command;
    // Accept the data directory as well.
    let inside = metcd_setup::datadir::names::locate(&metcd_setup::config::own_directory(dir, false), "wal");
    let dir = if inside.is_dir() { &inside } else { dir };
    let looked = match command {
        WalCommand::Dump { .. } => wal::dump(dir, &mut stdout),
        WalCommand::Verify { .. } => wal::verify(dir, &mut stdout),
    };
    match looked {
        Ok(wal::EXIT_VALID) => Ok(()),
        Ok(_) => Err(CliError::Failed(format!(
            "the Raft log in {} is corrupted (details on stdout): replace this member with a new member ID",
            dir.display()
        ))),
        Err(wal::InspectError::Out(error)) => Err(CliError::of_stdout(error)),
        Err(wal::InspectError::Log(error)) => Err(CliError::Failed(format!(
            "{error}: specify the data directory or log directory of a stopped member"
        ))),
    }
}

fn version(format: Format) -> Result<(), CliError> {
    let rocksdb = cfg!(feature = "rocksdb").then_some("rocksdb");
    let number = env!("CARGO_PKG_VERSION");
    let wals: Vec<&str> = ["sled", "raft-engine"].into_iter().chain(rocksdb).collect();
    let stores: Vec<&str> = ["memory", "sled"].into_iter().chain(rocksdb).collect();
    let json = json!({"version": number, "wal_engines": wals, "store_backends": stores});
    let (wal_list, store_list) = (wals.join(", "), stores.join(", "));
    let text = format!("metcd {number}\nwal engines: {wal_list}\nstore backends: {store_list}");
    let (wals, stores) = (wals.join(" "), stores.join(" "));
    format.show(
        &json,
        &text,
        [("VERSION", &number), ("WAL ENGINES", &wals), ("STORE BACKENDS", &stores)],
    )
}

fn completions(shell: Shell) -> Result<(), CliError> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command(), "metcd", &mut script);
    print(&String::from_utf8_lossy(&script))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    /// Returns the arguments of each `metcd` command in a shell script. Skips comments and expands every variable to 7.
    fn commands(script: &str) -> Vec<Vec<String>> {
        let mut words: Vec<Option<String>> = Vec::new();
        let mut rest = script.chars().peekable();
        let mut word: Option<String> = None;
        while let Some(c) = rest.next() {
            match c {
                '\'' | '"' => {
                    let quoted = rest.by_ref().take_while(|next| *next != c);
                    word.get_or_insert_default().extend(quoted);
                }
                '\\' if rest.next_if_eq(&'\n').is_some() => {}
                '$' if rest.peek().is_some_and(char::is_ascii_alphabetic) => {
                    while rest.next_if(char::is_ascii_alphabetic).is_some() {}
                    word.get_or_insert_default().push('7');
                }
                '#' if word.is_none() => while rest.next_if(|next| *next != '\n').is_some() {},
                ' ' => words.extend(word.take().map(Some)),
                '\n' | '|' | '&' | ';' | '<' | '>' | '(' | ')' => {
                    words.extend(word.take().map(Some));
                    words.push(None);
                }
                c => word.get_or_insert_default().push(c),
            }
        }
        words.extend(word.map(Some));
        let simple = words.split(Option::is_none).map(|words| words.iter().flatten());
        let own = simple.map(|words| words.skip_while(|word| *word != "metcd").cloned().collect::<Vec<_>>());
        own.filter(|words| !words.is_empty()).collect()
    }

    #[test]
    fn the_examples_of_every_command_can_be_pasted_into_a_shell() {
        /// Collects the path and the example lines of each command. Checks that the default help width does not wrap them.
        fn examples(command: &clap::Command, path: &str, found: &mut Vec<(String, String)>) {
            let path = format!("{path} {}", command.get_name());
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            let lines: Vec<&str> = help.lines().filter(|line| line.starts_with("  ")).collect();
            let shown = command.clone().term_width(100).render_long_help().to_string();
            for line in &lines {
                assert!(line.chars().count() <= 100, "{path}: {line}");
                assert!(shown.lines().any(|shown| shown == *line), "{path}: wrapped: {line}");
            }
            found.push((path.clone(), lines.iter().map(|line| format!("{}\n", line.trim())).collect()));
            command.get_subcommands().for_each(|command| examples(command, &path, found));
        }
        let mut found = Vec::new();
        examples(&command(), "", &mut found);
        let found: Vec<(String, Vec<String>)> = found
            .into_iter()
            .flat_map(|(path, script)| commands(&script).into_iter().map(move |words| (path.clone(), words)))
            .collect();
        assert!(found.len() > 70, "{found:?}");
        for (path, words) in found {
            let words: Vec<OsString> = words.iter().map(OsString::from).collect();
            let [complete, reduced] = [command(), command_for(&words)].map(|command| {
                let matches = usage::Reader::new(command).read(&words);
                let cli = matches.and_then(|matches| Cli::from_arg_matches(&matches));
                // A relative time has other digits in each parse.
                cli.map(|cli| format!("{cli:?}").replace(char::is_numeric, ""))
                    .map_err(|error| error.to_string())
            });
            assert!(complete.is_ok(), "the help of{path}: {words:?}: {complete:?}");
            assert_eq!(reduced, complete, "{words:?}");
        }
    }

    #[test]
    fn examples_are_split_like_shell_commands() {
        let script = "id=$(metcd lease grant 30s) && A=1 metcd put a 'b # c' --lease $id # why\nzcat x | metcd a \\\nb > c\n# metcd x\n";
        let words = commands(script);
        let words: Vec<String> = words.iter().map(|words| words.join(",")).collect();
        assert_eq!(words, ["metcd,lease,grant,30s", "metcd,put,a,b # c,--lease,7", "metcd,a,b"]);
    }

    #[test]
    fn suggested_equivalents_exist() {
        let command = command();
        for usage in usage::habits::usages() {
            let mut words = usage::habits::name(usage).split(' ');
            let found = words.try_fold(&command, |level, word| level.find_subcommand(word));
            assert!(found.is_some_and(|found| found.get_name() != command.get_name()), "{usage}");
        }
    }

    #[test]
    fn wrong_usage_is_one_line_with_the_nearest_flag() {
        let error = Cli::try_parse_from(["metcd", "serve", "--confg", "x"]).expect_err("no such flag");
        let error = usage::explain(error, &Cli::command(), &[]).expect_err("wrong usage");
        assert_eq!(error.exit_code(), 2);
        let line = one_line(&error.to_string());
        assert!(
            line.contains("'--confg'") && line.contains("'--config'") && !line.contains("Usage"),
            "{line}"
        );
    }
}
