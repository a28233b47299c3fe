//! Checks that the Prometheus alerts and the Grafana dashboard in `config/` use valid queries and existing metrics.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::process::Command;

use serde_json::Value;

use crate::observability::{names_in, repository};
use crate::promql::{is_duration, metrics_of};

const ALERTS: &str = "config/prometheus/alerts.yml";

/// Collects the string values of all fields with this name.
fn fields(value: &Value, name: &str, found: &mut Vec<String>) {
    match value {
        Value::Object(inner) => {
            found.extend(inner.get(name).and_then(Value::as_str).map(str::to_owned));
            inner.values().for_each(|field| fields(field, name, found));
        }
        Value::Array(elements) => elements.iter().for_each(|element| fields(element, name, found)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Returns the dashboard queries with sample values for the Grafana variables.
fn dashboard() -> Vec<String> {
    let dashboard: Value = serde_json::from_str(&repository("config/grafana/metcd.json")).expect("the dashboard is JSON");
    let mut found = Vec::new();
    fields(&dashboard, "expr", &mut found);
    assert!(found.len() > 20, "{found:?}");
    let fill = |text: &String| {
        let text = text.replace("$__rate_interval", "5m").replace("$instance", "a:3379|b:3379");
        text.replace("$job", "metcd")
    };
    let filled: Vec<String> = found.iter().map(fill).collect();
    assert!(filled.iter().all(|text| !text.contains('$')), "another variable: {filled:?}");
    filled
}

/// Returns the alerting rules.
fn rules() -> Vec<Value> {
    let file: Value = serde_norway::from_str(&repository(ALERTS)).expect("YAML");
    let groups = file["groups"].as_array().expect("groups");
    let rules = groups.iter().flat_map(|group| {
        assert!(group["name"].is_string(), "{group}");
        group["rules"].as_array().expect("rules").clone()
    });
    rules.collect()
}

fn expression(rule: &Value) -> String {
    rule["expr"].as_str().unwrap_or_else(|| panic!("{rule}")).to_owned()
}

/// Another test checks that the server exports exactly the metrics in docs/metrics.md.
fn is_documented(name: &str, documented: &BTreeSet<String>) -> bool {
    let of_histogram = ["_bucket", "_sum", "_count"].iter().find_map(|suffix| name.strip_suffix(suffix));
    documented.contains(name) || of_histogram.is_some_and(|base| documented.contains(base))
}

#[test]
fn dashboard_and_alerts_use_documented_metrics() {
    let documented = names_in(&repository("docs/metrics.md"));
    let alerts = rules().iter().map(expression).collect::<Vec<_>>();
    for text in dashboard().into_iter().chain(alerts) {
        let requested = metrics_of(&text).unwrap_or_else(|why| panic!("{why}: {text}"));
        assert!(!requested.is_empty(), "{text}");
        for name in requested {
            // Prometheus generates `up`.
            assert!(name == "up" || is_documented(&name, &documented), "{name} in {text}");
        }
    }
    let dashboard: Value = serde_json::from_str(&repository("config/grafana/metcd.json")).unwrap();
    let mut variables = Vec::new();
    fields(&dashboard["templating"], "query", &mut variables);
    let requested = variables.iter().flat_map(|query| names_in(query)).collect::<Vec<_>>();
    assert!(
        !requested.is_empty() && requested.iter().all(|name| is_documented(name, &documented)),
        "{requested:?}"
    );
}

#[test]
fn every_alert_has_valid_fields_a_severity_and_annotations() {
    let rules = rules();
    let mut names = Vec::new();
    for rule in &rules {
        for key in rule.as_object().expect("a rule").keys() {
            assert!(
                ["alert", "expr", "for", "labels", "annotations"].contains(&key.as_str()),
                "{key} in {rule}"
            );
        }
        names.push(rule["alert"].as_str().expect("a name"));
        assert!(rule["for"].is_null() || rule["for"].as_str().is_some_and(is_duration), "{rule}");
        let severity = rule["labels"]["severity"].as_str().unwrap_or_default();
        assert!(["info", "warning", "critical"].contains(&severity), "{rule}");
        for told in ["summary", "description"] {
            let told = rule["annotations"][told].as_str().unwrap_or_default();
            assert!(
                !told.is_empty() && told.matches("{{").count() == told.matches("}}").count(),
                "{rule}"
            );
        }
    }
    for alert in [
        "MetcdNoLeader",
        "MetcdSlowDisk",
        "MetcdPeerBehind",
        "MetcdDiskFull",
        "MetcdQuarantined",
    ] {
        assert!(names.contains(&alert), "{alert}");
    }
    names.sort_unstable();
    names.dedup();
    assert_eq!(names.len(), rules.len(), "alert names are unique");
}

/// promtool cannot read dashboards, so the queries are converted to recording rules. alerts_test.yml has the outages.
#[test]
fn promtool_accepts_the_alerts_and_the_dashboard_queries() {
    let mut recorded = "groups:\n  - name: dashboard\n    rules:\n".to_owned();
    for (number, text) in dashboard().iter().enumerate() {
        // A JSON string is valid YAML.
        let text = serde_json::to_string(text).unwrap();
        recorded.push_str(&format!("      - record: query:{number}\n        expr: {text}\n"));
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), recorded).unwrap();
    let alerts = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(ALERTS);
    let Ok(checked) = Command::new("promtool")
        .args(["check", "rules"])
        .args([file.path(), &alerts])
        .output()
    else {
        // Bypass the test harness, which hides the output of passing tests.
        let _ = writeln!(
            std::io::stderr(),
            "!!! NOT TESTED: config/prometheus and config/grafana with promtool, which is not installed (package prometheus)"
        );
        return;
    };
    let reported = [checked.stdout, checked.stderr].concat();
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&reported));
    let outages = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/http/alerts_test.yml");
    let tested = Command::new("promtool").args(["test", "rules", outages]).output().unwrap();
    assert!(
        tested.status.success(),
        "{}",
        String::from_utf8_lossy(&[tested.stdout, tested.stderr].concat())
    );
}
