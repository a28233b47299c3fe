//! Validates packaging/kubernetes.yaml and runs its container command as local processes.

use std::process::{Child, Command, Stdio};

use serde::Deserialize as _;
use serde_json::Value;

use crate::harness::{Cluster, SOON, Setup, eventually, free_port};

const MANIFEST: &str = include_str!("../../packaging/kubernetes.yaml");

fn manifest() -> Vec<Value> {
    let documents = serde_norway::Deserializer::from_str(MANIFEST);
    documents.map(|document| Value::deserialize(document).expect("YAML")).collect()
}

fn stateful_set() -> Value {
    let mut sets = manifest().into_iter().filter(|document| document["kind"] == "StatefulSet");
    sets.next_back().expect("a StatefulSet")
}

#[test]
fn manifest_is_consistent() {
    let documents = manifest();
    let kinds: Vec<&str> = documents.iter().map(|document| document["kind"].as_str().unwrap()).collect();
    assert_eq!(kinds, ["Service", "Service", "PodDisruptionBudget", "StatefulSet"]);
    let set = &documents[3]["spec"];
    let labels = &set["template"]["metadata"]["labels"];
    assert_eq!(&set["selector"]["matchLabels"], labels);
    assert_eq!(&documents[2]["spec"]["selector"]["matchLabels"], labels);
    for service in &documents[..2] {
        assert_eq!(&service["spec"]["selector"], labels);
    }
    assert_eq!(set["serviceName"], documents[0]["metadata"]["name"]);
    assert_eq!((&documents[0]["spec"]["clusterIP"], &set["replicas"]), (&"None".into(), &3.into()));
    let container = &set["template"]["spec"]["containers"][0];
    let ports: Vec<&Value> = container["ports"].as_array().unwrap().iter().map(|port| &port["name"]).collect();
    for probe in ["livenessProbe", "readinessProbe"] {
        assert!(ports.contains(&&container[probe]["httpGet"]["port"]), "{probe}");
    }
    let volumes = &set["volumeClaimTemplates"][0]["metadata"]["name"];
    assert_eq!(&container["volumeMounts"][0]["name"], volumes);
}

/// Pods simulated by processes.
struct Pods {
    /// The container command with local addresses.
    command: String,
    client_ports: Vec<u16>,
    peer_ports: Vec<u16>,
    running: Vec<Option<Child>>,
    cluster: Cluster,
    /// The UID of pods started from now on.
    uid: &'static str,
}

impl Drop for Pods {
    fn drop(&mut self) {
        for child in self.running.iter_mut().flatten() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Pods {
    async fn prepare(count: usize) -> Pods {
        // Provides the temporary directory and excludes concurrent clusters.
        let cluster = Cluster::prepare(Setup::of(0)).await;
        let container = stateful_set()["spec"]["template"]["spec"]["containers"][0].clone();
        assert_eq!(container["command"], serde_json::json!(["bash", "-c"]));
        let mut pods = Pods {
            command: container["args"][0].as_str().unwrap().to_owned(),
            client_ports: (0..count).map(|_| free_port()).collect(),
            peer_ports: (0..count).map(|_| free_port()).collect(),
            running: (0..count).map(|_| None).collect(),
            cluster,
            uid: "uid-1",
        };
        for (ordinal, port) in pods.peer_ports.iter().enumerate() {
            let name = format!("http://metcd-{ordinal}.metcd:3380");
            pods.command = pods.command.replace(&name, &format!("http://127.0.0.1:{port}"));
        }
        let any = format!("http://127.0.0.1:{}", pods.client_ports[0]);
        pods.command = pods.command.replace("http://metcd-client:3379", &any);
        std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_metcd"), pods.cluster.dir().join("metcd")).unwrap();
        pods
    }

    fn start(&mut self, ordinal: usize, rejoin: &str) {
        let (client, peer) = (self.client_ports[ordinal], self.peer_ports[ordinal]);
        let data = self.cluster.dir().join(format!("volume{ordinal}"));
        std::fs::create_dir_all(&data).unwrap();
        let mut command = self.command.replace("/data/", &format!("{}/", data.display()));
        for (port, here) in [(3379, client), (3380, peer)] {
            command = command.replace(&format!("0.0.0.0:{port}"), &format!("127.0.0.1:{here}"));
            command = command.replace(&format!("$HOSTNAME.metcd:{port}"), &format!("127.0.0.1:{here}"));
        }
        let path = format!("{}:{}", self.cluster.dir().display(), std::env::var("PATH").unwrap_or_default());
        let log = std::fs::File::create(self.cluster.dir().join(format!("pod{ordinal}.log"))).unwrap();
        let child = Command::new("bash")
            .args(["-c", &command])
            .env_clear()
            .env("PATH", path)
            .env("HOSTNAME", format!("metcd-{ordinal}"))
            .env("REJOIN", rejoin)
            .env("POD_UID", self.uid)
            // Kubernetes sets this variable for the Service.
            .env("METCD_CLIENT_PORT", "tcp://10.0.0.1:3379")
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn();
        self.running[ordinal] = Some(child.unwrap());
    }

    async fn exited(&mut self, ordinal: usize) {
        let child = self.running[ordinal].as_mut().expect("a started pod");
        eventually("the container to exit", SOON, async || child.try_wait().unwrap()).await;
    }

    fn kill(&mut self, ordinal: usize) {
        let mut child = self.running[ordinal].take().expect("it runs");
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Waits until the pod is ready and returns its member ID.
    async fn ready(&mut self, ordinal: usize) -> u64 {
        let url = format!("http://127.0.0.1:{}", self.client_ports[ordinal]);
        let log = self.cluster.dir().join(format!("pod{ordinal}.log"));
        let child = self.running[ordinal].as_mut().expect("it was started");
        let ready = eventually("a pod to be ready", SOON, async || {
            if child.try_wait().unwrap().is_some() {
                panic!("metcd-{ordinal} ended: {}", std::fs::read_to_string(&log).unwrap_or_default());
            }
            let response = self.cluster.http.get(format!("{url}/readyz")).send().await.ok()?;
            response
                .status()
                .is_success()
                .then(|| response.headers()["metcd-member"].to_str().unwrap().parse().unwrap())
        });
        ready.await
    }
}

#[tokio::test]
async fn cluster_grows_restarts_and_replaces_a_lost_volume() {
    let mut pods = Pods::prepare(4).await;
    for ordinal in 0..3 {
        pods.start(ordinal, "");
    }
    for ordinal in 0..3 {
        assert_eq!(pods.ready(ordinal).await, ordinal as u64 + 1);
    }
    pods.start(3, "");
    assert_eq!(pods.ready(3).await, 4);
    pods.kill(2);
    pods.start(2, "");
    assert_eq!(pods.ready(2).await, 3);

    pods.kill(1);
    std::fs::remove_dir_all(pods.cluster.dir().join("volume1")).unwrap();
    let members = format!("http://127.0.0.1:{}/members/2?timeout=60s", pods.client_ports[0]);
    let removed = eventually("the removal", SOON, async || {
        let removed = pods.cluster.http.delete(&members).send().await.unwrap().status();
        // 409: a member was briefly unreachable.
        (removed != 409).then_some(removed)
    });
    assert_eq!(removed.await, 200);
    for _ in 0..2 {
        pods.start(1, "metcd-7 metcd-1");
        assert_eq!(pods.ready(1).await, 5);
        pods.kill(1);
    }
}

#[tokio::test]
async fn pods_of_removed_members_rejoin_after_scaling_down_and_up() {
    let mut pods = Pods::prepare(4).await;
    for ordinal in 0..4 {
        pods.start(ordinal, "");
    }
    for ordinal in 0..4 {
        pods.ready(ordinal).await;
    }
    for ordinal in [3, 2] {
        let url = format!("http://127.0.0.1:{}/members/{}?timeout=60s", pods.client_ports[0], ordinal + 1);
        eventually("the removal", SOON, async || {
            let response = pods.cluster.http.delete(&url).send().await.ok()?;
            response.status().is_success().then_some(())
        })
        .await;
        pods.exited(ordinal).await;
        // The kubelet restarts the container until the pod is deleted.
        pods.start(ordinal, "");
        pods.exited(ordinal).await;
    }
    pods.uid = "uid-2";
    for (ordinal, id) in [(2, 5), (3, 6)] {
        pods.start(ordinal, "");
        assert_eq!(pods.ready(ordinal).await, id);
    }
    pods.kill(2);
    pods.start(2, "");
    assert_eq!(pods.ready(2).await, 5);
}
