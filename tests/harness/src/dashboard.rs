//! The queries of the Grafana dashboard.

use serde_json::Value;

/// Collects the string values of all fields with this name.
pub fn fields(value: &Value, name: &str, found: &mut Vec<String>) {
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
pub fn dashboard() -> Vec<String> {
    let dashboard: Value = serde_json::from_str(include_str!("../../../config/grafana/metcd.json")).expect("the dashboard is JSON");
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
