//! Checks that the Prometheus alerts and the Grafana dashboard in `config/` use existing metrics. `tests/packaging.rs` checks
//! their syntax with promtool.

use std::collections::BTreeSet;

use metcd_harness::dashboard::{dashboard, fields};
use serde_json::Value;

use crate::observability::{names_in, repository};

const ALERTS: &str = "config/prometheus/alerts.yml";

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
        let mut requested = names_in(&text);
        // These labels have the prefix of their metrics.
        requested.retain(|name| !["grpc_code", "grpc_method", "grpc_type"].contains(&name.as_str()));
        // Prometheus generates `up`.
        assert!(!requested.is_empty() || text.contains("up{"), "{text}");
        for name in requested {
            assert!(is_documented(&name, &documented), "{name} in {text}");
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
