//! Adapts the remedies in error messages, so that they work as printed.

use clap::Subcommand as _;

use super::ClientCommand;
use crate::cli::CliError;
use crate::cli::io::remedies::name_flags;

/// Remedies in server errors, with their command line equivalents.
const ADVICE: [(&str, &str); 7] = [
    // The wording of release 0.1.
    ("there is nothing here; the API is described at `/openapi.json`", UNSUPPORTED),
    ("unknown route; `/openapi.json` describes the API", UNSUPPORTED),
    ("`?timeout=`", "--timeout"),
    ("`?consistency=serializable`", "--serializable"),
    ("`GET /status`", "`metcd status`"),
    ("`POST /v1/leases`", "`metcd lease grant TTL`"),
    ("`POST /v1/auth/tokens`", "`metcd token new USER`"),
];
const UNSUPPORTED: &str = "the server does not support this command: check whether it runs an older release";

/// Suggestions of these commands concern files or another cluster.
const UNRELATED: [&str; 4] = ["backup", "export", "import", "snapshot"];

/// Replaces the remedies for HTTP clients.
pub(crate) fn as_typed_here(message: &str) -> String {
    ADVICE
        .iter()
        .fold(name_flags(message), |message, (http, here)| message.replace(http, here))
}

/// Makes the commands that an error suggests connect to the same cluster.
pub(crate) fn for_same_cluster(error: CliError, flags: &str) -> CliError {
    // The remedy for rejected credentials needs other credentials.
    if let CliError::Unauthenticated(_) = error {
        return error;
    }
    error.map_message(|message| with_flags(message, flags))
}

/// Adds the flags that select the cluster to each client command in backticks, unless the command already has them.
pub(crate) fn with_flags(message: String, flags: &str) -> String {
    const START: &str = "`metcd ";
    let message = name_flags(message);
    let mut parts = message.split(START);
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |done, rest| {
        let name = rest.split([' ', '`']).next().unwrap_or_default();
        let is_client = ClientCommand::has_subcommand(name) && !UNRELATED.contains(&name);
        let has_flags = rest.split('`').next().unwrap_or_default().contains(flags);
        format!("{done}`metcd{} {rest}", if is_client && !has_flags { flags } else { "" })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn translated_remedies_occur_in_server_errors() {
        // Join the continuation lines of string literals.
        let source: String = include_str!("../../api/http/detail.rs")
            .split("\\\n")
            .map(str::trim_start)
            .collect();
        for (http, _) in &ADVICE[1..] {
            assert!(source.contains(http), "{http}");
        }
        assert_eq!(
            as_typed_here("allow more time with `?timeout=`; if not"),
            "allow more time with --timeout; if not"
        );
    }

    #[test]
    fn only_client_commands_get_the_flags() {
        let message = "see `metcd status`, `metcd recover`, `metcd --local token new` or `metcd role list`";
        let expected = "see `metcd --local=c status`, `metcd recover`, `metcd --local token new` or `metcd --local=c role list`";
        assert_eq!(with_flags(message.to_owned(), " --local=c"), expected);
        assert_eq!(with_flags(expected.to_owned(), " --local=c"), expected);
        assert_eq!(with_flags(message.to_owned(), ""), message);
        assert_eq!(
            with_flags("`metcd lease revoke 7 --local=c`, `metcd status`".to_owned(), " --local=c"),
            "`metcd lease revoke 7 --local=c`, `metcd --local=c status`"
        );
    }
}
