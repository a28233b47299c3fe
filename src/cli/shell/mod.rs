//! `metcd shell`: runs client commands from a prompt or from a pipe.

mod complete;
mod words;

use std::ffi::OsString;
use std::future::pending;
use std::io::{self, BufReader, IsTerminal as _};
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use rustyline::error::ReadlineError;
use rustyline::history::DefaultHistory;
use rustyline::{CompletionType, Config, Editor};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

use self::complete::Assistant;
pub(crate) use self::words::quoted;
use metcd_client::text::{InvalidText, TextReader};

use super::admin::{member, ops};
use super::client::args::duration;
use super::client::{CLIENT_OPTIONS, ClientArgs, Session, runtime};
use super::io::output::{self, Format};
use super::io::process::{ctrl_c, interrupted};
use super::keys::{kv, lease, list, txn, watch};
use super::usage::Reader;
use super::{CliError, print, usage};

const PROMPT: &str = "metcd> ";
const HISTORY_LINES: usize = 1000;

/// One line of the shell.
#[derive(Debug, Parser)]
#[command(
    name = "metcd",
    no_binary_name = true,
    disable_version_flag = true,
    help_template = "{subcommands}\n\nQuote words that contain spaces. COMMAND --help shows details. Ctrl-C stops a watch, and Ctrl-D exits.\n"
)]
struct ShellLine {
    #[command(flatten)]
    how: How,
    #[command(subcommand)]
    command: ShellCommand,
}

/// Client options that one line can override.
#[derive(Debug, Default, Args)]
struct How {
    /// Output format of this command.
    #[arg(long, short = 'o', global = true, value_enum, value_name = "FORMAT", help_heading = CLIENT_OPTIONS)]
    output: Option<Format>,
    /// Time limit including retries.
    #[arg(long, global = true, value_parser = duration, value_name = "TIME", help_heading = CLIENT_OPTIONS)]
    timeout: Option<Duration>,
    /// Read the local state of the member. Works without a quorum, but the result can be stale.
    #[arg(long, global = true, help_heading = CLIENT_OPTIONS)]
    serializable: bool,
}

impl How {
    fn of(&self, session: &Session) -> Session {
        let mut session = session.clone();
        session.format = self.output.unwrap_or(session.format);
        if let Some(timeout) = self.timeout {
            session.client = session.client.with_timeout(timeout);
            session.timeout = Some(timeout);
        }
        if self.serializable {
            session.client = session.client.with_serializable_reads(true);
        }
        session
    }
}

#[derive(Debug, Subcommand)]
enum ShellCommand {
    /// Set a key: set a hello-world
    #[command(alias = "put")]
    Set(kv::PutArgs),
    /// Print a value: get a
    Get(kv::GetArgs),
    /// Delete a key: del a, del --prefix session/
    Del(kv::DelArgs),
    /// List keys: ls, ls session/
    Ls(list::LsArgs),
    /// Print changes until Ctrl-C: watch a, watch --prefix session/
    Watch(watch::WatchArgs),
    /// Run a transaction: txn {"then":[{"put":{"key":"a","value":"b"}}]}
    Txn {
        /// The transaction as JSON.
        #[arg(required = true)]
        json: Vec<OsString>,
    },
    /// Manage leases: lease grant 30s, lease list
    #[command(subcommand)]
    Lease(lease::LeaseCommand),
    /// List the members.
    Members,
    /// Manage members: member add http://127.0.0.1:6380
    #[command(subcommand)]
    Member(member::MemberCommand),
    /// Show the leader or transfer leadership: leader, leader transfer 2
    Leader {
        #[command(subcommand)]
        command: Option<member::LeaderCommand>,
    },
    /// Show the status of all members.
    Status,
    /// Check that a linearizable read succeeds.
    Health,
    /// Print the hash of the store: hash, hash --revision 12
    Hash(ops::HashArgs),
    /// Delete the history before a revision: compact 12
    Compact(ops::CompactArgs),
    /// Exit the shell.
    #[command(alias = "quit")]
    Exit,
}

/// Builds the parser. Help examples lose the program name, and examples that need a system shell are removed.
fn command() -> clap::Command {
    let mut command = ShellLine::command();
    command.build();
    command.mut_subcommands(typed_here).mut_subcommand("set", |set| {
        set.mut_args(|arg| match arg.get_id() == "value" {
            true => arg.help("The value"),
            false => arg,
        })
    })
}

fn typed_here(command: clap::Command) -> clap::Command {
    let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let help = help_here(command.get_name(), &help);
    command.after_help(help).mut_subcommands(typed_here)
}

/// Adapts the examples in `help` to the shell, where `put` is called `name`.
fn help_here(name: &str, help: &str) -> String {
    let lines = help.lines().filter_map(|line| match line.strip_prefix("  ") {
        Some(example) if example.contains(['<', '|', '&', '$', ';']) => None,
        Some(example) => {
            let example = example.strip_prefix("metcd ").unwrap_or(example);
            let renamed = example.strip_prefix("put ").map(|rest| format!("{name} {rest}"));
            Some(format!("  {}", renamed.as_deref().unwrap_or(example)))
        }
        None => Some(line.to_owned()),
    });
    let lines: Vec<String> = lines.collect();
    match lines.as_slice() {
        [title] if title.starts_with("Example") => String::new(),
        lines => lines.join("\n"),
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Next {
    Line,
    Exit,
}

pub(crate) fn run(args: &ClientArgs) -> Result<(), CliError> {
    let session = Session {
        is_shell: true,
        ..args.session()?
    };
    let runtime = Rc::new(runtime()?);
    if io::stdin().is_terminal() {
        run_interactive(&session, &runtime)
    } else {
        run_script(&session, &runtime)
    }
}

/// Runs the interactive shell. Errors are printed and do not stop it.
fn run_interactive(session: &Session, runtime: &Rc<Runtime>) -> Result<(), CliError> {
    let broken = |error: ReadlineError| CliError::Failed(format!("the terminal cannot be read: {error}"));
    let config = Config::builder()
        .completion_type(CompletionType::List)
        .max_history_size(HISTORY_LINES)
        .map_err(broken)?
        // A leading space keeps a line with a secret out of the history.
        .history_ignore_space(true)
        .build();
    let mut editor: Editor<Assistant, DefaultHistory> = Editor::with_config(config).map_err(broken)?;
    editor.set_helper(Some(Assistant::new(&session.client, runtime.clone())));
    let history = history_file();
    if let Some(history) = &history {
        // The file does not exist on first use.
        let _ = editor.load_history(history);
    }
    let mut reader = Reader::new(command());
    loop {
        let line = match editor.readline(PROMPT) {
            Ok(line) => line,
            Err(ReadlineError::Interrupted) => continue,
            Err(ReadlineError::Eof) => break,
            Err(error) => return Err(broken(error)),
        };
        if line.trim().is_empty() {
            continue;
        }
        // The shell works without a history.
        let _ = editor.add_history_entry(line.as_str());
        // Ctrl-C interrupts only the command.
        match execute(session, runtime, &mut reader, &line, ctrl_c()) {
            Ok(Next::Line) => {}
            Ok(Next::Exit) => break,
            Err(error) => error.say_in_steps(),
        }
    }
    if let Some(history) = &history {
        let _ = save_history(&mut editor, history);
    }
    Ok(())
}

/// Runs every line of standard input. The first failure determines the exit code. A separate thread reads the lines, so that a signal also
/// stops the script while it waits for input.
fn run_script(session: &Session, runtime: &Runtime) -> Result<(), CliError> {
    let mut first = None;
    let mut reader = Reader::new(command());
    let (mut chunks, mut lines) = (read_ahead(), Vec::new().into_iter());
    let mut stop = pin!(interrupted());
    loop {
        let next = runtime.block_on(async {
            let line = async {
                if lines.as_slice().is_empty() {
                    // The runtime receives a signal only while it waits, and lines such as comments never do.
                    tokio::task::yield_now().await;
                    lines = chunks.recv().await?.into_iter();
                }
                lines.next()
            };
            tokio::select! {
                biased;
                signal = &mut stop => Err(CliError::Interrupted(signal)),
                line = line => Ok(line),
            }
        });
        let Some(line) = next? else { break };
        let done = match line {
            Ok(line) => execute(
                session,
                runtime,
                &mut reader,
                line.strip_suffix('\n').unwrap_or(&line),
                stop.as_mut(),
            ),
            Err(error) => match InvalidText::of(&error) {
                Some(InvalidText { line, fault, .. }) => Err(CliError::Usage(format!(
                    "line {line} is {fault} and was skipped: save the script as UTF-8, and write raw bytes like \\xff in double quotes"
                ))),
                None => return Err(CliError::Failed(format!("cannot read standard input: {error}"))),
            },
        };
        match done {
            Ok(Next::Line) => {}
            Ok(Next::Exit) => break,
            Err(CliError::ReaderGone) => break,
            Err(CliError::Interrupted(signal)) => return Err(CliError::Interrupted(signal)),
            Err(error) => {
                error.say_in_steps();
                first = first.or(Some(error.exit_code()));
            }
        }
    }
    first.map_or(Ok(()), |code| Err(CliError::Reported(code)))
}

/// Reads standard input in a thread, which blocks while one chunk is queued. A chunk has the complete lines of one read.
fn read_ahead() -> mpsc::Receiver<Vec<io::Result<String>>> {
    let (line_tx, line_rx) = mpsc::channel(1);
    std::thread::spawn(move || {
        let mut input = BufReader::new(TextReader::new(io::stdin().lock()));
        let mut chunk = Vec::new();
        while let Some(line) = read_line(&mut input).transpose() {
            chunk.push(line);
            // The receiver is dropped after `exit`.
            if !input.buffer().contains(&b'\n') && line_tx.blocking_send(std::mem::take(&mut chunk)).is_err() {
                break;
            }
        }
    });
    line_rx
}

/// Returns `None` at the end of the input.
fn read_line(input: &mut impl io::BufRead) -> io::Result<Option<String>> {
    let mut line = String::new();
    let read = input.read_line(&mut line);
    // The text after an invalid byte must not run as a command.
    if read.is_err() {
        while input.skip_until(b'\n').is_err_and(|error| InvalidText::of(&error).is_some()) {}
    }
    Ok((read? > 0).then_some(line))
}

/// Executes a line. `stop` interrupts the command.
fn execute(
    session: &Session,
    runtime: &Runtime,
    reader: &mut Reader,
    line: &str,
    stop: impl Future<Output = u8>,
) -> Result<Next, CliError> {
    let (session, command) = match parse(reader, line)? {
        Parsed::Nothing => return Ok(Next::Line),
        Parsed::Help(text) => return print(&text).map(|()| Next::Line),
        Parsed::Line(ShellLine {
            command: ShellCommand::Exit,
            ..
        }) => return Ok(Next::Exit),
        Parsed::Line(ShellLine { how, command }) => (how.of(session), command),
    };
    let result = runtime.block_on(until(stop, &session, &command));
    result.map(|()| Next::Line)
}

enum Parsed {
    Nothing,
    Help(String),
    Line(ShellLine),
}

fn parse(reader: &mut Reader, line: &str) -> Result<Parsed, CliError> {
    let words = words::split(line).map_err(CliError::Usage)?;
    if words.is_empty() {
        return Ok(Parsed::Nothing);
    }
    let parsed = reader.read(&words).and_then(|matches| ShellLine::from_arg_matches(&matches));
    match parsed {
        Ok(mut line) => {
            if let ShellCommand::Set(put) = &mut line.command {
                put.detect_literal(&words);
            }
            Ok(Parsed::Line(line))
        }
        Err(error) if error.kind() == ErrorKind::DisplayHelp => Ok(Parsed::Help(error.to_string())),
        Err(_) if words.iter().any(|word| word.as_encoded_bytes().starts_with(b"--endpoints")) => Err(CliError::usage(
            "endpoints cannot be changed in the shell: exit and start it with --endpoints URL",
        )),
        Err(error) => usage::explain(error, &reader.command, &words).map(|()| Parsed::Nothing),
    }
}

/// Executes a command until it completes or `stop` resolves.
async fn until(stop: impl Future<Output = u8>, session: &Session, command: &ShellCommand) -> Result<(), CliError> {
    if let ShellCommand::Watch(args) = command
        && args.runs_a_command()
    {
        // The watch handles the signal, because it must stop its child process.
        return watch::run(session, args, stop).await;
    }
    tokio::select! {
        result = dispatch(session, command) => result,
        signal = stop => Err(CliError::Interrupted(signal)),
    }
}

async fn dispatch(session: &Session, command: &ShellCommand) -> Result<(), CliError> {
    match command {
        ShellCommand::Set(args) if args.reads_stdin() => Err(CliError::usage(
            "the shell cannot read a value from standard input: enter the value itself, or -- - for a dash",
        )),
        ShellCommand::Set(args) => kv::put(session, args).await,
        ShellCommand::Get(args) if args.is_of_one() => kv::get(session, args).await.and_then(|()| end_line(session)),
        ShellCommand::Get(args) => kv::get(session, args).await,
        ShellCommand::Del(args) => kv::del(session, args).await,
        ShellCommand::Ls(args) => list::ls(session, args).await,
        ShellCommand::Watch(args) => watch::run(session, args, pending()).await,
        ShellCommand::Txn { json } => {
            // Valid JSON is already a single word.
            let text = json.join(&OsString::from(" "));
            txn::commit(session, text.as_encoded_bytes()).await
        }
        ShellCommand::Lease(command) => lease::run(session, command).await,
        ShellCommand::Members => member::run(session, &member::MemberCommand::List).await,
        ShellCommand::Member(command) => member::run(session, command).await,
        ShellCommand::Leader { command } => member::leader(session, command.as_ref().unwrap_or(&member::LeaderCommand::Show)).await,
        ShellCommand::Status => ops::status(session).await,
        ShellCommand::Health => ops::health(session, &ops::HealthArgs::default()).await,
        ShellCommand::Hash(args) => ops::hash(session, args).await,
        ShellCommand::Compact(args) => ops::compact(session, args).await,
        ShellCommand::Exit => Ok(()),
    }
}

/// Terminates a raw value in a pipe with a newline, to separate it from the output of the next command.
fn end_line(session: &Session) -> Result<(), CliError> {
    match session.format {
        Format::Plain if !output::is_terminal() => print("\n"),
        Format::Plain | Format::Json | Format::Table => Ok(()),
    }
}

/// `$XDG_STATE_HOME/metcd/history`, by default below `~/.local/state`.
fn history_file() -> Option<PathBuf> {
    let state = match std::env::var_os("XDG_STATE_HOME").filter(|dir| !dir.is_empty()) {
        Some(dir) => PathBuf::from(dir),
        None => PathBuf::from(std::env::var_os("HOME").filter(|dir| !dir.is_empty())?).join(".local/state"),
    };
    Some(state.join("metcd").join("history"))
}

fn save_history(editor: &mut Editor<Assistant, DefaultHistory>, file: &std::path::Path) -> rustyline::Result<()> {
    if let Some(directory) = file.parent() {
        std::fs::create_dir_all(directory)?;
    }
    editor.save_history(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commands_are_consistent() {
        ShellLine::command().debug_assert();
    }

    #[test]
    fn a_line_does_not_affect_the_next() {
        let lines = [
            "get a -o json",
            "get a",
            "get a --since 1",
            "set a -x",
            "help get",
            "get --help",
            "gte",
            "member",
            "ls --count",
        ];
        let outcome = |reader: &mut Reader, line| match parse(reader, line) {
            Ok(Parsed::Line(line)) => format!("{line:?}"),
            Ok(Parsed::Help(text)) => text,
            Ok(Parsed::Nothing) => String::new(),
            Err(error) => error.to_string(),
        };
        let mut shared = Reader::new(command());
        for line in lines.into_iter().chain(lines) {
            assert_eq!(outcome(&mut shared, line), outcome(&mut Reader::new(command()), line));
        }
    }

    #[test]
    fn help_names_every_command() {
        let error = command().try_get_matches_from(["help"]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::DisplayHelp);
        let help = error.to_string();
        for name in ["set", "get", "del", "ls", "watch", "txn", "members", "status", "help", "exit"] {
            assert!(
                help.contains(&format!("\n  {name} ")) || help.starts_with(&format!("  {name} ")),
                "{name}: {help}"
            );
        }
    }

    #[test]
    fn help_examples_are_valid_shell_lines() {
        fn examples(command: &clap::Command, found: &mut Vec<String>) {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(!help.contains("metcd "), "{help}");
            let lines = help.lines().filter_map(|line| line.strip_prefix("  "));
            found.extend(lines.filter(|line| !line.starts_with(' ')).map(str::to_owned));
            command.get_subcommands().for_each(|command| examples(command, found));
        }
        let mut found = Vec::new();
        examples(&command(), &mut found);
        assert!(found.len() > 15 && found.contains(&"set greeting hello".to_owned()), "{found:?}");
        for line in found {
            let words = words::split(&line).unwrap();
            let parsed = Reader::new(command()).read(&words);
            assert!(parsed.is_ok(), "{line}: {}", parsed.err().unwrap());
        }
    }
}
