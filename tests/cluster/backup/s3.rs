//! A real S3-compatible server (SeaweedFS), and a proxy that injects faults.

use std::process::{Command, Output};
use std::sync::Arc;
use std::time::Duration;

use metcd_harness::{ServerProcess, free_ports, not_tested, program, soon};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use super::store::Fault;
use crate::Seed;

pub const KEY_ID: &str = "metcd-test";
pub const SECRET: &str = "metcd-test-secret";

pub struct S3Server {
    pub port: u16,
    /// Ports that appear in the names of the server's Unix sockets.
    grpc_ports: [u16; 4],
    _process: ServerProcess,
    _dir: tempfile::TempDir,
}

impl S3Server {
    /// Returns `None` if SeaweedFS is not installed.
    pub async fn start() -> Option<S3Server> {
        if Command::new("weed").arg("version").output().is_err() {
            not_tested("backups to S3. They need `weed` of SeaweedFS in PATH");
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let identity = serde_json::json!({
            "name": "test", "credentials": [{"accessKey": KEY_ID, "secretKey": SECRET}], "actions": ["Admin", "Read", "Write", "List"],
        });
        std::fs::write(
            dir.path().join("s3.json"),
            serde_json::json!({"identities": [identity]}).to_string(),
        )
        .unwrap();
        let [master, volume, filer, port, grpc_ports @ ..] = free_ports::<8>();
        let mut command = program("weed");
        command.args([
            "server",
            "-dir=.",
            "-ip=127.0.0.1",
            "-ip.bind=127.0.0.1",
            "-master.telemetry=false",
            "-s3",
            "-s3.config=s3.json",
        ]);
        command.args(["-s3.port.iceberg=0", "-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]);
        command.args([
            "-master.volumeSizeLimitMB=64",
            "-volume.max=200",
            "-volume.minFreeSpace=0",
            "-master.electionTimeout=500ms",
        ]);
        for ((service, port), grpc) in [("master", master), ("volume", volume), ("filer", filer), ("s3", port)]
            .into_iter()
            .zip(grpc_ports)
        {
            command.args([format!("-{service}.port={port}"), format!("-{service}.port.grpc={grpc}")]);
        }
        let server = S3Server {
            port,
            grpc_ports,
            _process: ServerProcess::spawn(command.current_dir(dir.path())),
            _dir: dir,
        };
        soon("the bucket", async || server.curl("backups", &["-XPUT"]).status.success()).await;
        soon("a volume", async || {
            server.curl("backups/probe", &["-XPUT", "-d", "x"]).status.success()
        })
        .await;
        Some(server)
    }

    /// Sends a signed request.
    pub fn curl(&self, path: &str, args: &[&str]) -> Output {
        let mut command = Command::new("curl");
        command.args([
            "-sf",
            "--max-time",
            "60",
            "--noproxy",
            "*",
            "--aws-sigv4",
            "aws:amz:us-east-1:s3",
            "-u",
            &format!("{KEY_ID}:{SECRET}"),
        ]);
        command.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]).args(args);
        command.arg(format!("http://127.0.0.1:{}/{path}", self.port)).output().unwrap()
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        for (service, port) in ["master", "volume", "filer", "s3"].into_iter().zip(self.grpc_ports) {
            let _ = std::fs::remove_file(format!("/tmp/seaweedfs-{service}-grpc-{port}.sock"));
        }
    }
}

/// Relays connections to the server, with the current fault.
pub struct FaultProxy {
    pub port: u16,
    pub fault: Arc<Mutex<Option<Fault>>>,
    task: JoinHandle<()>,
}

impl FaultProxy {
    pub async fn start(upstream: u16) -> FaultProxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (port, fault) = (listener.local_addr().unwrap().port(), Arc::<Mutex<Option<Fault>>>::default());
        let shared = fault.clone();
        let task = tokio::spawn(async move {
            let mut seed = Seed(1);
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(relay(client, upstream, shared.clone(), Seed(seed.draw())));
            }
        });
        FaultProxy { port, fault, task }
    }
}

impl Drop for FaultProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn relay(mut client: TcpStream, upstream: u16, fault: Arc<Mutex<Option<Fault>>>, mut seed: Seed) -> std::io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", upstream)).await?;
    client.set_nodelay(true).and(server.set_nodelay(true))?;
    let (mut request, mut response) = (vec![0; 64 << 10], vec![0; 64 << 10]);
    let reject = |status: &str| format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
    loop {
        let (is_request, length) = tokio::select! {
            length = client.read(&mut request) => (true, length?),
            length = server.read(&mut response) => (false, length?),
        };
        let chunk = if is_request { &request[..length] } else { &response[..length] };
        let is_start = is_request
            && ["GET /", "PUT /", "HEAD /", "POST /"]
                .iter()
                .any(|start| chunk.starts_with(start.as_bytes()));
        let fault = *fault.lock();
        match fault {
            _ if length == 0 => return Ok(()),
            Some(Fault::Unavailable) => return Ok(()),
            Some(Fault::Slow) => tokio::time::sleep(Duration::from_millis(40)).await,
            Some(Fault::Full) if chunk.starts_with(b"PUT /") => {
                return client.write_all(reject("507 Insufficient Storage").as_bytes()).await;
            }
            Some(Fault::Errors) if is_start && seed.below(8) == 0 => {
                return client.write_all(reject("500 Internal Server Error").as_bytes()).await;
            }
            // The server has executed the request, but the response is truncated.
            Some(Fault::Errors) if !is_request && seed.below(8) == 0 => return client.write_all(&chunk[..length - 1]).await,
            Some(Fault::Full | Fault::Errors) | None => {}
        }
        if is_request { &mut server } else { &mut client }.write_all(chunk).await?;
    }
}
