//! gRPC status codes and their encoding in headers.

use std::fmt::Write as _;

use http::{HeaderMap, HeaderName, HeaderValue};

static GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
static GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// A gRPC status code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Code {
    Ok = 0,
    Canceled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

impl Code {
    /// The number of codes. They are numbered from 0 without gaps.
    pub(super) const COUNT: usize = Code::Unauthenticated as usize + 1;

    /// Returns the name in the spelling of grpc-go.
    pub(super) fn name(self) -> String {
        if self == Code::Ok { "OK".to_owned() } else { format!("{self:?}") }
    }
}

/// A status code with its message. Clients compare both.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    pub code: Code,
    pub message: String,
    /// See [`super::temporary`]. It is not sent.
    pub(super) is_temporary: bool,
}

impl Status {
    pub fn new(code: Code, message: impl Into<String>) -> Status {
        Status {
            code,
            message: message.into(),
            is_temporary: code == Code::Unavailable,
        }
    }

    pub(super) fn unimplemented(message: impl Into<String>) -> Status {
        Status::new(Code::Unimplemented, message)
    }

    pub(super) fn internal(message: impl Into<String>) -> Status {
        Status::new(Code::Internal, message)
    }

    pub(super) fn unknown(message: impl Into<String>) -> Status {
        Status::new(Code::Unknown, message)
    }

    /// Writes the status to the trailers, or to the headers of a response without messages.
    pub(super) fn write(&self, headers: &mut HeaderMap) {
        headers.insert(&GRPC_STATUS, HeaderValue::from(self.code as u16));
        if let Ok(message) = HeaderValue::try_from(escape(&self.message)) {
            headers.insert(&GRPC_MESSAGE, message);
        }
    }

    /// Reads the status from headers or trailers, if present.
    pub(super) fn read(headers: &HeaderMap) -> Option<Status> {
        let text = |name: &HeaderName| headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()));
        let number = text(&GRPC_STATUS)?.parse().ok();
        let code = number.and_then(|number: i32| Code::try_from(number).ok()).unwrap_or(Code::Unknown);
        Some(Status::new(code, unescape(&text(&GRPC_MESSAGE).unwrap_or_default())))
    }
}

/// Writes the trailers of a successful response.
pub(super) fn write_ok(headers: &mut HeaderMap) {
    headers.insert(&GRPC_STATUS, HeaderValue::from_static("0"));
}

fn unescape(message: &str) -> String {
    let mut bytes = Vec::with_capacity(message.len());
    let mut rest = message.as_bytes();
    while let Some((&byte, behind)) = rest.split_first() {
        let digits = behind.get(..2).filter(|_| byte == b'%');
        let escaped = digits.and_then(|digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok());
        bytes.push(escaped.unwrap_or(byte));
        rest = if escaped.is_some() { &behind[2..] } else { behind };
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Percent-encodes `%` and all bytes that are not printable ASCII.
fn escape(message: &str) -> String {
    let mut escaped = String::with_capacity(message.len());
    for byte in message.bytes() {
        if (b' '..=b'~').contains(&byte) && byte != b'%' {
            escaped.push(char::from(byte));
        } else {
            // Writing to a string does not fail.
            let _ = write!(escaped, "%{byte:02X}");
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_round_trips_through_headers() {
        let mut headers = HeaderMap::new();
        Status::new(Code::NotFound, "100 % of \"ü\"\n").write(&mut headers);
        assert_eq!(headers["grpc-status"], "5");
        assert_eq!(headers["grpc-message"], "100 %25 of \"%C3%BC\"%0A");
        assert_eq!(Status::read(&headers), Some(Status::new(Code::NotFound, "100 % of \"ü\"\n")));
        assert_eq!(Status::read(&HeaderMap::new()), None);
        assert!((0..).take(Code::COUNT).all(Code::is_valid));
    }
}
