//! Query parameters, decoded once as bytes. Repeated and unknown parameters are rejected.

use std::time::Duration;

use metcd_client::v1::percent;

use super::error::{ApiError, Problem};
use super::json::invalid;
use crate::api::read_duration_or_seconds;

/// The only parameter that can be repeated, as in etcd's probes.
const EXCLUDE: &str = "exclude";

/// The parameters of a request. The extractors read the supported parameters, and the last one calls [`finish`](Self::finish).
#[derive(Debug, Default)]
pub(crate) struct Params {
    pairs: Vec<Pair>,
    /// The names that the handler read, used for suggestions.
    known: Vec<&'static str>,
}

#[derive(Debug)]
struct Pair {
    name: Vec<u8>,
    value: Vec<u8>,
    taken: bool,
}

impl Params {
    /// Splits and decodes a query string.
    pub(crate) fn parse(query: Option<&str>) -> Result<Params, ApiError> {
        let Some(query) = query else { return Ok(Params::default()) };
        let mut pairs: Vec<Pair> = Vec::new();
        for part in query.split('&').filter(|part| !part.is_empty()) {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            let name = decode(name, "parameter name", Problem::InvalidRequest)?;
            // An invalid key has the same problem code in the query as in the path.
            let broken = match &name[..] {
                b"key" | b"prefix" | b"start" | b"end" => Problem::InvalidKey,
                _ => Problem::InvalidRequest,
            };
            let value = decode(value, &shown(&name), broken)?;
            if name != EXCLUDE.as_bytes() && pairs.iter().any(|pair| pair.name == name) {
                return Err(invalid(format!("the parameter `{}` is given twice", shown(&name))));
            }
            pairs.push(Pair { name, value, taken: false });
        }
        Ok(Params { pairs, known: Vec::new() })
    }

    /// Reads a parameter as bytes.
    pub(super) fn bytes(&mut self, name: &'static str) -> Option<Vec<u8>> {
        if self.pairs.is_empty() {
            return None;
        }
        if !self.known.contains(&name) {
            self.known.push(name);
        }
        let pair = self.pairs.iter_mut().find(|pair| pair.name == name.as_bytes())?;
        pair.taken = true;
        Some(pair.value.clone())
    }

    /// Reads all values of `?exclude=`.
    pub(super) fn excluded(&mut self) -> Vec<Vec<u8>> {
        self.known.push(EXCLUDE);
        let mut values = Vec::new();
        for pair in self.pairs.iter_mut().filter(|pair| pair.name == EXCLUDE.as_bytes()) {
            pair.taken = true;
            values.push(pair.value.clone());
        }
        values
    }

    /// Returns whether a parameter has this value, without marking it as read.
    pub(super) fn is(&self, name: &str, value: &[u8]) -> bool {
        self.pairs.iter().any(|pair| pair.name == name.as_bytes() && pair.value == value)
    }

    /// Returns whether a parameter is present, without marking it as read.
    pub(super) fn has(&self, name: &str) -> bool {
        self.pairs.iter().any(|pair| pair.name == name.as_bytes())
    }

    /// Returns `?timeout=` if it is in `1ms..=max`, without marking it as read. The handler reports an invalid value.
    pub(crate) fn peek_timeout(&self, max: Duration) -> Option<Duration> {
        let pair = self.pairs.iter().find(|pair| pair.name == b"timeout")?;
        read_duration_or_seconds(std::str::from_utf8(&pair.value).ok()?).filter(|timeout| !timeout.is_zero() && *timeout <= max)
    }

    /// Reads `?timeout=`.
    pub(crate) fn timeout(&mut self, max: Duration) -> Result<Option<Duration>, ApiError> {
        self.duration("timeout", false, max)
    }

    /// Reads a parameter as UTF-8.
    pub(super) fn text(&mut self, name: &'static str) -> Result<Option<String>, ApiError> {
        let Some(value) = self.bytes(name) else { return Ok(None) };
        String::from_utf8(value)
            .map(Some)
            .map_err(|_| invalid(format!("`{name}` is not UTF-8")))
    }

    /// Reads `true` or `false`. A name without a value means `true`.
    pub(super) fn flag(&mut self, name: &'static str) -> Result<bool, ApiError> {
        match self.bytes(name).as_deref() {
            None | Some(b"false") => Ok(false),
            Some(b"true" | b"") => Ok(true),
            Some(_) => Err(invalid(format!("`{name}` must be `true` or `false`"))),
        }
    }

    /// Reads a decimal number.
    pub(super) fn number(&mut self, name: &'static str) -> Result<Option<u64>, ApiError> {
        let Some(value) = self.bytes(name) else { return Ok(None) };
        match decimal(&value) {
            Some(number) => Ok(Some(number)),
            None => Err(invalid(format!("`{name}` must be a decimal number below 2^64"))),
        }
    }

    /// Reads the parameter `lease`.
    pub(super) fn lease(&mut self) -> Result<Option<u64>, ApiError> {
        let id = self
            .bytes("lease")
            .map(|value| lease_id(&value).ok_or_else(|| invalid("`lease` must be a decimal lease ID")));
        id.transpose()
    }

    /// Reads a revision, which is at least 1.
    pub(super) fn revision(&mut self, name: &'static str) -> Result<Option<u64>, ApiError> {
        match self.number(name)? {
            Some(0) => Err(invalid(format!("`{name}` must be at least 1: an empty store is at revision 1"))),
            other => Ok(other),
        }
    }

    /// Reads a duration in `1ms..=max`. If `zero` is set, 0 is valid too.
    ///
    /// Released clients match the start of the message for a value above `max`.
    pub(crate) fn duration(&mut self, name: &'static str, zero: bool, max: Duration) -> Result<Option<Duration>, ApiError> {
        let Some(value) = self.text(name)? else { return Ok(None) };
        let Some(duration) = read_duration_or_seconds(&value) else {
            return Err(invalid(format!("`{name}` must be a duration such as `2s`, `500ms` or `1m`")));
        };
        if duration.is_zero() && !zero {
            return Err(invalid(format!("`{name}` must be at least 1ms")));
        }
        if duration > max {
            return Err(invalid(format!("`{name}` must be at most {}ms", max.as_millis())));
        }
        Ok(Some(duration))
    }

    /// Rejects unread parameters, so that a typo cannot silently change the meaning of a request.
    pub(crate) fn finish(&self) -> Result<(), ApiError> {
        let Some(unknown) = self.pairs.iter().find(|pair| !pair.taken) else {
            return Ok(());
        };
        let name = shown(&unknown.name);
        // Suggest `revision` for `rev`, but not `keys_only` for `key`.
        let is_short_for = |known: &str| name.len() > 1 && known.strip_prefix(&name).is_some_and(|rest| !rest.starts_with('s'));
        let slips = |known: &str| match is_short_for(known) {
            true => 0,
            false => strsim::osa_distance(&name, known),
        };
        let nearest = self.known.iter().map(|known| (slips(known), known)).min();
        let hint = match nearest {
            Some((slips, known)) if slips <= 2 && slips * 2 <= name.len() => format!("; did you mean `{known}`?"),
            _ if self.known.is_empty() => "; this request takes no parameters".to_owned(),
            _ => format!("; this request takes `{}`", self.known.join("`, `")),
        };
        Err(Problem::UnknownParameter { name, hint }.into())
    }

    /// Encodes the query without one parameter.
    pub(super) fn without(&self, name: &str) -> String {
        let kept = self.pairs.iter().filter(|pair| pair.name != name.as_bytes());
        kept.map(|pair| format!("{}={}", percent::encode(&pair.name), percent::encode(&pair.value)))
            .collect::<Vec<_>>()
            .join("&")
    }

    /// Returns all parameters except `timeout`, sorted by name, for the request fingerprint.
    pub(super) fn identity(&self) -> Vec<(&[u8], &[u8])> {
        let mut pairs: Vec<_> = self
            .pairs
            .iter()
            .filter(|pair| pair.name != b"timeout")
            .map(|pair| (&pair.name[..], &pair.value[..]))
            .collect();
        pairs.sort_unstable();
        pairs
    }
}

fn decode(raw: &str, what: &str, broken: fn(String) -> Problem) -> Result<Vec<u8>, Problem> {
    let detail = || format!("invalid percent escape in `{what}` of the query: use `%25` for a percent sign");
    decode_part(raw).ok_or_else(|| broken(detail()))
}

/// Decodes a name or a value of a query. HTTP libraries write a space as `+`, as in a form.
pub(super) fn decode_part(raw: &str) -> Option<Vec<u8>> {
    percent::decode(raw.replace('+', " ").as_bytes())
}

/// Truncates a name and replaces control characters, for use in a message.
fn shown(name: &[u8]) -> String {
    String::from_utf8_lossy(name)
        .chars()
        .take(64)
        .map(|c| if c.is_control() { '\u{fffd}' } else { c })
        .collect()
}

/// Parses a u64 without sign or spaces.
pub(super) fn decimal(digits: &[u8]) -> Option<u64> {
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// Parses a lease ID. A negative ID of etcd's API is the unsigned number with the same 64 bits.
pub(super) fn lease_id(text: &[u8]) -> Option<u64> {
    match text.strip_prefix(b"-") {
        Some(digits) => 0_i64.checked_sub_unsigned(decimal(digits)?).map(i64::cast_unsigned),
        None => decimal(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn code(error: ApiError) -> &'static str {
        error.problem.code()
    }

    #[test]
    fn values_are_bytes_decoded_once_and_plus_is_a_space() {
        let mut params = Params::parse(Some("prefix=a+b%2B%2Fc%00%ff&start=x=y")).unwrap();
        assert_eq!(params.bytes("prefix").unwrap(), b"a b+/c\0\xff");
        assert_eq!(params.bytes("start").unwrap(), b"x=y");
        params.finish().unwrap();
    }

    #[test]
    fn a_repeated_parameter_is_rejected_in_any_encoding() {
        assert_eq!(code(Params::parse(Some("ttl=1s&%74tl=2s")).unwrap_err()), "invalid_request");
    }

    #[test]
    fn an_unknown_parameter_is_named_with_the_nearest_known_one() {
        let mut params = Params::parse(Some("tll=30s")).unwrap();
        assert_eq!(params.duration("ttl", false, Duration::MAX).unwrap(), None);
        assert_eq!(params.bytes("ttl"), None);
        assert_eq!(params.known, ["ttl"], "each name is recorded once");
        let error = params.finish().unwrap_err();
        assert_eq!(error.problem.code(), "unknown_parameter");
        assert!(
            error.problem.detail().contains("`tll`") && error.problem.detail().contains("`ttl`"),
            "{}",
            error.problem.detail()
        );
    }

    #[test]
    fn only_similar_names_are_suggested() {
        for (query, hint) in [
            ("rev=2", "did you mean `revision`?"),
            ("revison=2", "did you mean `revision`?"),
            ("keys=true", "did you mean `keys_only`?"),
            ("key=a", "this request takes `raw`, `revision`, `keys_only`"),
            ("x=1", "this request takes `raw`, `revision`, `keys_only`"),
        ] {
            let mut params = Params::parse(Some(query)).unwrap();
            for known in ["raw", "revision", "keys_only"] {
                assert_eq!(params.bytes(known), None);
            }
            let detail = params.finish().unwrap_err().problem.detail();
            assert!(detail.ends_with(hint), "{detail}");
        }
    }

    #[test]
    fn an_invalid_escape_in_the_query_is_rejected() {
        for (query, expected) in [
            ("a=%zz", "invalid_request"),
            ("%zz=a", "invalid_request"),
            ("prefix=%zz", "invalid_key"),
        ] {
            assert_eq!(code(Params::parse(Some(query)).unwrap_err()), expected, "{query}");
        }
    }

    #[test]
    fn numbers_are_plain_decimals() {
        for bad in ["-1", "+1", "", "1.0", "0x1", "18446744073709551616", " 1"] {
            let query = format!("n={}", percent::encode(bad.as_bytes()));
            assert!(Params::parse(Some(&query)).unwrap().number("n").is_err(), "{bad:?}");
        }
        assert_eq!(
            Params::parse(Some("n=18446744073709551615")).unwrap().number("n").unwrap(),
            Some(u64::MAX)
        );
    }

    #[test]
    fn durations_have_units_and_bounds() {
        let cases = [
            ("2s", 2000),
            ("500ms", 500),
            ("1m", 60_000),
            ("1m30s", 90_000),
            ("1.5s", 1500),
            ("30", 30_000),
            ("0.5", 500),
            ("1h", 3_600_000),
            ("1h 30min", 5_400_000),
        ];
        for (text, ms) in cases {
            assert_eq!(read_duration_or_seconds(text), Some(Duration::from_millis(ms)), "{text}");
        }
        for bad in ["", ".", "s", "2x", "-2s", "1e3s", "2s3", "5M", "99999999999999999999h"] {
            assert_eq!(read_duration_or_seconds(bad), None, "{bad:?}");
        }
        let minute = Duration::from_secs(60);
        assert!(Params::parse(Some("t=61s")).unwrap().duration("t", false, minute).is_err());
        assert!(Params::parse(Some("t=0s")).unwrap().duration("t", false, minute).is_err());
        assert_eq!(
            Params::parse(Some("t=0s")).unwrap().duration("t", true, minute).unwrap(),
            Some(Duration::ZERO)
        );
    }

    #[test]
    fn switches_are_true_false_or_bare() {
        for (query, expected) in [("v", true), ("v=true", true), ("v=false", false), ("", false)] {
            assert_eq!(Params::parse(Some(query)).unwrap().flag("v").unwrap(), expected, "{query}");
        }
        assert!(Params::parse(Some("v=1")).unwrap().flag("v").is_err());
    }
}
