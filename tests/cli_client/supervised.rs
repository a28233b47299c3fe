//! `metcd run` and `metcd register`.

mod register;
mod run;

use std::fs::{self, File};
use std::process::{Command, Stdio};

use metcd_harness::{free_ports, metcd_path, program};
use tempfile::TempDir;

use crate::support::{Running, Server, until};

/// Keeps a shell running until its directory is deleted.
const IDLE: &str = "while [ -e log ]; do sleep 0.05; done";

/// A command in its own directory. Its stderr is the file `log`, and its scripts find metcd in `$M`.
struct Service {
    process: Running,
    dir: TempDir,
}

impl Service {
    fn start(mut command: Command, args: &[&str]) -> Service {
        let dir = tempfile::tempdir().unwrap();
        command.args(args).env("M", metcd_path()).current_dir(&dir).stdin(Stdio::null());
        let process = Running::spawn(command.stderr(File::create(dir.path().join("log")).unwrap()));
        Service { process, dir }
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.dir.path().join(file)).unwrap_or_default()
    }

    fn set(&self, file: &str, exists: bool) {
        let path = self.dir.path().join(file);
        if exists { fs::write(path, "") } else { fs::remove_file(path) }.unwrap();
    }

    #[track_caller]
    fn reaches(&self, file: &str, text: &str) {
        until(&format!("{file} is {text:?}"), || self.read(file) == text);
    }

    fn logs(&self, passage: &str) {
        until(&format!("the log has {passage:?}"), || self.read("log").contains(passage));
    }

    /// Returns whether a process has a lock on the file.
    fn holds(&self, file: &str) -> bool {
        let status = program("flock").args(["-n", file, "true"]).current_dir(&self.dir).status();
        !status.unwrap().success()
    }

    fn terminate(&mut self) -> Option<i32> {
        self.process.signal("TERM");
        self.process.end().code()
    }
}

/// A member that keeps its ports across restarts.
struct Member {
    server: Server,
    ports: [u16; 2],
    dir: TempDir,
}

impl Member {
    fn start() -> Member {
        let (ports, dir) = (free_ports(), tempfile::tempdir().unwrap());
        let server = Server::start_at(ports[0], ports[1], &["--data-dir", dir.path().join("first").to_str().unwrap()]);
        Member { server, ports, dir }
    }

    /// Another directory than `first` creates a new cluster.
    fn resume(&mut self, data: &str) {
        let data = self.dir.path().join(data);
        self.server = Server::start_at(self.ports[0], self.ports[1], &["--data-dir", data.to_str().unwrap()]);
    }
}

/// A server with authentication, and a user with access to `app/`.
struct Secured {
    server: Server,
    root: String,
    user: String,
}

impl Secured {
    fn start(access: &str) -> Secured {
        let server = Server::start();
        let ok = |line: &str| {
            crate::support::succeeds(server.command().args(line.split(' ')))
                .text()
                .trim()
                .to_owned()
        };
        ok("role add app");
        ok(&format!("role grant app {access} --prefix app/"));
        ok("user add app --role app");
        ok("user add root --role root");
        let (root, user) = (ok("token new root"), ok("token new app"));
        let secured = Secured { server, root, user };
        secured.as_root("auth enable");
        secured
    }

    fn as_root(&self, line: &str) -> String {
        crate::support::succeeds(self.server.command().env("METCD_TOKEN", &self.root).args(line.split(' '))).text()
    }

    fn as_user(&self) -> Command {
        let mut command = self.server.command();
        command.env("METCD_TOKEN", &self.user);
        command
    }
}

#[test]
fn both_commands_nest_in_each_order() {
    let secured = Secured::start("readwrite");
    let run = ["run", "--prefix", "app/env/", "--restart", "--grace", "60s", "--"];
    let register = ["register", "app/up", "here", "--grace", "60s", "--"];
    let script = format!("trap 'exit 7' TERM; echo $pool >>starts; {IDLE}");
    for (outer, inner) in [(&run[..], &register[..]), (&register, &run)] {
        secured.as_root("put app/env/pool 1");
        let args = [outer, &[metcd_path(), "--timeout=60s"], inner, &["sh", "-c", &script]].concat();
        let mut service = Service::start(secured.as_user(), &args);
        service.reaches("starts", "1\n");
        secured.as_root("put app/env/pool 2");
        service.reaches("starts", "1\n2\n");
        until("the key exists", || secured.as_root("ls app/up") == "app/up\n");
        assert_eq!(service.terminate(), Some(7), "{}", service.read("log"));
        until("the key is deleted", || secured.as_root("ls app/up").is_empty());
    }
}

#[test]
fn sighup_is_forwarded_and_sigkill_of_metcd_stops_the_program() {
    let server = Server::start();
    server.ok(&["put", "app/a", "1"]);
    let script = format!("trap 'echo reload >>events' HUP; exec 9>held; flock 9; echo start >>events; {IDLE}");
    for command in [&["run", "--prefix", "app/", "--restart"][..], &["register", "up", "here"]] {
        let mut service = Service::start(server.command(), &[command, &["--", "sh", "-c", &script]].concat());
        service.reaches("events", "start\n");
        service.process.signal("HUP");
        service.reaches("events", "start\nreload\n");
        assert!(service.holds("held"));
        service.process.kill();
        until("the program is stopped", || !service.holds("held"));
    }
}

#[test]
fn the_exit_of_the_program_is_passed_on() {
    let server = Server::start();
    server.ok(&["put", "app/a", "1"]);
    for command in [&["run", "--prefix", "app/", "--restart"][..], &["register", "up", "here"]] {
        server.ok(&[command, &["--", "true"]].concat());
        server.fails_with(7, &[command, &["--", "sh", "-c", "exit 7"]].concat(), "exit code 7");
        server.fails_with(137, &[command, &["--", "sh", "-c", "kill -9 $$"]].concat(), "signal 9");
        server.fails_with(1, &[command, &["--", "./absent"]].concat(), "cannot run ./absent");
    }
}
