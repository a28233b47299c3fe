//! `metcd mirror`, and the repeated runs of `metcd watch --initial`.

mod command;
mod files;
mod outages;
mod watch;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::support::{Done, Running, Server, run, until};

type Files = BTreeMap<String, String>;

/// The working directory of a mirror of `app/` into `live`, whose stderr is the file `log`.
struct Host(tempfile::TempDir);

impl Host {
    fn new() -> Host {
        Host(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    fn touch(&self, name: &str) {
        fs::write(self.path(name), "").unwrap();
    }

    fn mirror(&self, mut metcd: Command, args: &[&str]) -> Command {
        metcd.args(["mirror", "--prefix", "app/", "--directory", "live"]).args(args);
        metcd.current_dir(self.0.path());
        metcd
    }

    fn spawn(&self, command: &mut Command) -> Running {
        let log = File::create(self.path("log")).unwrap();
        Running::spawn(command.current_dir(self.0.path()).stdin(Stdio::null()).stderr(log))
    }

    fn start(&self, server: &Server, args: &[&str]) -> Running {
        self.spawn(&mut self.mirror(server.command(), args))
    }

    fn once(&self, server: &Server, args: &[&str]) -> Done {
        run(&mut self.mirror(server.command(), &[&["--once"], args].concat()), b"")
    }

    /// Waits until the visible names of `live` are exactly these files.
    #[track_caller]
    fn reaches(&self, files: &[(&str, &str)]) {
        let wanted = Files::from_iter(files.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
        let is_reached = || self.path("live/..data").exists() && files_of(&self.path("live")).is_ok_and(|found| found == wanted);
        until(&format!("the directory has {wanted:?}"), is_reached);
    }

    /// Waits until a file has this content.
    #[track_caller]
    fn has(&self, name: &str, content: &str) {
        until(&format!("{name} has {content:?}"), || self.read(name) == content);
    }

    #[track_caller]
    fn logs(&self, passage: &str) {
        until(&format!("the log has {passage:?}"), || self.read("log").contains(passage));
    }

    /// Returns the number of hidden names in `live`, which is 2 with only the current version.
    fn hidden(&self) -> usize {
        let names = fs::read_dir(self.path("live")).unwrap().map(|entry| entry.unwrap().file_name());
        names.filter(|name| name.as_encoded_bytes().starts_with(b".")).count()
    }
}

/// Reads the visible files. An empty directory counts as a file that ends with a slash.
fn files_of(directory: &Path) -> std::io::Result<Files> {
    let mut files = Files::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let (name, path) = (entry.file_name().into_string().unwrap(), entry.path());
        if name.starts_with('.') {
            continue;
        }
        if !path.is_dir() {
            files.insert(name, fs::read_to_string(path)?);
            continue;
        }
        let mut below = files_of(&path)?;
        if below.is_empty() {
            below.insert(String::new(), String::new());
        }
        files.extend(below.into_iter().map(|(below, value)| (format!("{name}/{below}"), value)));
    }
    Ok(files)
}

/// Writes these keys below `app/` in one revision.
fn deploy(server: &Server, keys: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>) {
    let put = |(name, value): (&str, &str)| json!({"put": {"key": format!("app/{name}"), "value": value}});
    let puts: Vec<Value> = keys.into_iter().map(|(name, value)| put((name.as_ref(), value.as_ref()))).collect();
    let done = server.metcd_with(&["txn", "-"], json!({"then": puts}).to_string().as_bytes());
    done.reports(0, &[]);
}
