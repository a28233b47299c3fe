//! The errors of commands, and their exit codes.

use std::fmt;
use std::ops::Add;

/// A cause and its steps. If it advises several commands, each step has its own line.
#[derive(Debug, Clone)]
pub(crate) struct Message {
    /// Never empty. Each step has at most one command.
    steps: Vec<String>,
    commands: usize,
}

impl Message {
    /// Returns a message with a command in each step.
    pub(super) fn of_commands(steps: impl IntoIterator<Item = impl Into<String>>) -> Message {
        let mut steps = Vec::from_iter(steps.into_iter().map(Into::into));
        let commands = steps.len();
        steps.resize(commands.max(1), String::new());
        Message { steps, commands }
    }

    /// Ends the last step with a punctuation mark, and appends further steps.
    pub(super) fn then(self, mark: &str, next: impl Into<Message>) -> Message {
        let (mut message, next) = (self + mark, next.into());
        message.steps.extend(next.steps);
        message.commands += next.commands;
        message
    }

    pub(super) fn lines(&self) -> Vec<String> {
        if self.commands < 2 {
            vec![self.to_string()]
        } else {
            self.steps.clone()
        }
    }
}

/// A text without a command.
impl<T: Into<String>> From<T> for Message {
    fn from(text: T) -> Message {
        Message {
            steps: vec![text.into()],
            commands: 0,
        }
    }
}

/// Continues the last step.
impl<T: Into<Message>> Add<T> for Message {
    type Output = Message;

    fn add(mut self, next: T) -> Message {
        let Message { mut steps, commands } = next.into();
        steps[0].insert_str(0, &self.steps.pop().unwrap_or_default());
        self.steps.extend(steps);
        self.commands += commands;
        self
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.steps.join(" "))
    }
}

/// The error of a command. Determines the exit code.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CliError {
    /// The command failed: exit code 1.
    #[error("{0}")]
    Failed(String),
    /// Like `Failed`, with several advised commands.
    #[error("{0}")]
    Advised(Message),
    /// The server has rejected the credentials, or requires some: exit code 1.
    #[error("{0}")]
    Unauthenticated(String),
    /// The command line is invalid: exit code 2.
    #[error("{0}")]
    Usage(String),
    /// Not found, or a condition is not met: exit code 3.
    #[error("{0}")]
    NotMet(String),
    /// A child process failed. Its exit code is passed on.
    #[error("{trouble}")]
    Command {
        /// The exit code.
        code: u8,
        /// The error message.
        trouble: String,
    },
    /// The error was already printed. Contains the exit code.
    #[error("failed")]
    Reported(u8),
    /// Interrupted by this signal: exit code 128 plus the signal number.
    #[error("interrupted")]
    Interrupted(u8),
    /// The reader closed stdout, as in `metcd watch … | head`: exit code 0.
    #[error("stdout was closed")]
    ReaderGone,
}

impl From<Message> for CliError {
    fn from(message: Message) -> CliError {
        match message.lines().len() {
            1 => CliError::failed(message),
            _ => CliError::Advised(message),
        }
    }
}

impl CliError {
    pub(super) fn failed(error: impl std::fmt::Display) -> CliError {
        CliError::Failed(error.to_string())
    }

    pub(super) fn usage(error: impl std::fmt::Display) -> CliError {
        CliError::Usage(error.to_string())
    }

    /// Converts an error of a write to standard output.
    pub(super) fn of_stdout(error: std::io::Error) -> CliError {
        match error.kind() == std::io::ErrorKind::BrokenPipe {
            true => CliError::ReaderGone,
            false => CliError::Failed(format!("cannot write to stdout: {error}")),
        }
    }

    pub(super) fn message(&self) -> Message {
        if let Self::Advised(message) = self {
            message.clone()
        } else {
            self.to_string().into()
        }
    }

    /// Returns a failure with this error between two texts. Rejected credentials stay recognizable.
    pub(super) fn between(&self, before: &str, after: &str) -> CliError {
        let message = Message::from(before) + self.message() + after;
        if let Self::Unauthenticated(_) = self {
            return Self::Unauthenticated(message.to_string());
        }
        message.into()
    }

    /// Appends a sentence without a command. Keeps the exit code.
    pub(super) fn with_remedy(self, remedy: &str) -> CliError {
        match self {
            Self::Failed(cause) => Self::Failed(format!("{cause}. {remedy}")),
            Self::Advised(message) => Self::Advised(message.then(".", remedy)),
            Self::Unauthenticated(cause) => Self::Unauthenticated(format!("{cause}. {remedy}")),
            Self::Usage(cause) => Self::Usage(format!("{cause}. {remedy}")),
            Self::NotMet(cause) => Self::NotMet(format!("{cause}. {remedy}")),
            Self::Command { .. } | Self::Reported(_) | Self::Interrupted(_) | Self::ReaderGone => self,
        }
    }

    pub(super) fn exit_code(&self) -> u8 {
        match self {
            Self::Failed(_) | Self::Advised(_) | Self::Unauthenticated(_) => 1,
            Self::Usage(_) => 2,
            Self::NotMet(_) => 3,
            Self::Command { code, .. } | Self::Reported(code) => *code,
            Self::Interrupted(signal) => signal.saturating_add(128),
            Self::ReaderGone => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_several_commands_have_their_own_lines() {
        // A key can look like a command.
        let one = Message::from("the key `metcd a` `metcd b` is large").then(".", Message::of_commands(["Run `metcd du`"]));
        assert_eq!(one.lines(), ["the key `metcd a` `metcd b` is large. Run `metcd du`"]);
        let error = CliError::from(one.then(",", Message::of_commands(["or `metcd ls`"]))).between("line 1: ", "; done");
        let expected = [
            "line 1: the key `metcd a` `metcd b` is large.",
            "Run `metcd du`,",
            "or `metcd ls`; done",
        ];
        assert_eq!(error.message().lines(), expected);
        assert_eq!((error.to_string(), error.exit_code()), (expected.join(" "), 1));
    }
}
