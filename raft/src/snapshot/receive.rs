//! Writes a received snapshot to disk from its chunks. File names, chunk order and checksums are verified,
//! even though the sender is a cluster member.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Component, Path, PathBuf};

use proto::raft::SnapshotChunk;

use crate::limits;

/// Writes a received snapshot to disk. All methods block.
pub(crate) struct Receiver {
    root: PathBuf,
    open: Option<OpenFile>,
    files: u64,
    finished: bool,
}

struct OpenFile {
    name: String,
    file: File,
    offset: u64,
    crc: u32,
}

fn refuse(detail: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, detail)
}

impl Receiver {
    /// Creates the snapshot directory `root`, which must not exist yet.
    pub(crate) fn new(root: PathBuf) -> io::Result<Self> {
        std::fs::create_dir(&root)?;
        Ok(Self { root, open: None, files: 0, finished: false })
    }

    /// Verifies and writes the next chunk. The header chunk must not be passed here.
    pub(crate) fn take(&mut self, chunk: &SnapshotChunk) -> io::Result<()> {
        if self.finished {
            return Err(refuse("received a chunk after the final one".into()));
        }
        if chunk.file.is_empty() {
            return self.finish(chunk);
        }
        let mut open = match self.open.take() {
            Some(open) => open,
            None => self.create(&chunk.file)?,
        };
        if open.name != chunk.file || open.offset != chunk.offset {
            let got = format!("{} at {}", chunk.file, chunk.offset);
            return Err(refuse(format!("{got} instead of {} at {}", open.name, open.offset)));
        }
        open.file.write_all(&chunk.data)?;
        open.offset += chunk.data.len() as u64;
        open.crc = crc32c::crc32c_append(open.crc, &chunk.data);
        if !chunk.last {
            self.open = Some(open);
            return Ok(());
        }
        if open.crc != chunk.crc32c {
            return Err(refuse(format!("{} does not match its checksum", open.name)));
        }
        open.file.sync_all()?;
        self.files += 1;
        Ok(())
    }

    /// Whether the final chunk was received, which means that the snapshot is complete and durable.
    pub(crate) fn is_finished(&self) -> bool {
        self.finished
    }

    fn create(&self, name: &str) -> io::Result<OpenFile> {
        if self.files >= limits::SNAPSHOT_FILES_MAX {
            return Err(refuse(format!("more than {} files", limits::SNAPSHOT_FILES_MAX)));
        }
        let plain = name.len() <= limits::SNAPSHOT_NAME_BYTES_MAX
            && Path::new(name).components().all(|part| matches!(part, Component::Normal(_)));
        if !plain {
            return Err(refuse(format!("invalid file name {name:?}")));
        }
        let path = self.root.join(name);
        if let Some(parent) = path.parent() {
            std::fs::create_dir_all(parent)?;
        }
        let file = File::create_new(path)?;
        Ok(OpenFile { name: name.to_owned(), file, offset: 0, crc: 0 })
    }

    fn finish(&mut self, chunk: &SnapshotChunk) -> io::Result<()> {
        if !chunk.last || self.open.is_some() || chunk.offset != self.files {
            return Err(refuse(format!("the image ends after {} of {} files", self.files, chunk.offset)));
        }
        sync_directories(&self.root)?;
        self.finished = true;
        Ok(())
    }
}

fn sync_directories(directory: &Path) -> io::Result<()> {
    for item in std::fs::read_dir(directory)? {
        let item = item?;
        if item.file_type()?.is_dir() {
            sync_directories(&item.path())?;
        }
    }
    File::open(directory)?.sync_all()
}
