//! The remedies in error messages that concern an option of the client. A program can name its own options instead.

use std::sync::OnceLock;

/// The parts of error messages that name an option.
#[derive(Debug)]
pub struct Remedies {
    /// No endpoint is reachable.
    pub endpoints: &'static str,
    /// The deadline has passed.
    pub timeout: &'static str,
    /// The place of a CA certificate.
    pub ca: &'static str,
    /// The place of a client certificate.
    pub certificate: &'static str,
}

/// The remedies for users of this library.
pub const OF_LIBRARY: Remedies = Remedies {
    endpoints: "Check the endpoints of the client",
    timeout: "check for quorum loss, or increase the timeout of the client",
    ca: "in the TLS options of the client",
    certificate: "with its key in the options of the client",
};

static OF_PROCESS: OnceLock<Remedies> = OnceLock::new();

/// Sets the remedies that the errors of this process display. Only the first call has an effect.
pub fn set(remedies: Remedies) {
    OF_PROCESS.get_or_init(|| remedies);
}

pub(crate) fn current() -> &'static Remedies {
    OF_PROCESS.get().unwrap_or(&OF_LIBRARY)
}
