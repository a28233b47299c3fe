//! The advice of the command line. It follows from the codes and fields of a response. Where these are missing, the text of the server
//! stays unchanged, and a note names the flags.

use metcd_client::remedy::{self, Remedies};
use metcd_client::{ClientError, Problem, Shortage as Reported};
use metcd_core::resources::{Commands, Shortage};
use metcd_core::steps::Steps;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::cli::CliError;
use crate::cli::error::Message;

/// The flags of this process that select the cluster.
static FLAGS: Mutex<String> = Mutex::new(String::new());

/// Makes all later advice name the options of the command line, and the cluster that these flags select.
pub(crate) fn use_flags(flags: String) {
    *FLAGS.lock() = flags;
    remedy::set(Remedies {
        endpoints: "Use --endpoints to connect to another address",
        timeout: format!("check for quorum loss with `{} status`, or increase --timeout", metcd()).leak(),
        ca: "with --cacert FILE",
        certificate: "with --cert FILE and --key FILE",
    });
}

/// Returns the start of an advised command that connects to the same cluster.
pub(crate) fn metcd() -> String {
    format!("metcd{}", FLAGS.lock())
}

/// Returns a text whose commands are no data: a membership conflict of 0.9.0, or a shortage or warning of a newer release.
/// A copied command must not reach another cluster, so a note names the flags.
pub(crate) fn of_server(text: &str) -> String {
    with_note(text, &FLAGS.lock())
}

/// Like [`of_server`], for the cluster that these flags select.
pub(crate) fn with_note(text: &str, flags: &str) -> String {
    if flags.is_empty() {
        return text.to_owned();
    }
    format!("{text}. To reach the same cluster, add{flags} to each client command")
}

/// Returns the value in a field of details, unless it is missing or comes from a newer release.
pub(crate) fn details<T: DeserializeOwned>(field: Option<&Value>) -> Option<T> {
    T::deserialize(field?).ok()
}

/// Writes a message with the commands for the same cluster.
pub(crate) fn with_commands(message: impl FnOnce(Commands<'_>) -> Message) -> Message {
    message(Commands {
        metcd: &metcd(),
        ..Commands::PLAIN
    })
}

/// Returns the message of a shortage, for which the server has sent `text`.
pub(crate) fn of_shortage(text: &str, reported: Option<&Reported>, commands: Commands<'_>) -> Message {
    let Some(reported) = reported else { return text.into() };
    match details::<Shortage>(reported.details.as_ref()) {
        Some(shortage) => Message::from(&reported.cause) + ": " + Message::of_commands(shortage.advice(commands)),
        None => of_server(text).into(),
    }
}

/// Returns the message of an error, with the remedies of the command line instead of those for HTTP clients.
pub(crate) fn of_error(error: &ClientError, commands: Commands<'_>) -> Message {
    let Some(problem) = error.problem() else {
        return error.to_string().into();
    };
    let detail = match problem.code.as_str() {
        "quota_exceeded" => of_shortage(&problem.detail, problem.shortage.as_ref(), commands),
        _ => detail(problem, commands).into(),
    };
    // The code and the outcome follow the detail.
    let mut rest = problem.clone();
    rest.detail.clear();
    detail + rest.to_string()
}

fn detail(problem: &Problem, commands: Commands<'_>) -> String {
    let (metcd, detail) = (commands.metcd, &problem.detail);
    if let Some(steps) = details::<Steps>(problem.steps.as_ref()) {
        return steps.message(metcd);
    }
    match (problem.code.as_str(), problem.waited_for.as_deref()) {
        ("no_leader", _) => format!(
            "no leader accepted the request before the timeout. If `{metcd} status` shows a `leader`, increase --timeout. Otherwise \
             check that a majority of the members is running. Reads with --serializable need no leader"
        ),
        ("timeout", Some("scan")) => "the member did not finish counting the keys before the timeout: increase --timeout".to_owned(),
        ("timeout", Some("revision")) => format!(
            "this member did not reach `min_revision` or the revision of the previous page before the timeout: check that the revision \
             exists (`revision` in `{metcd} status`)"
        ),
        ("last_admin", _) => format!(
            "at least one user must have the role `root` and a password or a token without expiry: create one first (`{metcd} token new \
             USER`)"
        ),
        // The metrics port returns the same code.
        ("unknown_route", _) => format!("{detail}. If the endpoint is a client URL, check whether the server is too old for this command"),
        ("member_exists" | "member_id_used" | "change_in_progress" | "unsafe_change", _) => of_server(detail),
        _ => detail.clone(),
    }
}

impl From<ClientError> for CliError {
    fn from(error: ClientError) -> CliError {
        if error.is_not_met() {
            let detail = error.problem().map(|problem| problem.detail.clone());
            return CliError::NotMet(detail.unwrap_or_default());
        }
        let message = with_commands(|commands| of_error(&error, commands));
        match &error {
            ClientError::Invalid(_) => CliError::usage(message),
            ClientError::Refused(problem) if problem.code == "unauthenticated" => CliError::Unauthenticated(message.to_string()),
            ClientError::Unreachable(_)
            | ClientError::Lost { .. }
            | ClientError::Deadline { .. }
            | ClientError::Refused(_)
            | ClientError::Protocol(_) => message.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metcd_server::api::http::ops::responses;
    use serde_json::json;

    /// The detail is also the field `waited_for`.
    fn shown(code: &str, detail: &str, shortage: Option<Reported>) -> String {
        let problem = json!({"status": 500, "code": code, "detail": detail, "shortage": shortage, "waited_for": detail});
        let commands = Commands {
            metcd: "metcd --local=c",
            deleted: "--prefix a",
        };
        of_error(&ClientError::Refused(serde_json::from_value(problem).unwrap()), commands).to_string()
    }

    #[test]
    fn advice_follows_from_the_code_and_the_fields() {
        let message = shown("no_leader", "any wording", None);
        assert!(
            message.contains("`metcd --local=c status`") && message.contains("--serializable"),
            "{message}"
        );
        let message = shown("quota_exceeded", "any wording", Some(responses::shortage(&Shortage::Deletion)));
        assert!(message.contains("`metcd --local=c del --prefix a --batches`"), "{message}");
    }

    #[test]
    fn timeout_names_what_the_member_waited_for() {
        assert!(shown("timeout", "scan", None).contains("counting the keys before the timeout: increase --timeout"));
        assert!(shown("timeout", "revision", None).contains("`revision` in `metcd --local=c status`"));
        assert_eq!(shown("timeout", "other", None), "other (timeout)");
    }

    #[test]
    fn the_commands_of_a_conflict_come_from_its_steps() {
        let steps = json!([{"text": "the name `metcd du` is taken: run ", "command": "member remove 4"}, {"text": " first"}]);
        let problem = json!({"status": 409, "code": "member_exists", "detail": "any wording", "steps": steps});
        let commands = Commands {
            metcd: "metcd --local=c",
            ..Commands::PLAIN
        };
        assert_eq!(
            of_error(&ClientError::Refused(serde_json::from_value(problem).unwrap()), commands).to_string(),
            "the name `metcd du` is taken: run `metcd --local=c member remove 4` first (member_exists)"
        );
    }

    #[test]
    fn a_text_without_steps_gets_a_note_with_the_flags() {
        let text = "any wording";
        let expected = format!("{text}. To reach the same cluster, add --local to each client command");
        assert_eq!(with_note(text, " --local"), expected);
        assert_eq!(with_note(text, ""), text);
    }

    #[test]
    fn text_of_users_is_not_changed() {
        let key = "`?timeout=` `metcd status` --prefix P in the TLS options of the client";
        assert_eq!(shown("permission_denied", key, None), format!("{key} (permission_denied)"));
        let (cause, arguments) = (key.to_owned(), format!("'{key}' 2B"));
        let message = shown(
            "quota_exceeded",
            "",
            Some(responses::shortage(&Shortage::Prefix { cause, arguments })),
        );
        let expected = format!("{key}: raise the quota with `metcd --local=c quota set '{key}' 2B`");
        assert!(message.starts_with(&expected), "{message}");
    }
}
