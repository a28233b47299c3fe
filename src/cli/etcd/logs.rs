//! Converts etcd's flags for logging.

use std::time::Duration;

use serde_json::Value;

use super::go::parse_duration;
use super::translate::Translation;

const OUTPUTS: &str = "log-outputs";
const ROTATION: &str = "log-rotation-config-json";
const DEFAULT_SLOW_CALL: Duration = Duration::from_millis(300);
const DEFAULT_MEBIBYTES: u64 = 100;
/// The upper bounds of `log.keep_files` and `log.keep_age`.
const MAX_FILES: u64 = 10_000;
const MAX_DAYS: u64 = 3_650;

impl Translation<'_> {
    pub(super) fn logs(&mut self) -> Result<(), String> {
        match self.input.text("log-level").map(str::to_lowercase).as_deref() {
            Some("dpanic" | "panic" | "fatal") => self.set("log-level", "log.level", "error"),
            Some("warning") => self.set("log-level", "log.level", "warn"),
            Some(level) => self.set("log-level", "log.level", level),
            None if self.input.is_true("debug") => self.set("debug", "log.level", "debug"),
            None => {}
        }
        match self.input.text("log-format") {
            None | Some("json") => self.set("log-format", "log.format", "zap"),
            Some("console") => self.set("log-format", "log.format", "text"),
            Some(other) => return Err(format!("{}: {other:?} is not json or console", self.origin("log-format"))),
        }
        let slow = self.input.text("warning-unary-request-duration").and_then(parse_duration);
        self.as_etcd.slow_calls = Some(slow.filter(|slow| !slow.is_zero()).unwrap_or(DEFAULT_SLOW_CALL));
        let files = self.log_outputs()?;
        if !self.input.is_true("enable-log-rotation") {
            if files > 0 {
                self.set("enable-log-rotation", "log.rotation", "never");
            }
            return Ok(());
        }
        if files > 1 || files == 0 && self.input.list(OUTPUTS).len() <= 1 {
            let origin = self.origin("enable-log-rotation");
            return Err(format!("{origin} requires exactly one file in --log-outputs"));
        }
        self.log_rotation()
    }

    /// Returns the number of files among the outputs.
    fn log_outputs(&mut self) -> Result<usize, String> {
        let input = self.input;
        // etcd 3.4 also has the singular.
        let flag = if input.get(OUTPUTS).is_some() { OUTPUTS } else { "log-output" };
        let mut outputs = input.list(flag);
        outputs.sort_unstable();
        outputs.dedup();
        if outputs.len() > 1 && outputs.contains(&"default") {
            return Err(format!("{} has \"default\" among several outputs: write stderr", self.origin(flag)));
        }
        if outputs.contains(&"systemd/journal") {
            self.note(
                flag,
                "names systemd/journal: metcd logs to stderr, which systemd connects to the journal",
            );
        }
        for output in &mut outputs {
            *output = match *output {
                "default" | "systemd/journal" => "stderr",
                other => other.strip_prefix("file://").unwrap_or(other),
            };
        }
        // The default of `log.outputs` leaves METCD__LOG__DIRECTORY as the only output.
        if outputs != ["stderr"] {
            self.set_list(flag, "log.outputs", &outputs);
        }
        Ok(outputs.iter().filter(|output| !["stderr", "stdout"].contains(output)).count())
    }

    fn log_rotation(&mut self) -> Result<(), String> {
        let origin = self.origin(ROTATION);
        let invalid =
            |cause: String| format!("{origin}: {cause}: write it like {{\"maxsize\": 100, \"maxbackups\": 5, \"compress\": true}}");
        let text = self.input.text(ROTATION).unwrap_or("{}");
        let fields: serde_json::Map<String, Value> = serde_json::from_str(text).map_err(|error| invalid(error.to_string()))?;
        // Go ignores the case of field names, and unknown fields.
        let field = |name: &str| {
            let found = fields
                .iter()
                .find(|(key, value)| key.eq_ignore_ascii_case(name) && !value.is_null());
            found.map(|(_, value)| value)
        };
        let number = |name: &str| match field(name).map_or(Some(0), Value::as_i64) {
            Some(number) => Ok(u64::try_from(number).ok().filter(|number| *number > 0)),
            None => Err(invalid(format!("{name} is not an integer"))),
        };
        let is_true = |name: &str| {
            let value = field(name).map_or(Some(false), Value::as_bool);
            value.ok_or_else(|| invalid(format!("{name} is not true or false")))
        };
        let mebibytes = number("maxsize")?.unwrap_or(DEFAULT_MEBIBYTES).min(u32::MAX.into());
        self.set(ROTATION, "log.rotation", format_args!("{mebibytes}MiB"));
        self.set(
            ROTATION,
            "log.keep_files",
            number("maxbackups")?.unwrap_or(MAX_FILES).min(MAX_FILES),
        );
        if let Some(days) = number("maxage")? {
            self.set(ROTATION, "log.keep_age", format_args!("{}d", days.min(MAX_DAYS)));
        }
        self.set(ROTATION, "log.compress", is_true("compress")?);
        if is_true("localtime")? {
            self.note(ROTATION, "sets localtime, which has no effect: the names of rotated files use UTC");
        }
        Ok(())
    }
}
