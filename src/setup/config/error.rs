//! Configuration errors.

use std::fmt;

/// A single configuration error and its origin.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{origin}: {message}")]
pub struct Problem {
    /// Origin of the value, such as `node1.toml:12`, `METCD__RAFT__TICK` or `--listen-client`, or the name of a key.
    pub origin: String,
    /// Description of the error and its remedy.
    pub message: String,
    /// Whether the value is syntactically valid, but unusable or inconsistent with other settings.
    pub is_rejection: bool,
}

impl Problem {
    /// Creates a syntax error.
    pub(super) fn new(origin: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            origin: origin.into(),
            message: message.into(),
            is_rejection: false,
        }
    }

    /// False for variables and flags, which `metcd config check` does not read.
    fn is_in_a_file(&self) -> bool {
        !self.origin.starts_with("METCD_") && !self.origin.starts_with("--")
    }
}

/// One or more configuration problems, displayed as a single line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigError {
    /// The problems, ordered by layer and position.
    pub problems: Vec<Problem>,
}

impl ConfigError {
    pub(super) fn one(origin: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            problems: vec![Problem::new(origin, message)],
        }
    }

    /// Marks all problems as semantic errors (see [`Problem::is_rejection`]).
    pub(super) fn refusing(mut self) -> Self {
        self.problems.iter_mut().for_each(|problem| problem.is_rejection = true);
        self
    }

    /// Whether all problems are command-line usage errors, that is, flags that cannot be parsed. An invalid `--set` counts as a
    /// configuration error, like an invalid line in a file.
    pub fn is_usage(&self) -> bool {
        self.problems
            .iter()
            .all(|problem| problem.origin.starts_with("--") && !problem.origin.starts_with("--set") && !problem.is_rejection)
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(first) = self.problems.first() else {
            return f.write_str("no problem");
        };
        write!(f, "{first}")?;
        match self.problems.len() {
            1 => Ok(()),
            n if self.problems.iter().all(Problem::is_in_a_file) => write!(f, " (and {} more: see `metcd config check`)", n - 1),
            n => write!(f, " (and {} more)", n - 1),
        }
    }
}

impl std::error::Error for ConfigError {}
