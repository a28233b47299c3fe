//! A backup destination with injectable faults, and the commands that read it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Output;
use std::sync::Arc;

use futures_util::TryStreamExt as _;
use metcd_harness::{Setup, SmallDisk, binary, program, until};
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt as _};
use serde_json::Value;

use super::bucket::{Bucket, Content};
use super::s3::{FaultProxy, KEY_ID, S3Server, SECRET};

const CREDENTIALS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", KEY_ID), ("AWS_SECRET_ACCESS_KEY", SECRET)];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Connections are closed, or the directory is missing.
    Unavailable,
    /// Writes fail.
    Full,
    /// Each chunk is delayed. Only for S3.
    Slow,
    /// Some requests fail, and some responses are truncated. Only for S3.
    Errors,
}

enum Backend {
    Directory { path: PathBuf, disk: Option<SmallDisk> },
    S3(FaultProxy),
    Simulated(Bucket),
}

pub struct Store {
    /// The URL for members, with faults.
    member_url: String,
    /// The URL for commands.
    pub url: String,
    pub(super) key_file: Option<PathBuf>,
    objects: Arc<dyn ObjectStore>,
    backend: Backend,
    fault: Option<Fault>,
    pub dir: tempfile::TempDir,
}

impl Store {
    pub fn directory() -> Store {
        let dir = tempfile::tempdir().unwrap();
        let disk = SmallDisk::mount_at(dir.path().join("disk"), 256);
        let path = dir.path().join("disk/backup");
        std::fs::create_dir_all(&path).unwrap();
        Store {
            member_url: path.display().to_string(),
            url: path.display().to_string(),
            key_file: None,
            objects: Arc::new(LocalFileSystem::new_with_prefix(&path).unwrap()),
            backend: Backend::Directory { path, disk },
            fault: None,
            dir,
        }
    }

    pub async fn s3(server: &S3Server, bucket: &str, prefix: &str) -> Store {
        let proxy = FaultProxy::start(server.port).await;
        let url = |port: u16| format!("s3://{bucket}/{prefix}?endpoint=http://127.0.0.1:{port}");
        let _ = Arc::unwrap_or_clone(metcd_setup::tls::provider()).install_default();
        let client = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            .with_access_key_id(KEY_ID)
            .with_secret_access_key(SECRET);
        let client = client
            .with_endpoint(format!("http://127.0.0.1:{}", server.port))
            .with_allow_http(true);
        Store {
            member_url: url(proxy.port),
            url: url(server.port),
            key_file: None,
            objects: Arc::new(PrefixStore::new(client.build().unwrap(), prefix)),
            backend: Backend::S3(proxy),
            fault: None,
            dir: tempfile::tempdir().unwrap(),
        }
    }

    /// The objects are only accessible with [`bucket`](Self::bucket).
    pub(super) async fn simulated(content: Content) -> Store {
        let bucket = Bucket::start(content).await;
        Store {
            member_url: bucket.url.clone(),
            url: bucket.url.clone(),
            key_file: None,
            objects: Arc::new(object_store::memory::InMemory::new()),
            backend: Backend::Simulated(bucket),
            fault: None,
            dir: tempfile::tempdir().unwrap(),
        }
    }

    pub(super) fn bucket(&self) -> parking_lot::MutexGuard<'_, Content> {
        let Backend::Simulated(bucket) = &self.backend else {
            panic!("the store is not simulated")
        };
        bucket.content()
    }

    /// Returns a copy of a simulated store, which no member changes.
    pub(super) async fn frozen(&self) -> Store {
        let Content { objects, archived, .. } = self.bucket().clone();
        let mut frozen = Store::simulated(Content {
            objects,
            archived,
            ..Content::default()
        })
        .await;
        frozen.key_file.clone_from(&self.key_file);
        frozen
    }

    /// Returns whether a message names an archived part or an archived object with changes.
    pub(super) fn is_archived_in(&self, message: &str) -> bool {
        self.bucket()
            .archived
            .iter()
            .any(|name| message.contains(name) && (name.starts_with("parts/") || name.starts_with("changes/")))
    }

    pub fn encrypted(mut self) -> Store {
        let file = self.dir.path().join("backup.key");
        std::fs::write(&file, metcd_setup::tls::PeerSecret::random().reveal()).unwrap();
        self.key_file = Some(file);
        self
    }

    /// Adds this destination to the configuration of a cluster.
    pub fn configure(&self, setup: Setup) -> Setup {
        let mut setup = setup.set(&format!("backup.url={}", self.member_url));
        // A variable, so that a test can override it with a flag.
        setup.envs.push(("METCD__BACKUP__MAX_LAG", "200ms"));
        setup.envs.extend(CREDENTIALS);
        self.key_file
            .iter()
            .fold(setup, |setup, file| setup.set(&format!("backup.key_file={}", file.display())))
    }

    /// Returns the faults that this destination can have.
    pub fn faults(&self) -> &'static [Fault] {
        match &self.backend {
            Backend::Directory { disk: None, .. } => &[Fault::Unavailable],
            Backend::Directory { disk: Some(_), .. } => &[Fault::Unavailable, Fault::Full],
            Backend::S3(_) => &[Fault::Unavailable, Fault::Full, Fault::Slow, Fault::Errors],
            Backend::Simulated(_) => &[],
        }
    }

    /// Replaces the current fault.
    pub fn inject(&mut self, fault: Option<Fault>) {
        let previous = std::mem::replace(&mut self.fault, fault);
        let (path, disk) = match &self.backend {
            Backend::S3(proxy) => return *proxy.fault.lock() = fault,
            Backend::Simulated(_) => panic!("the faults of a simulated store are fields of its content"),
            Backend::Directory { path, disk } => (path, disk.as_ref()),
        };
        let away = path.with_extension("unmounted");
        match previous {
            Some(Fault::Unavailable) => {
                // A write in flight can have created the directory again.
                until("the directory is back", || {
                    let _ = std::fs::remove_dir_all(path);
                    std::fs::rename(&away, path).is_ok()
                });
            }
            Some(Fault::Full) => disk.unwrap().make_room(),
            Some(Fault::Slow | Fault::Errors) | None => {}
        }
        match fault {
            Some(Fault::Unavailable) => std::fs::rename(path, away).unwrap(),
            Some(Fault::Full) => disk.unwrap().fill(0),
            Some(Fault::Slow | Fault::Errors) | None => {}
        }
    }

    /// Returns the sorted names of the objects in a directory of the backup.
    pub async fn names(&self, directory: &str) -> Vec<String> {
        let listing = self
            .objects
            .list(Some(&directory.into()))
            .map_ok(|object| object.location.to_string());
        let mut names: Vec<String> = listing.try_collect().await.unwrap();
        names.sort();
        names
    }

    pub async fn read(&self, name: &str) -> Vec<u8> {
        self.objects.get(&name.into()).await.unwrap().bytes().await.unwrap().to_vec()
    }

    /// Replaces an object, or deletes it.
    pub async fn replace(&self, name: &str, content: Option<&[u8]>) {
        match content {
            Some(content) => drop(self.objects.put(&name.into(), content.to_vec().into()).await.unwrap()),
            None => self.objects.delete(&name.into()).await.unwrap(),
        }
    }

    /// Returns the URL of one of several clusters.
    pub(super) fn url_of(&self, cluster_id: &str) -> String {
        let (path, query) = self.url.split_at(self.url.find('?').unwrap_or(self.url.len()));
        format!("{path}/{cluster_id}{query}")
    }

    /// Like [`restore`](Self::restore), for the end of the backup of one of several clusters.
    pub(super) async fn restore_cluster(&mut self, cluster_id: &str) -> Result<(u64, String), String> {
        self.restore_at(self.url_of(cluster_id)).await
    }

    /// Like [`restore`](Self::restore), for the end of the backup at another URL.
    pub(super) async fn restore_at(&mut self, url: String) -> Result<(u64, String), String> {
        let top = std::mem::replace(&mut self.url, url);
        let restored = self.restore(&[]).await;
        self.url = top;
        restored
    }

    /// Returns the objects of the first cluster.
    pub(super) async fn top_level(&self) -> BTreeMap<String, Vec<u8>> {
        let mut objects = BTreeMap::new();
        for directory in ["owner", "full", "parts", "changes", "checks"] {
            for name in self.names(directory).await {
                objects.insert(name.clone(), self.read(&name).await);
            }
        }
        objects
    }

    /// Runs metcd in the temporary directory of the store.
    pub async fn metcd(&self, args: &[&str]) -> Output {
        let mut command = program(binary());
        command
            .args(args)
            .env_clear()
            .envs(CREDENTIALS)
            .env("TMPDIR", self.dir.path())
            .current_dir(self.dir.path());
        tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
    }

    /// Runs `metcd backup COMMAND URL` with the key and JSON output.
    pub async fn output_of(&self, command: &str, args: &[&str]) -> Output {
        let mut all = vec!["backup", command, &self.url, "--output", "json"];
        all.extend(self.key_file.iter().flat_map(|file| ["--key-file", file.to_str().unwrap()]));
        self.metcd(&[&all, args].concat()).await
    }

    /// Like [`output_of`](Self::output_of). Returns the output, or the error message.
    pub async fn backup(&self, command: &str, args: &[&str]) -> Result<Value, String> {
        let output = self.output_of(command, args).await;
        match output.status.success() {
            true => Ok(serde_json::from_slice(&output.stdout).unwrap()),
            false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
        }
    }

    /// Restores a moment into a snapshot file. Returns the revision and the hash that `snapshot status` computes from the file.
    pub async fn restore(&self, moment: &[&str]) -> Result<(u64, String), String> {
        self.backup("restore", &[moment, &["--file", "restored.snap"]].concat()).await?;
        let status = self.metcd(&["snapshot", "status", "restored.snap", "--output", "json"]).await;
        let status: Value = serde_json::from_slice(&status.stdout).unwrap();
        Ok((status["revision"].as_u64().unwrap(), status["hash"].as_str().unwrap().to_owned()))
    }

    /// Returns the first and last revision of each restorable period.
    pub async fn windows(&self) -> Vec<(u64, u64)> {
        let listed = self.backup("list", &[]).await.unwrap();
        let revision = |point: &Value| point["revision"].as_u64().unwrap();
        listed["windows"]
            .as_array()
            .unwrap()
            .iter()
            .map(|window| (revision(&window["from"]), revision(&window["to"])))
            .collect()
    }
}
