//! An error message whose advised commands are data. The command line can then add the flags that select its cluster.

use serde::{Deserialize, Serialize};

/// The field `steps` of an error. Members and the command line exchange it as JSON, so its fields keep their names.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
pub struct Steps(Vec<Step>);

#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
struct Step {
    text: String,
    /// The arguments of a client command that follows the text.
    #[serde(skip_serializing_if = "Option::is_none")]
    command: Option<String>,
}

impl Steps {
    /// Creates a message with one command between two texts.
    pub(crate) fn new(cause: String, command: String, rest: String) -> Steps {
        let steps = [(cause, Some(command)), (rest, None)];
        Steps(steps.map(|(text, command)| Step { text, command }).into())
    }

    /// Creates a message without a command.
    pub(crate) fn of_text(text: String) -> Steps {
        Steps(vec![Step { text, command: None }])
    }

    /// Returns the message. `metcd` is the program with the flags that select the cluster.
    pub fn message(&self, metcd: &str) -> String {
        let mut message = String::new();
        for Step { text, command } in &self.0 {
            message += text;
            message.extend(command.iter().map(|command| format!("`{metcd} {command}`")));
        }
        message
    }
}
