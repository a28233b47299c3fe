//! A server process per test, and a client that sends requests verbatim.

use std::collections::HashMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use metcd_harness::{ServerProcess, free_ports, metcd_path, until};
use serde_json::{Value, json};

/// The read timeout of a connection.
pub const TIMEOUT: Duration = Duration::from_secs(300);

/// The routes that describe one member.
pub const STATUS_PATHS: [&str; 8] = [
    "/",
    "/livez",
    "/readyz",
    "/health",
    "/status",
    "/version",
    "/metrics",
    "/openapi.json",
];

/// Polls until the condition is true.
#[track_caller]
pub fn wait_until(condition: impl FnMut() -> bool) {
    until("the condition is false", condition);
}

/// A single-member server, killed on drop.
pub struct Server {
    pub process: ServerProcess,
    pub address: String,
    data: tempfile::TempDir,
}

/// An HTTP response.
#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    pub headers: HashMap<String, String>,
    pub body: Vec<u8>,
}

impl Answer {
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub fn revision(&self) -> u64 {
        self.header("metcd-revision")
            .parse()
            .unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Asserts a well-formed problem with this status and code.
    #[track_caller]
    pub fn refused(&self, status: u16, code: &str) {
        assert_eq!(self.status, status, "{self:?}");
        assert_eq!(self.header("content-type"), "application/problem+json");
        let problem = self.json();
        assert_eq!(
            (&problem["code"], &problem["status"], &problem["type"]),
            (&code.into(), &status.into(), &"about:blank".into())
        );
    }

    /// Asserts the problem `invalid_request`.
    #[track_caller]
    pub fn invalid(&self) {
        self.refused(400, "invalid_request");
    }
}

impl Server {
    /// Starts a server with default settings and waits until it is ready.
    pub fn start() -> Server {
        Server::start_with(&[])
    }

    /// Starts a server with `--set` arguments on free ports.
    pub fn start_with(settings: &[&str]) -> Server {
        Server::start_until("/readyz", settings)
    }

    /// Starts a server and waits until `probe` returns 200.
    pub fn start_until(probe: &str, settings: &[&str]) -> Server {
        Server::start_in(&[], probe, settings)
    }

    /// Like [`start_until`](Self::start_until), with environment variables.
    pub fn start_in(variables: &[(&str, &str)], probe: &str, settings: &[&str]) -> Server {
        let data = tempfile::tempdir().unwrap();
        let ports @ [port, _] = free_ports();
        let [client, peer] = ports.map(|port| format!("127.0.0.1:{port}"));
        let mut command = Command::new(metcd_path());
        command
            .envs(variables.iter().copied())
            .arg("serve")
            .arg("--data-dir")
            .arg(data.path().join("d"))
            .args(["--listen-client", &client])
            // Frequent password hashes have low priority, and the machine may be busy.
            .env("METCD__LIMITS__REQUEST_TIMEOUT", "30s");
        if !settings.iter().any(|setting| setting.starts_with("wal.sync=")) {
            command.args(["--set", "wal.sync=false"]);
        }
        if !settings.iter().any(|setting| setting.starts_with("listen.peer=")) {
            command.args(["--listen-peer", &peer]);
        }
        for setting in settings {
            command.args(["--set", setting]);
        }
        let mut process = ServerProcess::spawn_with_log(&mut command, &data.path().join("stderr"));
        process.ready(port, probe);
        Server {
            process,
            address: client,
            data,
        }
    }

    /// Waits until the cluster has this feature level.
    pub fn reaches(&self, level: u64) {
        wait_until(|| self.get("/status").json()["feature_level"].as_u64() >= Some(level));
    }

    /// Returns the distinct nice values of the threads of the server.
    #[cfg(target_os = "linux")]
    pub fn nice_values(&self) -> std::collections::BTreeSet<i32> {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.process.pid())).unwrap();
        let stats = threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("stat")).ok());
        // The name is the second field and can contain spaces. The nice value is the 19th field.
        let nice = |stat: String| stat.rsplit_once(") ").unwrap().1.split(' ').nth(16).unwrap().parse().unwrap();
        stats.map(nice).collect()
    }

    /// Returns the highest resident memory of the server so far.
    #[cfg(target_os = "linux")]
    pub fn peak_bytes(&self) -> usize {
        let (_, peak, _) = self.process.figures();
        assert!(peak > 0, "the server has exited");
        peak as usize
    }

    /// The kernel updates the peak lazily, so it can decrease when pages are reclaimed.
    pub fn peak_growth(&self, before: usize) -> usize {
        self.peak_bytes().saturating_sub(before)
    }

    pub fn data_dir(&self) -> std::path::PathBuf {
        self.data.path().join("d")
    }

    /// Returns the admin token from the data directory.
    pub fn local_token(&self) -> String {
        let file = self.data_dir().join("admin-token");
        let mode = std::os::unix::fs::PermissionsExt::mode(&file.metadata().unwrap().permissions());
        assert_eq!(mode & 0o777, 0o600);
        std::fs::read_to_string(file).unwrap().trim().to_owned()
    }

    pub fn get(&self, target: &str) -> Answer {
        self.send("GET", target, &[], b"")
    }

    pub fn put(&self, target: &str, body: &str) -> Answer {
        self.send("PUT", target, &[], body.as_bytes())
    }

    pub fn delete(&self, target: &str) -> Answer {
        self.send("DELETE", target, &[], b"")
    }

    pub fn post(&self, target: &str, body: &Value) -> Answer {
        self.send("POST", target, &[], body.to_string().as_bytes())
    }

    pub fn login(&self, user: &str, password: &str) -> Answer {
        self.post("/v1/auth/login", &json!({"user": user, "password": password}))
    }

    /// Grants a lease and returns its ID.
    pub fn grant(&self, ttl_seconds: u64) -> String {
        let lease = self.post("/v1/leases", &json!({"ttl": ttl_seconds})).json();
        lease["id"].as_str().unwrap().to_owned()
    }

    /// Sends a request on a new connection.
    pub fn send(&self, method: &str, target: &str, headers: &[(&str, &str)], body: &[u8]) -> Answer {
        let ask = || self.begin(method, target, headers, body).finish(method == "HEAD");
        let mut response = ask();
        if target.starts_with("/readyz") && response.status == 503 {
            // The probe fails if a server thread is descheduled for half a second.
            wait_until(|| {
                response = ask();
                response.status != 503
            });
        }
        response
    }

    /// Sends a request without reading the response.
    pub fn begin(&self, method: &str, target: &str, headers: &[(&str, &str)], body: &[u8]) -> Exchange {
        let mut head = format!("{method} {target} HTTP/1.1\r\nConnection: close\r\n");
        let has = |name: &str| headers.iter().any(|(given, _)| given.eq_ignore_ascii_case(name));
        if !has("host") {
            head.push_str(&format!("Host: {}\r\n", self.address));
        }
        let has_body = !body.is_empty() || !matches!(method, "GET" | "HEAD" | "OPTIONS");
        if has_body && !has("transfer-encoding") && !has("content-length") {
            head.push_str(&format!("Content-Length: {}\r\n", body.len()));
        }
        for (name, value) in headers {
            head.push_str(&format!("{name}: {value}\r\n"));
        }
        head.push_str("\r\n");
        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.set_nodelay(true).unwrap();
        // If the body arrives after the server has responded, the kernel resets the connection and discards the rest of the response.
        stream.write_all(&[head.as_bytes(), body].concat()).unwrap();
        Exchange {
            reader: BufReader::new(stream),
        }
    }
}

/// A request in flight.
pub struct Exchange {
    reader: BufReader<TcpStream>,
}

impl Exchange {
    /// Sends more of the request.
    pub fn write(&mut self, bytes: &[u8]) {
        self.reader.get_mut().write_all(bytes).unwrap();
    }

    /// Waits until this number of bytes has arrived, without reading them.
    #[cfg(target_os = "linux")]
    pub fn await_bytes(&self, count: usize) {
        let missing = count.saturating_sub(self.reader.buffer().len());
        wait_until(|| missing == 0 || self.reader.get_ref().peek(&mut vec![0; missing]).unwrap() == missing);
    }

    /// Reads a line without its terminator. Returns `None` at EOF.
    pub fn line(&mut self) -> Option<String> {
        let mut line = String::new();
        let read = self.reader.read_line(&mut line).unwrap();
        (read > 0).then(|| line.trim_end_matches(['\r', '\n']).to_owned())
    }

    /// Reads the status and headers.
    pub fn head(&mut self) -> Answer {
        let status_line = self.line().expect("a response");
        let status = status_line
            .split(' ')
            .nth(1)
            .and_then(|status| status.parse().ok())
            .unwrap_or_else(|| panic!("{status_line}"));
        let mut headers = HashMap::new();
        while let Some(line) = self.line().filter(|line| !line.is_empty()) {
            let (name, value) = line.split_once(": ").unwrap_or((&line, ""));
            headers.insert(name.to_ascii_lowercase(), value.to_owned());
        }
        Answer {
            status,
            headers,
            body: Vec::new(),
        }
    }

    /// Reads the next chunk, or `None` after the last. Panics if the body is aborted.
    pub fn chunk(&mut self) -> Option<Vec<u8>> {
        self.try_chunk().expect("a chunk")
    }

    /// Like [`chunk`](Self::chunk), but returns an error if the body is aborted.
    pub fn try_chunk(&mut self) -> std::io::Result<Option<Vec<u8>>> {
        let mut size = String::new();
        self.reader.read_line(&mut size)?;
        let size = usize::from_str_radix(size.trim_end(), 16).map_err(|_| std::io::ErrorKind::UnexpectedEof)?;
        let mut chunk = vec![0; size + 2];
        self.reader.read_exact(&mut chunk)?;
        chunk.truncate(size);
        Ok((size > 0).then_some(chunk))
    }

    /// Reads the complete response.
    pub fn finish(mut self, head_only: bool) -> Answer {
        let mut response = self.head();
        while response.status == 100 {
            response = self.head();
        }
        if head_only {
            self.reader.read_to_end(&mut response.body).unwrap();
            return response;
        }
        self.body_of(&mut response);
        response
    }

    /// Reads the body after the headers.
    pub fn body_of(&mut self, response: &mut Answer) {
        if response.header("transfer-encoding") == "chunked" {
            while let Some(chunk) = self.chunk() {
                response.body.extend_from_slice(&chunk);
            }
        } else if let Ok(length) = response.header("content-length").parse() {
            response.body = vec![0; length];
            self.reader.read_exact(&mut response.body).unwrap();
        }
    }
}
