//! The errors of commands, and their exit codes.

/// The error of a command. Determines the exit code.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CliError {
    /// The command failed: exit code 1.
    #[error("{0}")]
    Failed(String),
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

    /// Returns a failure with another message. Rejected credentials stay recognizable.
    pub(super) fn reworded(&self, message: String) -> CliError {
        if let Self::Unauthenticated(_) = self {
            return Self::Unauthenticated(message);
        }
        Self::Failed(message)
    }

    /// Changes the message of this program. Keeps the exit code.
    pub(super) fn map_message(self, change: impl FnOnce(String) -> String) -> CliError {
        match self {
            Self::Failed(message) => Self::Failed(change(message)),
            Self::Unauthenticated(message) => Self::Unauthenticated(change(message)),
            Self::Usage(message) => Self::Usage(change(message)),
            Self::NotMet(message) => Self::NotMet(change(message)),
            Self::Command { .. } | Self::Reported(_) | Self::Interrupted(_) | Self::ReaderGone => self,
        }
    }

    pub(super) fn exit_code(&self) -> u8 {
        match self {
            Self::Failed(_) | Self::Unauthenticated(_) => 1,
            Self::Usage(_) => 2,
            Self::NotMet(_) => 3,
            Self::Command { code, .. } | Self::Reported(code) => *code,
            Self::Interrupted(signal) => signal.saturating_add(128),
            Self::ReaderGone => 0,
        }
    }
}
