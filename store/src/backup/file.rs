//! Writes images into files, and checks them. A file gets its name only once it is complete and on disk.

use std::fs::File;
use std::io::{BufReader, Read, Write};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use super::export::{Origin, export};
use super::image::{Decoder, Header};
use super::{Error, image};
use crate::engine::Reader;
use crate::limits::IMAGE_CHUNK_BYTES;
use crate::mvcc::hash::Content;
use crate::mvcc::{layout, meta};

/// A [`durable_file::Writer`] whose errors name the file.
pub struct Draft {
    writer: durable_file::Writer,
    path: PathBuf,
}

impl Draft {
    /// Starts a file. What stands under the name is replaced at the end.
    pub fn create(path: &Path) -> Result<Self, Error> {
        let writer = durable_file::Options::new().create(path).map_err(Error::file("create", path))?;
        Ok(Self { writer, path: path.to_owned() })
    }

    /// Adds bytes.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.writer.write_all(bytes).map_err(Error::file("write", &self.path))
    }

    /// Where the contents can be verified before [`finish`](Self::finish).
    pub fn temporary_path(&self) -> &Path {
        self.writer.temporary_path()
    }

    /// Makes the file durable and gives it its name.
    pub fn finish(self) -> Result<(), Error> {
        self.writer.commit().map_err(Error::file("write", &self.path))
    }
}

/// The directory a path is in.
pub(super) fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Makes the names in a directory durable.
pub(super) fn sync_directory(path: &Path) -> Result<(), Error> {
    durable_file::sync_directory(path).map_err(Error::file("sync", path))
}

/// Gives a durable file another name in the same directory, and returns when that is durable, too.
pub fn rename(from: &Path, to: &Path) -> Result<(), Error> {
    durable_file::rename(from, to).map_err(Error::file("name", to))
}

/// Writes the image of what a reader sees into a file.
pub fn save(reader: &dyn Reader, origin: Origin, path: &Path) -> Result<Header, Error> {
    let mut draft = Draft::create(path)?;
    let mut failed = None;
    let header = export(reader, origin, &mut |bytes, _| match draft.write(&bytes) {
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

/// Whether a file begins as an image does.
pub fn is_image(path: &Path) -> Result<bool, Error> {
    let mut first = Vec::new();
    let file = File::open(path).map_err(Error::file("open", path))?;
    file.take(image::MAGIC.len() as u64).read_to_end(&mut first).map_err(Error::file("read", path))?;
    Ok(first == image::MAGIC)
}

/// Opens an image and reads its header.
pub fn open(path: &Path) -> Result<Decoder<BufReader<File>>, Error> {
    let file = File::open(path).map_err(Error::file("open", path))?;
    image::Decoder::new(BufReader::with_capacity(IMAGE_CHUNK_BYTES, file))
}

/// Reads an image from end to end and compares everything that can be compared: each chunk, the whole, the order and
/// number of entries, and the hash of the content. Calls `see` with every entry.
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

/// What a whole image holds.
#[derive(Clone, Copy, Debug)]
pub struct Status {
    /// Its header.
    pub header: Header,
    /// The oldest revision that can be restored from it.
    pub oldest: i64,
}

/// [Verifies](verify) an image and says what it holds.
pub fn status(path: &Path) -> Result<Status, Error> {
    let mut oldest = 1;
    let header = verify(path, |key, value| {
        oldest = oldest.max(meta::oldest_of(key, value)?);
        Ok(())
    })?;
    Ok(Status { header, oldest })
}

/// [Verifies](verify) an image and hashes its content as it was at a revision, as a member does for `Maintenance.HashKV`. The image must
/// have that revision.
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
