//! Validates the files that a configuration refers to, without starting a member.

use super::{ServerError, backup_destination, certificate, first_admin, join, peer_tls};
use crate::config::Config;

/// Returns an error for each unusable file.
pub fn problems(config: &Config) -> Vec<ServerError> {
    let checks = [
        certificate::read(&config.tls_client).map(drop),
        peer_tls::security(config).map(drop),
        first_admin::read_root_token(&config.auth).map(drop).map_err(ServerError::Refused),
        backup_destination(config).map(drop),
        // These files may be deleted after the member has joined.
        if config.is_to_join() && !config.cluster.join.is_empty() {
            join::client(config).map(drop)
        } else {
            Ok(())
        },
    ];
    checks.into_iter().filter_map(Result::err).collect()
}
