//! The remedies in error messages that concern an option of the client. A program replaces them with its own names for these options.

/// No endpoint is reachable.
pub const ENDPOINTS: &str = "Check the endpoints of the client";
/// The deadline has passed.
pub const TIMEOUT: &str = "check for quorum loss, or increase the timeout of the client";
/// The place of a CA certificate.
pub const CA: &str = "in the TLS options of the client";
/// The place of a client certificate.
pub const CERTIFICATE: &str = "with its key in the options of the client";
