//! Credentials of a request. Tokens have the format `mct_<id>_<64 hexadecimal digits>`.

use std::sync::Arc;

use parking_lot::Mutex;

use super::{AuthMeta, User};
use crate::state::log::auth_command::CallerId;

/// Makes leaked tokens recognizable in logs and repositories.
const PREFIX: &str = "mct_";
/// Digits of a secret: 256 bits.
const SECRET_DIGITS: usize = 64;

/// Replaces the ID in a member's `admin-token`.
const LOCAL: &str = "local";
/// Marks a token hash in `auth.root_token_file`.
const HASHED: &str = "blake3:";
/// The ID of the token in `auth.root_token_file`.
const FIRST_ID: u64 = 1;

/// A token with an optional user name, a user name and a password, or the user name in a client certificate.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// If present, the token must belong to this user.
    pub(super) user: Option<String>,
    pub(super) proof: Proof,
    pub(super) known: Known,
}

/// Cached result of the last authentication. Ignored by comparisons and not cloned.
#[derive(Default)]
pub(super) struct Known(pub(super) Mutex<Option<Authenticated>>);

impl Clone for Known {
    fn clone(&self) -> Known {
        Known::default()
    }
}

impl PartialEq for Known {
    fn eq(&self, _: &Known) -> bool {
        true
    }
}

impl Eq for Known {}

/// The secret part of the credentials.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Proof {
    /// Malformed credentials.
    Nothing,
    /// A token's id and the hash of its secret.
    Token(u64, [u8; 32]),
    /// An unverified password. Does not authenticate.
    Password(String),
    /// The password with this ID was verified.
    Compared(u64),
    /// The TLS handshake verified a client certificate with the name of the user.
    Certificate,
}

impl Credentials {
    /// Parses `given` as a token. Any other text is a password if `user` is present.
    pub fn new(user: Option<&str>, given: &str) -> Credentials {
        let parts = given.trim().strip_prefix(PREFIX).and_then(|rest| rest.split_once('_'));
        let token = parts.and_then(|(id, secret)| Some(Proof::Token(id.parse().ok()?, hash_of(secret))));
        let password = || user.map_or(Proof::Nothing, |_| Proof::Password(given.to_owned()));
        Credentials::with_proof(user, token.unwrap_or_else(password))
    }

    fn with_proof(user: Option<&str>, proof: Proof) -> Credentials {
        Credentials {
            user: user.map(str::to_owned),
            proof,
            known: Known::default(),
        }
    }

    /// Returns the credentials of a verified client certificate.
    pub fn certificate(user: &str) -> Credentials {
        Credentials::with_proof(Some(user), Proof::Certificate)
    }

    /// Returns the user name if the credentials are a client certificate.
    pub fn certificate_user(&self) -> Option<&str> {
        self.user.as_deref().filter(|_| self.proof == Proof::Certificate)
    }

    /// Returns whether the credentials are a token.
    pub fn is_token(&self) -> bool {
        matches!(self.proof, Proof::Token(..))
    }

    /// Returns the user name and password if the password is not verified yet.
    pub fn password(&self) -> Option<(&str, &str)> {
        match (&self.user, &self.proof) {
            (Some(user), Proof::Password(password)) => Some((user, password)),
            _ => None,
        }
    }

    /// Returns the credentials for a verified password ID.
    pub fn compared(user: &str, password: u64) -> Credentials {
        Credentials::with_proof(Some(user), Proof::Compared(password))
    }

    /// Returns the unique ID of the verified password.
    pub fn password_id(&self) -> Option<u64> {
        match self.proof {
            Proof::Compared(id) => Some(id),
            Proof::Nothing | Proof::Token(..) | Proof::Password(_) | Proof::Certificate => None,
        }
    }

    /// Returns the token ID, which is not secret.
    pub fn token_id(&self) -> Option<u64> {
        match self.proof {
            Proof::Token(id, _) => Some(id),
            Proof::Nothing | Proof::Password(_) | Proof::Compared(_) | Proof::Certificate => None,
        }
    }

    /// Returns the hash of the secret if `token` has the format of an `admin-token`.
    pub fn local(token: &str) -> Option<[u8; 32]> {
        let secret = token.trim().strip_prefix(PREFIX)?.strip_prefix(LOCAL)?.strip_prefix('_')?;
        Some(hash_of(secret))
    }

    /// Returns credentials that never authenticate, for a malformed header.
    pub fn unreadable() -> Credentials {
        Credentials::with_proof(None, Proof::Nothing)
    }
}

/// Omits secrets.
impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials")
            .field("user", &self.user)
            .field("token", &self.token_id())
            .finish()
    }
}

/// Hashes a token secret for storage. A fast hash is sufficient for 256 random bits.
pub fn hash_of(secret: &str) -> [u8; 32] {
    *blake3::hash(secret.as_bytes()).as_bytes()
}

/// Encodes 32 random bytes as a token secret.
pub fn new_secret(random: [u8; 32]) -> String {
    blake3::Hash::from_bytes(random).to_string()
}

/// Formats a token for its owner.
pub fn token_text(id: u64, secret: &str) -> String {
    format!("{PREFIX}{id}_{secret}")
}

/// Formats a member's `admin-token`.
pub fn local_token_text(secret: &str) -> String {
    format!("{PREFIX}{LOCAL}_{secret}")
}

/// Parses the content of `auth.root_token_file`, a token or a hash from [`first_token`], and returns the hash.
///
/// # Errors
/// Returns a description of the expected format.
pub fn hash_of_first_token(text: &str) -> Result<[u8; 32], &'static str> {
    const EXPECTED: &str = "expected a token (`mct_1_` followed by 64 random hexadecimal digits from `openssl rand -hex 32`) or its hash";
    let is_hex = |digits: &str| digits.len() == SECRET_DIGITS && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    if let Some(digits) = text.strip_prefix(HASHED) {
        let hash = blake3::Hash::from_hex(digits).map_err(|_| EXPECTED)?;
        return Ok(*hash.as_bytes());
    }
    let secret = text
        .strip_prefix(PREFIX)
        .and_then(|rest| rest.strip_prefix(&format!("{FIRST_ID}_")));
    secret.filter(|secret| is_hex(secret)).map(hash_of).ok_or(EXPECTED)
}

/// Returns a new root token, and its hash for `auth.root_token_file`.
pub fn first_token(random: [u8; 32]) -> (String, String) {
    let secret = new_secret(random);
    let hash = blake3::Hash::from_bytes(hash_of(&secret));
    (token_text(FIRST_ID, &secret), format!("{HASHED}{hash}"))
}

/// The result of an authentication. Valid until users, roles or tokens change.
#[derive(Clone)]
pub(super) struct Authenticated {
    /// The state for which the result is valid.
    pub(super) meta: AuthMeta,
    /// Expiry of the token, or 0 for none.
    pub(super) ends_ms: u64,
    /// Use renews the TTL.
    pub(super) is_renewed: bool,
    pub(super) caller: CallerId,
    pub(super) user: Arc<User>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_token_is_parsed_as_text_and_as_hash() {
        let (text, hashed) = first_token([7; 32]);
        let known = Credentials::new(None, &text).proof;
        assert!(known == Proof::Token(FIRST_ID, hash_of_first_token(&text).unwrap()));
        assert_eq!(hash_of_first_token(&hashed), hash_of_first_token(&text));
        for bad in ["", "secret", "mct_2_00", "mct_1_password", "blake3:00"] {
            assert!(hash_of_first_token(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn debug_output_omits_secrets() {
        let (text, _) = first_token([7; 32]);
        let shown = format!("{:?}", Credentials::new(Some("root"), &text));
        assert!(shown.contains("root") && !shown.contains("0707"), "{shown}");
        let shown = format!("{:?}", Credentials::new(Some("root"), "hunter22"));
        assert!(shown.contains("root") && !shown.contains("hunter"), "{shown}");
        assert_eq!(Credentials::local(&local_token_text("ab")), Some(hash_of("ab")));
        assert_eq!(Credentials::local(&text), None);
    }
}
