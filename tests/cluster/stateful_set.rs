//! Validates the files for Kubernetes, and runs a few acts of `scripts/kubernetes`.

use std::io::Write as _;
use std::process::Command;

use metcd_harness::{Cluster, Setup};
use serde::Deserialize as _;
use serde_json::Value;

const MANIFESTS: &str = include_str!("../../packaging/kubernetes.yaml");

fn manifests(kind: &str) -> Vec<Value> {
    let documents = serde_norway::Deserializer::from_str(MANIFESTS);
    let documents = documents.map(|document| Value::deserialize(document).expect("YAML"));
    documents.filter(|document| document["kind"] == kind).collect()
}

#[test]
fn manifests_admit_only_their_own_namespace() {
    for rule in manifests("NetworkPolicy")[0]["spec"]["ingress"].as_array().unwrap() {
        // A rule without sources admits all of them. Without a namespace selector, a pod selector applies to the namespace of the policy.
        let sources = rule["from"].as_array().filter(|sources| !sources.is_empty());
        for source in sources.unwrap_or_else(|| panic!("{rule}")) {
            assert_eq!(Vec::from_iter(source.as_object().unwrap().keys()), ["podSelector"], "{rule}");
        }
    }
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
    for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/helm/files")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        if name.ends_with(".sh") {
            let script = maps.iter().find_map(|map| map["data"][name].as_str());
            let source = std::fs::read_to_string(&path).unwrap();
            assert!(script == Some(source.as_str()), "{name}: run scripts/kubernetes generate");
        }
    }
}

fn script(args: &[&str]) {
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/kubernetes"));
    let output = command.args(args).env("METCD_BIN", env!("CARGO_BIN_EXE_metcd")).output().unwrap();
    // The test harness would capture NOT TESTED from `eprintln!`.
    std::io::stderr().write_all(&output.stderr).unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

#[test]
fn chart_generates_the_manifests_and_applies_or_rejects_each_value() {
    script(&["check"]);
}

/// Runs `scripts/kubernetes acts`. The options are separated by spaces.
async fn acts(options: &str) {
    // Excludes concurrent clusters.
    let _turn = Cluster::prepare(Setup::of(0).alone()).await;
    script(&Vec::from_iter(std::iter::once("acts").chain(options.split_whitespace())));
}

#[tokio::test]
#[ignore = "release: a run of the chart"]
async fn pods_heal_after_random_acts() {
    acts("--first volume-deleted,log-lost,fixed-value-changed-without-lookup --seed 5 --count 2").await;
}

#[tokio::test]
#[ignore = "release: a run of the chart"]
async fn reinstallation_without_the_first_volume_gives_one_cluster() {
    acts("--first reinstall-without-first-volume,reinstall-without-first-volume-and-claims --count 0").await;
}

#[tokio::test]
#[ignore = "release: a run of the chart"]
async fn released_chart_is_upgraded_and_its_backup_restored_into_a_new_installation() {
    acts("--chart --upgrade released --first helm-test,restore-into-new-installation --count 0").await;
}

#[tokio::test]
#[ignore = "release: a run of the chart"]
async fn chart_works_on_openshift_with_ipv6_and_client_certificates() {
    acts(
        "--chart --openshift --ipv6 --users --count 0 --first name-added,root-token-revoked,helm-test,scale-down-during-api-outage \
         --set config.tls.client.ca=/run/metcd/tls/ca.crt,config.tls.client.require_cert=true",
    )
    .await;
}
