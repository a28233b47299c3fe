//! Validates the files for Kubernetes, and runs a few acts of `scripts/kubernetes`.

use std::io::Write as _;
use std::process::Command;

use serde::Deserialize as _;
use serde_json::Value;

use crate::harness::{Cluster, Setup};

const MANIFESTS: &str = include_str!("../../packaging/kubernetes.yaml");

fn manifests(kind: &str) -> Vec<Value> {
    let documents = serde_norway::Deserializer::from_str(MANIFESTS);
    let documents = documents.map(|document| Value::deserialize(document).expect("YAML"));
    documents.filter(|document| document["kind"] == kind).collect()
}

#[test]
fn manifests_are_consistent() {
    let (services, set) = (manifests("Service"), &manifests("StatefulSet")[0]["spec"]);
    let labels = &set["template"]["metadata"]["labels"];
    assert_eq!(&set["selector"]["matchLabels"], labels);
    assert_eq!(&manifests("PodDisruptionBudget")[0]["spec"]["selector"]["matchLabels"], labels);
    assert_eq!(&manifests("NetworkPolicy")[0]["spec"]["podSelector"]["matchLabels"], labels);
    assert_eq!(services.len(), 2);
    for service in &services {
        assert_eq!(&service["spec"]["selector"], labels);
    }
    assert_eq!(set["serviceName"], services[0]["metadata"]["name"]);
    assert_eq!((&services[0]["spec"]["clusterIP"], &set["replicas"]), (&"None".into(), &3.into()));
    let container = &set["template"]["spec"]["containers"][0];
    let ports: Vec<&Value> = container["ports"].as_array().unwrap().iter().map(|port| &port["name"]).collect();
    for probe in ["startupProbe", "livenessProbe", "readinessProbe"] {
        assert!(ports.contains(&&container[probe]["httpGet"]["port"]), "{probe}");
    }
    // This also detects outdated manifests without helm.
    let maps = manifests("ConfigMap");
    let script = maps.iter().find_map(|map| map["data"]["member.sh"].as_str());
    let source = include_str!("../../packaging/helm/files/member.sh");
    assert!(script == Some(source), "run scripts/kubernetes generate");
}

fn script(args: &[&str]) {
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/kubernetes"));
    let output = command.args(args).env("METCD_BIN", env!("CARGO_BIN_EXE_metcd")).output().unwrap();
    // The test harness would capture NOT TESTED from `eprintln!`.
    std::io::stderr().write_all(&output.stderr).unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

#[test]
fn chart_is_valid_and_generates_the_manifests() {
    script(&["check"]);
}

#[tokio::test]
async fn pods_heal_after_random_acts() {
    // Excludes concurrent clusters.
    let _turn = Cluster::prepare(Setup::of(0)).await;
    script(&["acts", "--first", "volume-deleted", "--seed", "5", "--count", "3"]);
}
