//! Unpacks a layer archive into a directory that overlayfs can use as a lower layer.
//!
//! Archives are untrusted. The kernel resolves every path within the layer directory (`openat2` with
//! `RESOLVE_IN_ROOT`), so neither symlinks nor `..` can escape it. A `.wh.name` whiteout becomes an overlayfs
//! whiteout (character device 0:0), and `.wh..wh..opq` becomes the opaque attribute. The uncompressed stream
//! is hashed as it is read.
//!
//! File system operations take a `Name`, which is a validated single path component. Otherwise the whiteout
//! `.wh...` would target `..`. `Budget` limits a layer's resource usage.

use std::cell::{Cell, RefCell};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, ResolveFlags, Timespec, Timestamps, Uid, XattrFlags};
use rustix::time::{ClockId, clock_gettime};
use tar::{Archive, Entry, EntryType};

use super::digest::Hasher;
use super::headers::{BLOCK_BYTES, Metadata};
use super::implicit_directories::ImplicitDirectories;
use crate::error::{Error, Result};
use crate::limits;
use crate::sys::files::{fd_path, remove_tree};

/// Number of bytes read to detect the compression format.
const MAGIC_BYTES: usize = 4;

/// Files are copied in chunks of this size. A chunk that equals this one is left as a hole.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// The result of unpacking a layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unpacked {
    /// The digest of the uncompressed archive.
    pub diff_id: String,
    /// Size of the uncompressed archive without the zeros that became holes, in bytes.
    pub bytes: u64,
    /// Parent directories that have no entry of their own in the archive.
    pub implicit: ImplicitDirectories,
}

/// Unpacks an archive (plain, gzip or zstd) into an empty directory.
pub fn unpack(archive: impl Read, directory: &Path) -> Result<Unpacked> {
    unpack_like(archive, directory, "sha256")
}

/// Like [`unpack`], but computes the archive's digest with the algorithm of `digest`.
pub(super) fn unpack_like(archive: impl Read, directory: &Path, digest: &str) -> Result<Unpacked> {
    unpack_within(archive, directory, digest, limits::LAYER_CPU_TIME_ALWAYS)
}

fn unpack_within(archive: impl Read, directory: &Path, digest: &str, cpu_time: Duration) -> Result<Unpacked> {
    let failed = |source| Error::File { action: "unpacking a layer into", path: directory.into(), source };
    let budget = Budget { cpu_deadline: thread_cpu_time() + cpu_time, ..Budget::default() };
    let packed = Metered { inner: archive, bytes: &budget.packed };
    let inner = decompress(packed).map_err(failed)?;
    let mut reader = Hashing { inner, hash: Hasher::like(digest), bytes: 0, budget: &budget };
    let root = rustix::fs::open(directory, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
        .map_err(|error| failed(error.into()))?;
    let layer = Layer { root, budget: &budget, implicit: RefCell::default() };
    // Some tools omit the padding after the last file, and the end-of-archive blocks.
    let mut archive = Archive::new((&mut reader).chain(&ZEROS[..2 * BLOCK_BYTES]));
    let mut directories = Vec::new();
    let mut entries = archive.entries().map_err(failed)?;
    while let (Some(entry), headers) = budget.read_headers(|| entries.next()) {
        let mut entry = entry.map_err(failed)?;
        if has_no_content(entry.header().entry_type()) {
            budget.absent.set(entry.size().next_multiple_of(BLOCK_BYTES as u64));
        }
        layer
            .add(&mut entry, &headers, &mut directories)
            .map_err(|error| with_entry_path(&entry, error))
            .map_err(failed)?;
        // Consume ignored content, so that it is not taken for the next entry's headers.
        let mut ignored = entry.take(limits::LAYER_HEADER_BYTES_MAX as u64);
        io::copy(&mut ignored, &mut io::sink()).map_err(failed)?;
    }
    // Adding files changes a directory's mtime, so set directory times last.
    for (path, time) in &directories {
        budget.check_time().and_then(|()| layer.set_time(path, *time)).map_err(failed)?;
    }
    // Data after the end-of-archive blocks is part of the digest.
    io::copy(&mut reader, &mut io::sink()).map_err(failed)?;
    Ok(Unpacked {
        diff_id: reader.hash.finish(),
        bytes: reader.bytes - budget.skipped.get(),
        implicit: layer.implicit.take(),
    })
}

/// Whether the next header follows directly, whatever the size field says. Go's writer keeps the size of a
/// file that it stores as a hard link.
fn has_no_content(kind: EntryType) -> bool {
    use EntryType::{Block, Char, Directory, Fifo, Link, Symlink};
    matches!(kind, Link | Symlink | Char | Block | Directory | Fifo)
}

fn with_entry_path(entry: &Entry<'_, impl Read>, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{:.1024}: {error}", String::from_utf8_lossy(&entry.path_bytes())))
}

/// Wraps a gzip, zstd or uncompressed stream, detecting the format by its magic number.
pub fn decompress<'a>(source: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut source = BufReader::with_capacity(128 << 10, source);
    let mut magic = Vec::with_capacity(MAGIC_BYTES);
    source.by_ref().take(MAGIC_BYTES as u64).read_to_end(&mut magic)?;
    let is_gzip = magic.starts_with(&[0x1f, 0x8b]);
    // A zstd stream starts with a data frame or a skippable frame.
    let is_zstd = matches!(magic[..], [0x28, 0xb5, 0x2f, 0xfd] | [0x50..=0x5f, 0x2a, 0x4d, 0x18]);
    let whole = io::Cursor::new(magic).chain(source);
    Ok(if is_gzip {
        Box::new(flate2::read::MultiGzDecoder::new(whole))
    } else if is_zstd {
        let mut decoder = zstd::stream::read::Decoder::new(whole)?;
        decoder.window_log_max(limits::LAYER_ZSTD_WINDOW_BYTES_MAX.ilog2())?;
        Box::new(decoder)
    } else {
        Box::new(whole)
    })
}

/// Tracks a layer's resource usage. Any user who can create a pod can choose an image, so a decompression
/// bomb must not fill the disk.
#[derive(Default)]
struct Budget {
    /// Compressed bytes read.
    packed: Cell<u64>,
    /// Bytes written to files, including holes in sparse files.
    written: Cell<u64>,
    /// Zero bytes of the uncompressed archive that were not written.
    skipped: Cell<u64>,
    /// Bytes that the `tar` crate expects next, but the archive does not contain. They read as zeros.
    absent: Cell<u64>,
    entries: Cell<u64>,
    /// What has been read of the next entry's headers, or `None` within an entry.
    headers: RefCell<Option<Vec<u8>>>,
    /// Total length of the paths of directory entries.
    directory_bytes: Cell<usize>,
    /// The thread's CPU time at which unpacking fails, excluding the allowance for the layer's size.
    cpu_deadline: Duration,
}

impl Budget {
    /// Returns the bytes that `read` consumes. They are limited, because they are held in memory.
    fn read_headers<T>(&self, read: impl FnOnce() -> T) -> (T, Vec<u8>) {
        *self.headers.borrow_mut() = Some(Vec::new());
        let entry = read();
        (entry, self.headers.take().unwrap_or_default())
    }

    fn charge(&self, bytes: u64) -> io::Result<()> {
        self.written.set(self.written.get() + bytes);
        self.check(self.written.get())
    }

    fn enter(&self, path: &Path) -> io::Result<()> {
        self.entries.set(self.entries.get() + 1);
        if self.entries.get() > limits::LAYER_ENTRIES_MAX {
            return Err(refused(format!("the layer has more than {} entries", limits::LAYER_ENTRIES_MAX)));
        }
        if path.components().count() > limits::LAYER_DEPTH_MAX {
            return Err(refused(format!("more than {} directories deep", limits::LAYER_DEPTH_MAX)));
        }
        self.check_time()
    }

    /// Limits the CPU time, because chains of symlinks can make each entry's path very slow to resolve.
    fn check_time(&self) -> io::Result<()> {
        let for_size = Duration::from_secs(self.packed.get() / limits::IMPORT_BYTES_PER_SECOND_MIN);
        if thread_cpu_time() >= self.cpu_deadline + for_size {
            return Err(refused("the layer takes too long to unpack".into()));
        }
        Ok(())
    }

    /// Checks an unpacked size against the maximum expansion ratio.
    fn check(&self, unpacked: u64) -> io::Result<()> {
        let expansion = self.packed.get().saturating_mul(limits::LAYER_EXPANSION_MAX);
        if unpacked <= limits::LAYER_BYTES_ALWAYS.max(expansion) {
            return Ok(());
        }
        Err(refused(format!("the layer unpacks to more than {} times its size", limits::LAYER_EXPANSION_MAX)))
    }

    /// Copies a file's content. Runs of zeros take no space, so they do not count as expansion. Images have
    /// gigabytes of them in `/var/log/lastlog` or in preallocated database files.
    fn copy(&self, from: &mut impl Read, to: &mut File, may_skip: bool) -> io::Result<()> {
        let mut chunk = Vec::with_capacity(ZEROS.len());
        loop {
            chunk.clear();
            let count = from.by_ref().take(ZEROS.len() as u64).read_to_end(&mut chunk)? as u64;
            if count == 0 {
                return Ok(());
            }
            if may_skip && chunk[..] == ZEROS[..] {
                self.check_time()?;
                self.skipped.set(self.skipped.get() + count);
                let end = to.seek(SeekFrom::Current(count.cast_signed()))?;
                to.set_len(end)?;
            } else {
                self.charge(count)?;
                to.write_all(&chunk)?;
            }
        }
    }
}

fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

fn refused(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// A reader that counts bytes.
struct Metered<'a, R> {
    inner: R,
    bytes: &'a Cell<u64>,
}

impl<R: Read> Read for Metered<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.bytes.set(self.bytes.get() + count as u64);
        Ok(count)
    }
}

/// One component of a path: not empty, not `.`, not `..`, without a slash.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Name(OsString);

impl Name {
    fn new(bytes: &[u8]) -> io::Result<Self> {
        if matches!(bytes, b"" | b"." | b"..") || bytes.contains(&b'/') || bytes.contains(&0) {
            return Err(refused(format!("{:?} is not a valid file name", String::from_utf8_lossy(bytes))));
        }
        Ok(Self(OsStr::from_bytes(bytes).to_owned()))
    }

    fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    fn as_path(&self) -> &Path {
        Path::new(&self.0)
    }
}

/// A reader that hashes the decompressed stream and enforces the expansion limit.
struct Hashing<'a, R> {
    inner: R,
    hash: Hasher,
    bytes: u64,
    budget: &'a Budget,
}

impl<R: Read> Read for Hashing<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let absent = self.budget.absent.get();
        if absent > 0 {
            self.budget.check_time()?;
            let count = io::repeat(0).take(absent).read(buffer)?;
            self.budget.absent.set(absent - count as u64);
            return Ok(count);
        }
        let count = self.inner.read(buffer)?;
        self.hash.update(&buffer[..count]);
        self.bytes += count as u64;
        self.budget.check(self.bytes - self.budget.skipped.get())?;
        if let Some(headers) = self.budget.headers.borrow_mut().as_mut() {
            headers.extend_from_slice(&buffer[..count]);
            if headers.len() > limits::LAYER_HEADER_BYTES_MAX {
                return Err(refused("the headers of an entry are too large".into()));
            }
        }
        Ok(count)
    }
}

struct Layer<'a> {
    root: OwnedFd,
    implicit: RefCell<ImplicitDirectories>,
    budget: &'a Budget,
}

impl Layer<'_> {
    fn add(
        &self,
        entry: &mut Entry<'_, impl Read>,
        headers: &[u8],
        directories: &mut Vec<(PathBuf, Duration)>,
    ) -> io::Result<()> {
        if entry.header().entry_type().is_pax_global_extensions() {
            // This entry describes no file. It holds archive-wide metadata, such as a commit ID.
            return Ok(());
        }
        let metadata = Metadata::of(entry, headers)?;
        let path = clean(Path::new(OsStr::from_bytes(&metadata.path)))?;
        self.budget.enter(&path)?;
        // A container's root directory has the attributes of its writable layer.
        let Some(name) = path.file_name() else { return Ok(()) };
        let name = Name::new(name.as_bytes())?;
        let parent = self.parent(path.parent().unwrap_or(Path::new("")))?;
        if name.as_bytes() == b".wh..wh..opq" {
            return set_opaque(&parent);
        }
        if let Some(hidden) = name.as_bytes().strip_prefix(b".wh.") {
            return match hidden {
                // Ignore metadata entries from older union file systems.
                [b'.', b'w', b'h', b'.', ..] => Ok(()),
                hidden => whiteout(&parent, &Name::new(hidden)?),
            };
        }
        self.create(&parent, &name, &metadata, entry)?;
        set_attributes(&parent, &name, &metadata)?;
        if metadata.kind == EntryType::Directory {
            self.implicit.borrow_mut().remove(&path);
            let bytes = &self.budget.directory_bytes;
            bytes.set(bytes.get() + path.as_os_str().len());
            if bytes.get() <= limits::LAYER_DIRECTORY_PATH_BYTES_MAX {
                directories.push((path, metadata.modified));
            }
        } else {
            touch(&parent, &name, metadata.modified)?;
        }
        Ok(())
    }

    fn create(
        &self,
        parent: &OwnedFd,
        name: &Name,
        metadata: &Metadata<'_>,
        entry: &mut Entry<'_, impl Read>,
    ) -> io::Result<()> {
        let (kind, target) = (metadata.kind, Path::new(OsStr::from_bytes(&metadata.target)));
        if kind != EntryType::Directory {
            remove(parent, name)?;
        }
        match kind {
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                let flags =
                    OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                let mut file = File::from(rustix::fs::openat(
                    parent,
                    name.as_path(),
                    flags,
                    Mode::from_raw_mode(0o600),
                )?);
                self.fill(&mut file, metadata, entry)?;
            }
            EntryType::Directory => {
                match rustix::fs::mkdirat(parent, name.as_path(), Mode::from_raw_mode(0o755)) {
                    Err(rustix::io::Errno::EXIST) => replace_unless_directory(parent, name)?,
                    result => result?,
                }
            }
            EntryType::Symlink => rustix::fs::symlinkat(target, parent, name.as_path())?,
            EntryType::Link => self.link(&clean(target)?, parent, name)?,
            EntryType::Fifo => node(parent, name, FileType::Fifo, 0)?,
            EntryType::Char => node(parent, name, FileType::CharacterDevice, device(entry)?)?,
            EntryType::Block => node(parent, name, FileType::BlockDevice, device(entry)?)?,
            _ => return Err(refused(format!("unsupported entry type {kind:?}"))),
        }
        Ok(())
    }

    /// Writes the content of a regular file.
    fn fill(&self, file: &mut File, metadata: &Metadata<'_>, content: &mut impl Read) -> io::Result<()> {
        let Some(sparse) = metadata.sparse(content)? else {
            // The holes of a GNU sparse entry are not bytes of the archive.
            return self.budget.copy(content, file, metadata.kind != EntryType::GNUSparse);
        };
        for (offset, length) in sparse.runs {
            // Even a run of one byte uses a block.
            self.budget.charge(4096)?;
            file.seek(SeekFrom::Start(offset))?;
            self.budget.copy(&mut content.by_ref().take(length), file, false)?;
        }
        file.set_len(sparse.size)
    }

    /// Creates a hard link. The target may be a whiteout.
    fn link(&self, target: &Path, parent: &OwnedFd, name: &Name) -> io::Result<()> {
        let directory = self.parent(target.parent().unwrap_or(Path::new("")))?;
        let file = target.file_name().ok_or(io::ErrorKind::InvalidData)?;
        Ok(rustix::fs::linkat(&directory, file, parent, name.as_path(), AtFlags::empty())?)
    }

    /// Opens a directory in the layer, creating missing components.
    fn parent(&self, path: &Path) -> io::Result<OwnedFd> {
        self.create_directories(path, limits::LAYER_DANGLING_LINKS_MAX)
    }

    fn create_directories(&self, path: &Path, links_left: usize) -> io::Result<OwnedFd> {
        match self.open_beneath(path) {
            Err(error) if error == rustix::io::Errno::NOENT => {}
            result => return Ok(result?),
        }
        let mut current = self.open_beneath(Path::new(""))?;
        let mut walked = PathBuf::new();
        for part in path.components().filter(|part| *part != Component::RootDir) {
            walked.push(part);
            match rustix::fs::mkdirat(&current, part.as_os_str(), Mode::from_raw_mode(0o755)) {
                Ok(()) => {
                    // One short entry can imply hundreds of directories, each with an inode and a block.
                    self.budget.enter(&walked)?;
                    self.budget.charge(4096)?;
                    self.implicit.borrow_mut().insert(&walked);
                    // The mode must not depend on the node's umask.
                    rustix::fs::chmodat(
                        &current,
                        part.as_os_str(),
                        Mode::from_raw_mode(0o755),
                        AtFlags::empty(),
                    )?;
                }
                Err(rustix::io::Errno::EXIST) => {}
                Err(error) => return Err(error.into()),
            }
            current = match self.open_beneath(&walked) {
                // A symlink may precede its target in the archive, such as `lib -> usr/lib`.
                Err(rustix::io::Errno::NOENT) if links_left > 0 => {
                    self.budget.check_time()?;
                    let target = rustix::fs::readlinkat(&current, part.as_os_str(), Vec::new())?;
                    let directory = walked.parent().unwrap_or(Path::new(""));
                    self.create_directories(
                        &directory.join(OsStr::from_bytes(target.as_bytes())),
                        links_left - 1,
                    )?
                }
                opened => opened?,
            };
        }
        Ok(current)
    }

    fn open_beneath(&self, path: &Path) -> rustix::io::Result<OwnedFd> {
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        durable_file::resolve::openat2(self.root.as_fd(), path, flags, Mode::empty(), resolve)
    }

    fn set_time(&self, path: &Path, time: Duration) -> io::Result<()> {
        let parent = self.parent(path.parent().unwrap_or(Path::new("")))?;
        path.file_name().map_or(Ok(()), |name| touch(&parent, &Name::new(name.as_bytes())?, time))
    }
}

/// Strips the root, `.` and repeated slashes from a path. Rejects `..` because it never occurs in a
/// legitimate archive, even though path resolution already prevents escaping the layer.
fn clean(path: &Path) -> io::Result<PathBuf> {
    let mut clean = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(part) => clean.push(part),
            Component::RootDir | Component::CurDir => {}
            Component::ParentDir | Component::Prefix(_) => return Err(io::ErrorKind::InvalidData.into()),
        }
    }
    Ok(clean)
}

fn remove(parent: &OwnedFd, name: &Name) -> io::Result<()> {
    match rustix::fs::unlinkat(parent, name.as_path(), AtFlags::empty()) {
        Ok(()) | Err(rustix::io::Errno::NOENT) => Ok(()),
        // A file replaces a directory, which symlinks let an archive nest to any depth.
        Err(rustix::io::Errno::ISDIR) => remove_tree(&fd_path(parent).join(name.as_path())),
        Err(error) => Err(error.into()),
    }
}

fn replace_unless_directory(parent: &OwnedFd, name: &Name) -> io::Result<()> {
    let stat = rustix::fs::statat(parent, name.as_path(), AtFlags::SYMLINK_NOFOLLOW)?;
    if FileType::from_raw_mode(stat.st_mode) == FileType::Directory {
        return Ok(());
    }
    rustix::fs::unlinkat(parent, name.as_path(), AtFlags::empty())?;
    Ok(rustix::fs::mkdirat(parent, name.as_path(), Mode::from_raw_mode(0o755))?)
}

/// Hides a name of the lower layers. As in containerd, fails if this layer has the name too.
fn whiteout(parent: &OwnedFd, name: &Name) -> io::Result<()> {
    node(parent, name, FileType::CharacterDevice, 0)
}

fn set_opaque(directory: &OwnedFd) -> io::Result<()> {
    let path = fd_path(directory).join(".");
    Ok(rustix::fs::setxattr(path, "trusted.overlay.opaque", b"y", XattrFlags::empty())?)
}

fn node(parent: &OwnedFd, name: &Name, kind: FileType, device: u64) -> io::Result<()> {
    Ok(rustix::fs::mknodat(parent, name.as_path(), kind, Mode::from_raw_mode(0o600), device)?)
}

fn device(entry: &Entry<'_, impl Read>) -> io::Result<u64> {
    let header = entry.header();
    let major = header.device_major()?.ok_or(io::ErrorKind::InvalidData)?;
    let minor = header.device_minor()?.ok_or(io::ErrorKind::InvalidData)?;
    Ok(rustix::fs::makedev(major, minor))
}

fn touch(parent: &OwnedFd, name: &Name, time: Duration) -> io::Result<()> {
    let time = Timespec { tv_sec: time.as_secs().cast_signed(), tv_nsec: time.subsec_nanos().into() };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(parent, name.as_path(), &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Sets the owner, the extended attributes and the mode. Those of a hard link apply to its target too.
fn set_attributes(parent: &OwnedFd, name: &Name, metadata: &Metadata<'_>) -> io::Result<()> {
    let name = name.as_path();
    let (uid, gid) = (Uid::from_raw(metadata.uid), Gid::from_raw(metadata.gid));
    // The owner comes first, because chown clears the setuid bit and file capabilities.
    rustix::fs::chownat(parent, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
    // chmod would follow a symlink out of the layer, and a hard link can be a symlink.
    let is_symlink = if metadata.kind == EntryType::Link {
        let stat = rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
        FileType::from_raw_mode(stat.st_mode) == FileType::Symlink
    } else {
        metadata.kind == EntryType::Symlink
    };
    if is_symlink {
        return Ok(());
    }
    // Other attributes are ignored, because they could forge whiteouts or security labels.
    let allowed = ["security.capability", "system.posix_acl_", "user."];
    for (key, value) in metadata.attributes() {
        if allowed.iter().any(|prefix| key.starts_with(prefix.as_bytes())) {
            match rustix::fs::lsetxattr(
                fd_path(parent).join(name),
                OsStr::from_bytes(key),
                value,
                XattrFlags::empty(),
            ) {
                Ok(()) | Err(rustix::io::Errno::NOTSUP | rustix::io::Errno::PERM) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(rustix::fs::chmodat(parent, name, Mode::from_raw_mode(metadata.mode), AtFlags::empty())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layer_fails_when_its_cpu_time_is_used_up() {
        let mut archive = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(0);
        archive.append_data(&mut header, "file", io::empty()).unwrap();
        let (archive, directory) = (archive.into_inner().unwrap(), tempfile::tempdir().unwrap());
        let error = unpack_within(&archive[..], directory.path(), "sha256", Duration::ZERO).unwrap_err();
        assert!(error.chain().contains("too long to unpack"), "{error:?}");
    }
}
