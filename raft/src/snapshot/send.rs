//! Reads a snapshot in chunks for sending.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::Stream;
use proto::raft::SnapshotChunk;

use crate::environment::Work;
use crate::limits;

/// The read position within the files of a snapshot.
struct Cursor {
    /// The header, until it has been sent as the first chunk.
    header: Option<Vec<u8>>,
    total_bytes: u64,
    root: PathBuf,
    /// The remaining file names relative to `root`, in reverse order.
    names: Vec<String>,
    count: u64,
    open: Option<OpenFile>,
    finished: bool,
}

struct OpenFile {
    name: String,
    file: File,
    offset: u64,
    size: u64,
    crc: u32,
}

/// Streams the snapshot files in `root` as lazily read chunks. The first chunk carries `header`.
pub(crate) fn chunks(
    root: PathBuf,
    header: Vec<u8>,
    work: Work,
) -> impl Stream<Item = io::Result<SnapshotChunk>> + Send {
    let start = Start::Files { root, header };
    futures::stream::try_unfold(start, move |start| async move {
        work.run(move || step(start)).await.map_err(io::Error::other)?
    })
}

/// The state of the chunk stream.
enum Start {
    /// The files have not been listed yet.
    Files {
        root: PathBuf,
        header: Vec<u8>,
    },
    Cursor(Cursor),
}

fn step(start: Start) -> io::Result<Option<(SnapshotChunk, Start)>> {
    let mut cursor = match start {
        Start::Cursor(cursor) => cursor,
        Start::Files { root, header } => Cursor::new(root, header)?,
    };
    Ok(cursor.next()?.map(|chunk| (chunk, Start::Cursor(cursor))))
}

impl Cursor {
    fn new(root: PathBuf, header: Vec<u8>) -> io::Result<Self> {
        let mut names = Vec::new();
        list(&root, "", &mut names)?;
        names.sort_unstable_by(|a, b| b.cmp(a));
        let mut total_bytes = 0;
        for name in &names {
            total_bytes += std::fs::metadata(root.join(name))?.len();
        }
        let (header, count) = (Some(header), names.len() as u64);
        Ok(Self { header, total_bytes, root, count, names, open: None, finished: false })
    }

    fn next(&mut self) -> io::Result<Option<SnapshotChunk>> {
        if let Some(header) = self.header.take() {
            let (header, total_bytes) = (Bytes::from(header), self.total_bytes);
            return Ok(Some(SnapshotChunk { header, total_bytes, ..SnapshotChunk::default() }));
        }
        if self.finished {
            return Ok(None);
        }
        let mut open = match self.open.take() {
            Some(open) => open,
            None => match self.names.pop() {
                Some(name) => OpenFile::new(&self.root, name)?,
                None => {
                    self.finished = true;
                    return Ok(Some(SnapshotChunk {
                        offset: self.count,
                        last: true,
                        ..SnapshotChunk::default()
                    }));
                }
            },
        };
        let chunk = open.next()?;
        if !chunk.last {
            self.open = Some(open);
        }
        Ok(Some(chunk))
    }
}

impl OpenFile {
    fn new(root: &Path, name: String) -> io::Result<Self> {
        let file = File::open(root.join(&name))?;
        let size = file.metadata()?.len();
        Ok(Self { name, file, offset: 0, size, crc: 0 })
    }

    fn next(&mut self) -> io::Result<SnapshotChunk> {
        let length = (self.size - self.offset).min(limits::SNAPSHOT_CHUNK_BYTES as u64);
        let mut data = vec![0; length as usize];
        self.file.read_exact(&mut data)?;
        self.crc = crc32c::crc32c_append(self.crc, &data);
        let offset = self.offset;
        self.offset += length;
        let last = self.offset == self.size;
        let crc32c = if last { self.crc } else { 0 };
        let file = self.name.clone();
        Ok(SnapshotChunk { file, offset, data: Bytes::from(data), last, crc32c, ..SnapshotChunk::default() })
    }
}

fn list(directory: &Path, prefix: &str, names: &mut Vec<String>) -> io::Result<()> {
    for item in std::fs::read_dir(directory)? {
        let item = item?;
        let name = item
            .file_name()
            .into_string()
            .map_err(|name| io::Error::other(format!("file name {} is not UTF-8", name.display())))?;
        let name = if prefix.is_empty() { name } else { format!("{prefix}/{name}") };
        match item.file_type()? {
            kind if kind.is_dir() => list(&item.path(), &name, names)?,
            kind if kind.is_file() => names.push(name),
            _ => return Err(io::Error::other(format!("{name} is neither file nor directory"))),
        }
    }
    Ok(())
}
