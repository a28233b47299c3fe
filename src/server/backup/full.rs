//! Writes a full backup. The snapshot goes to a temporary file first, so that a slow or unavailable destination does not pin history.

use std::fs::File;
use std::io::{Read as _, Seek as _, Write as _};
use std::path::Path;

use bytes::Bytes;
use metcd_core::state::SnapshotView;
use metcd_storage::progress::Progress;
use metcd_storage::snapshot::SnapshotWriter;
use prost::Message as _;

use super::destination::Destination;
use super::envelope::Compressed;
use super::history::Tip;
use super::names::{FullName, Point};
use super::records::{Manifest, encode_hash};
use super::{BackupError, Pace};
use crate::raft_loop::Link;

/// Stores one sealed object.
pub(super) type Upload<'a> = dyn FnMut(&str, Bytes) -> Result<(), BackupError> + 'a;

/// The sealed parts of a full backup in a file without a name, which disappears with the process.
pub(super) struct Spooled {
    pub(super) name: FullName,
    pub(super) tip: Tip,
    manifest: Manifest,
    file: File,
}

impl Spooled {
    pub(super) fn write(
        view: SnapshotView,
        (sequence, time_ms): (u64, u64),
        destination: &Destination,
        directory: &Path,
        pace: &mut Pace<'_>,
    ) -> Result<Spooled, BackupError> {
        let point = Point {
            index: view.applied.index,
            revision: view.revision,
            time_ms,
        };
        let link = Some(Link {
            term: view.applied.term,
            cluster_time_ms: view.cluster_time_ms(),
        });
        let mut spooled = Spooled {
            name: FullName { sequence, point },
            tip: Tip::own(view.cluster_id, point, view.hash()),
            manifest: Manifest {
                link,
                cluster_id: view.cluster_id,
                hash: encode_hash(view.hash()),
                part_bytes: Vec::new(),
            },
            file: tempfile::tempfile_in(directory)?,
        };
        let (mut writer, mut part) = (SnapshotWriter::new(view), Vec::new());
        let (mut progress, mut written) = (Progress::new("writing a full backup", writer.estimated_bytes()), 0);
        while let Some(chunk) = writer.next_chunk()? {
            written += chunk.len() as u64;
            progress.reach(written);
            if part.len() as u64 >= destination.object_bytes() {
                spooled.push(destination, &part)?;
                part.clear();
            }
            part.extend_from_slice(&chunk);
            pace()?;
        }
        spooled.push(destination, &part)?;
        Ok(spooled)
    }

    fn push(&mut self, destination: &Destination, part: &[u8]) -> Result<(), BackupError> {
        let object = destination.seal(&self.name.part(self.manifest.part_bytes.len()), &Compressed::new(part))?;
        self.file.write_all(&object)?;
        self.manifest.part_bytes.push(object.len() as u64);
        Ok(())
    }

    pub(super) fn bytes(&self) -> u64 {
        self.manifest.part_bytes.iter().sum()
    }

    /// Uploads the parts, and then the manifest that makes the backup visible.
    pub(super) fn upload(mut self, destination: &Destination, upload: &mut Upload<'_>) -> Result<(), BackupError> {
        self.file.rewind()?;
        let mut progress = Progress::new("uploading a full backup", self.manifest.part_bytes.len() as u64);
        for (number, bytes) in self.manifest.part_bytes.iter().enumerate() {
            progress.reach(number as u64);
            let mut object = vec![0; *bytes as usize];
            self.file.read_exact(&mut object)?;
            upload(&self.name.part(number), object.into())?;
        }
        let name = self.name.manifest();
        upload(&name, destination.seal(&name, &Compressed::new(&self.manifest.encode_to_vec()))?)
    }
}
