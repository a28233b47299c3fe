//! The advice of the command line. It follows from the codes and fields of a response. Where these are missing, only the commands in the
//! text of the server change.

use clap::Subcommand as _;
use metcd_client::remedy::{self, Remedies};
use metcd_client::{ClientError, Problem, Shortage as Reported};
use metcd_core::resources::{Commands, Shortage};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::ClientCommand;
use crate::cli::io::steps;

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

/// Adds the flags to each client command in the text of a server, because a copied command must not reach another cluster. Membership
/// conflicts have no fields from which their commands could be written.
pub(crate) fn of_server(text: &str) -> String {
    with_flags(text, &FLAGS.lock())
}

/// Like [`of_server`], for the cluster that these flags select.
pub(crate) fn with_flags(text: &str, flags: &str) -> String {
    let (mut done, mut rest) = (String::new(), text);
    while let Some((before, command, after)) = steps::next_command(rest) {
        let (program, arguments) = command.split_at("`metcd".len());
        let name = arguments.split([' ', '`']).nth(1).unwrap_or_default();
        // A restore of a snapshot is advised for a data directory.
        let connects = ClientCommand::has_subcommand(name) && name != "snapshot";
        done.extend([before, program, if connects { flags } else { "" }, arguments]);
        rest = after;
    }
    done + rest
}

/// Returns the value in a field of details, unless it is missing or comes from a newer release.
pub(crate) fn details<T: DeserializeOwned>(field: Option<&Value>) -> Option<T> {
    T::deserialize(field?).ok()
}

/// Writes a message with the commands for the same cluster.
pub(crate) fn with_commands(message: impl FnOnce(Commands<'_>) -> String) -> String {
    message(Commands {
        metcd: &metcd(),
        ..Commands::PLAIN
    })
}

/// Returns the message of a shortage, for which the server has sent `text`.
pub(crate) fn of_shortage(text: &str, reported: Option<&Reported>, commands: Commands<'_>) -> String {
    let Some(reported) = reported else { return of_server(text) };
    match details::<Shortage>(reported.details.as_ref()) {
        Some(shortage) => format!("{}: {}", reported.cause, shortage.advice(commands)),
        None => of_server(text),
    }
}

/// Returns the message of an error, with the remedies of the command line instead of those for HTTP clients.
pub(crate) fn of_error(error: &ClientError, commands: Commands<'_>) -> String {
    let Some(problem) = error.problem() else {
        return error.to_string();
    };
    let mut shown = problem.clone();
    shown.detail = detail(problem, commands);
    shown.to_string()
}

fn detail(problem: &Problem, commands: Commands<'_>) -> String {
    let (metcd, detail) = (commands.metcd, &problem.detail);
    match (problem.code.as_str(), problem.waited_for.as_deref()) {
        ("quota_exceeded", _) => of_shortage(detail, problem.shortage.as_ref(), commands),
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
        // Other messages can quote keys.
        (code, _) if code == "not_ready" || (problem.status == 409 && code != "lock_held") => of_server(detail),
        _ => detail.clone(),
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
        of_error(&ClientError::Refused(serde_json::from_value(problem).unwrap()), commands)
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
    fn only_client_commands_of_a_server_get_the_flags() {
        let text = |flags| format!("`metcd serve`, `metcd{flags} du` or `metcd{flags} quota set '`metcd du`' 2B`");
        assert_eq!(with_flags(&text(""), " --local"), text(" --local"));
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
