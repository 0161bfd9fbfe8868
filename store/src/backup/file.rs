//! Writes and verifies snapshot files. A file is renamed into place only after it is complete and fsynced.

use std::fs::File;
use std::io::{BufReader, Read, Write};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use super::export::{Origin, export};
use super::image::{Decoder, Format, Header};
use super::{Error, image};
use crate::engine::Reader;
use crate::mvcc::hash::Content;
use crate::mvcc::{layout, meta};

/// A [`durable_file::Writer`] whose errors name the file.
pub struct Draft {
    writer: durable_file::Writer,
    path: PathBuf,
}

impl Draft {
    /// Creates a temporary file that replaces `path` when finished.
    pub fn create(path: &Path) -> Result<Self, Error> {
        let writer = durable_file::Options::new().create(path).map_err(Error::file("create", path))?;
        Ok(Self { writer, path: path.to_owned() })
    }

    /// Appends bytes to the file.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.writer.write_all(bytes).map_err(Error::file("write", &self.path))
    }

    /// Returns the temporary file's path, so that it can be verified before [`finish`](Self::finish).
    pub fn temporary_path(&self) -> &Path {
        self.writer.temporary_path()
    }

    /// Fsyncs the file and renames it into place.
    pub fn finish(self) -> Result<(), Error> {
        self.writer.commit().map_err(Error::file("write", &self.path))
    }
}

/// Returns the parent directory of a path.
pub(super) fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Fsyncs a directory.
pub(super) fn sync_directory(path: &Path) -> Result<(), Error> {
    durable_file::sync_directory(path).map_err(Error::file("sync", path))
}

/// Durably renames an already fsynced file within its directory.
pub fn rename(from: &Path, to: &Path) -> Result<(), Error> {
    durable_file::rename(from, to).map_err(Error::file("name", to))
}

/// Saves the contents of `reader` as a snapshot file, in the format of its cluster's level.
pub fn save(reader: &dyn Reader, origin: Origin, path: &Path) -> Result<Header, Error> {
    let mut draft = Draft::create(path)?;
    let mut failed = None;
    let format = Format::at(meta::read_level(reader)?);
    let header = export(reader, origin, format, &mut |bytes, _| match draft.write(&bytes) {
        Ok(()) => ControlFlow::Continue(()),
        Err(error) => {
            failed = Some(error);
            ControlFlow::Break(())
        }
    })?;
    match (header, failed) {
        (Some(header), None) => draft.finish().map(|()| header),
        (_, Some(error)) => Err(error),
        (None, None) => Err(Error::Refused("the image was not finished".to_owned())),
    }
}

/// Whether a file starts with the magic number of Kontiki's snapshot format.
pub fn is_image(path: &Path) -> Result<bool, Error> {
    let mut first = Vec::new();
    let file = File::open(path).map_err(Error::file("open", path))?;
    file.take(image::MAGIC.len() as u64).read_to_end(&mut first).map_err(Error::file("read", path))?;
    Ok(first == image::MAGIC)
}

/// Opens a snapshot file and reads its header.
pub fn open(path: &Path) -> Result<Decoder<BufReader<File>>, Error> {
    let file = File::open(path).map_err(Error::file("open", path))?;
    image::Decoder::new(BufReader::new(file))
}

/// Reads a whole snapshot file and verifies the chunk checksums, the SHA-256, the order and number of
/// entries, and the content hash. Calls `see` for every entry.
pub fn verify(path: &Path, mut see: impl FnMut(&[u8], &[u8]) -> Result<(), Error>) -> Result<Header, Error> {
    let mut decoder = open(path)?;
    let header = decoder.header();
    let mut content = Content::new(header.compacted, header.revision);
    let (mut entries, mut last) = (0, bytes::Bytes::new());
    loop {
        let offset = decoder.offset();
        let damaged = |detail: String| Error::Damaged { offset, detail };
        let Some(chunk) = decoder.chunk()? else { break };
        for (key, value) in chunk {
            if key <= last {
                return Err(damaged("the entries are not in order".to_owned()));
            }
            if key.first() == Some(&layout::VERSIONS) {
                content.push(&key, &value).map_err(|error| damaged(error.to_string()))?;
            }
            see(&key, &value)?;
            entries += 1;
            last = key;
        }
    }
    let found = (entries, content.keys(), content.hash());
    let expected = (header.entries, header.keys, header.hash);
    if found != expected {
        let detail = format!("entries, keys and hash are {found:?}, the header says {expected:?}");
        return Err(Error::Damaged { offset: 0, detail });
    }
    Ok(header)
}

/// A summary of a verified snapshot file.
#[derive(Clone, Copy, Debug)]
pub struct Status {
    /// The image header.
    pub header: Header,
    /// The oldest revision that can be restored from the snapshot file.
    pub oldest: i64,
}

/// [Verifies](verify) a snapshot file and returns its status.
pub fn status(path: &Path) -> Result<Status, Error> {
    let mut oldest = 1;
    let header = verify(path, |key, value| {
        oldest = oldest.max(meta::oldest_of(key, value)?);
        Ok(())
    })?;
    Ok(Status { header, oldest })
}

/// [Verifies](verify) a snapshot file and hashes its contents at `revision`, like `Maintenance.HashKV`. The
/// snapshot must contain that revision.
pub fn hash(path: &Path, revision: i64) -> Result<u32, Error> {
    let mut content = Content::new(open(path)?.header().compacted, revision);
    verify(path, |key, value| {
        if key.first() == Some(&layout::VERSIONS) {
            content.push(key, value)?;
        }
        Ok(())
    })?;
    Ok(content.hash())
}
