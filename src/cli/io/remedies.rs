//! The flags for the remedies of the client library, which knows no command line.

use crate::client::remedy;

const FLAGS: [(&str, &str); 4] = [
    (remedy::ENDPOINTS, "Use --endpoints to connect to another address"),
    (remedy::TIMEOUT, "check for quorum loss with `metcd status`, or increase --timeout"),
    (remedy::CA, "with --cacert FILE"),
    (remedy::CERTIFICATE, "with --cert FILE and --key FILE"),
];

/// Names the flags in a message that can contain errors of the client.
pub(crate) fn name_flags(message: impl ToString) -> String {
    FLAGS
        .iter()
        .fold(message.to_string(), |message, (option, flag)| message.replace(option, flag))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::client::{ClientError, Outcome, TrustError};

    #[test]
    fn messages_have_their_released_text() {
        let late = ClientError::Deadline {
            timeout: Duration::from_secs(5),
            outcome: Outcome::NotApplied,
        };
        assert_eq!(
            name_flags(late),
            "no response within 5 s: check for quorum loss with `metcd status`, or increase --timeout"
        );
        assert_eq!(
            name_flags(ClientError::Unreachable("x".to_owned())),
            "no endpoint is reachable (x): is the server running? Use --endpoints to connect to another address"
        );
        assert!(name_flags(TrustError::UnknownIssuer).ends_with(": specify the CA with --cacert FILE"));
        assert!(name_flags(TrustError::CertificateRequired).ends_with(": specify it with --cert FILE and --key FILE"));
    }
}
