//! Transfers the final changes of a volume move as small blocks. restic's chunks are about 1 MiB, so
//! scattered writes would change nearly all of them.
//!
//! The source node hashes the volume's blocks before the first restic pass ([`Baseline`]) and later sends the
//! blocks that changed. The first pass may have captured a write that was later reverted, so the target node
//! verifies every block it keeps in a changed file, and the metadata of all files. The target creates only
//! directories and regular files. Any other change fails verification, and the move falls back to a full
//! restic pass.
//!
//! A delta is a [`Header`] as one line of JSON, followed by a record for each block of each changed file:
//!
//! | first byte | remainder |
//! |---|---|
//! | 0 | the hash of a block that the target should have |
//! | 1 | the content of the block |

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, Metadata, Permissions},
    io::{self, BufRead as _, BufReader, BufWriter, Read as _, Seek as _, Write as _},
    os::{
        fd::AsRawFd as _,
        unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, fchown},
    },
    path::{Path, PathBuf},
};

use aws_lc_rs::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use durable_file::resolve::openat2;
use jiff::Timestamp;
use rustix::{
    fs::{FileType, Mode, OFlags, ResolveFlags, getxattr, listxattr, readlinkat, syncfs},
    io::Errno,
};
use serde::{Deserialize, Serialize};

use super::{consistency::SLACK, space::Reserve};
use crate::{
    limits,
    sys::{snapshot, tree},
};

/// Delta block size, which matches PostgreSQL's page size.
const BLOCK_BYTES: usize = 8192;
const HASH_BYTES: usize = 16;
/// Changed files up to this size are sent in full, because lock files and free space maps often revert to
/// earlier contents.
const SMALL_FILE_BYTES: u64 = 1 << 20;
/// The kernel's size limit for an extended attribute value and for the list of attribute names.
const XATTR_BYTES_MAX: usize = 65536;
/// The approximate size of an [`Entry`] without its path and details.
const ENTRY_BYTES: usize = 200;
const INSIDE: ResolveFlags =
    ResolveFlags::BENEATH.union(ResolveFlags::NO_SYMLINKS).union(ResolveFlags::NO_XDEV);

/// The block hashes and file versions of a volume, recorded before the first restic pass of a volume move.
pub(super) struct Baseline {
    key: [u8; 16],
    /// A Unix timestamp, in seconds, from shortly before the volume was read.
    settled: i64,
    hashes: File,
    files: BTreeMap<String, BaselineFile>,
}

struct BaselineFile {
    /// The file's inode number and timestamps, or `None` if finding them unchanged later would not prove that
    /// the target node has the same content.
    version: Option<FileVersion>,
    first_hash: u64,
    hash_count: u64,
}

/// The inode number, the modification time and the change time.
type FileVersion = (u64, i64, i64, i64);
/// Volume entries keyed by path, such as `./a/b`. A directory sorts before its contents.
type Entries = BTreeMap<String, Entry>;

#[derive(Serialize, Deserialize)]
struct Header {
    key: [u8; 16],
    entries: Entries,
    changed: BTreeSet<String>,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct Entry {
    mode: u32,
    owner: (u32, u32),
    modified: (i64, i32),
    size: u64,
    /// The device number, link target, first hard link and extended attributes. Used only for comparison.
    details: String,
}

impl Baseline {
    /// Reads a volume that may be in use, and stores its hashes in an empty file.
    pub(super) fn read(path: &Path, hashes: File, reserve: Reserve) -> io::Result<Self> {
        let settled = (Timestamp::now() - SLACK).as_second();
        let mut key = [0; 16];
        aws_lc_rs::rand::fill(&mut key).map_err(io::Error::other)?;
        let (root, hasher) = (File::open(path)?, Hasher::new(&key));
        let (mut files, mut count, mut buffer) = (BTreeMap::new(), 0, [0; BLOCK_BYTES]);
        let mut output = Spool::buffered(hashes, reserve);
        for (name, entry) in scan(&root)?.into_iter().filter(|(_, entry)| entry.is_file()) {
            // If a file vanishes or shrinks while it is hashed, some of its blocks get no hash. The delta
            // always includes such blocks.
            let Ok(file) = open(&root, &name, false) else { continue };
            let (metadata, first_hash) = (file.metadata()?, count);
            for (offset, length) in blocks(entry.size) {
                let block = &mut buffer[..length];
                if entry.size <= SMALL_FILE_BYTES || file.read_exact_at(block, offset).is_err() {
                    break;
                }
                output.write_all(&hasher.hash(block))?;
                count += 1;
            }
            // If the file was written recently, another write might not change its timestamps.
            let version = (metadata.mtime() < settled).then_some(version_of(&metadata));
            files.insert(name, BaselineFile { version, first_hash, hash_count: count - first_hash });
        }
        // A write to a dirty memory-mapped page changes no timestamp. Flush such pages after the versions are
        // recorded, so that each write either precedes the first pass or changes the file's version.
        snapshot::sync(path)?;
        Ok(Self { key, settled, hashes: output.into_inner()?.file, files })
    }

    /// Marks files as changed if an ancestor directory may have been renamed during the first restic pass of
    /// the move, in which case restic read different files at those paths. A rename updates the ctime of the
    /// directory and its parent, but not of its contents.
    pub(super) fn invalidate_renamed(mut self, path: &Path) -> io::Result<Self> {
        let (root, settled) = (File::open(path)?, self.settled);
        let is_settled = |name: &str| {
            resolve(&root, name)
                .and_then(|handle| handle.metadata())
                .is_ok_and(|found| found.ctime() < settled)
        };
        let (mut cache, mut bytes) = (BTreeMap::<&str, bool>::new(), 0_u64);
        for (name, file) in &mut self.files {
            let ancestors = name.match_indices('/').map(|(end, _)| &name[..end]);
            let states: Vec<bool> =
                ancestors.map(|dir| *cache.entry(dir).or_insert_with(|| is_settled(dir))).collect();
            if states.windows(2).any(|pair| !pair[0] && !pair[1]) && file.version.take().is_some() {
                // If too much data is affected, fail so that the move falls back to a full pass. A full pass
                // compares inodes, so it does not have to read these files while the pod is down.
                bytes += file.hash_count * BLOCK_BYTES as u64;
                ensure(bytes <= limits::DELTA_BYTES_MAX as u64, name, "too much data may have been renamed")?;
            }
        }
        drop(cache);
        Ok(self)
    }

    /// Writes the changes since the baseline to the empty file `delta`, then rewinds the file. The volume
    /// must no longer be in use.
    pub(super) fn diff(&self, path: &Path, delta: File, reserve: Reserve) -> io::Result<File> {
        let (root, hasher) = (File::open(path)?, Hasher::new(&self.key));
        let mut header = Header { key: self.key, entries: scan(&root)?, changed: BTreeSet::new() };
        for (name, _) in header.entries.iter().filter(|(_, entry)| entry.is_file()) {
            let version = version_of(&resolve(&root, name)?.metadata()?);
            if self.files.get(name).is_none_or(|before| before.version != Some(version)) {
                header.changed.insert(name.clone());
            }
        }
        let (mut output, mut sent, mut buffer) = (Spool::buffered(delta, reserve), 0, [0; BLOCK_BYTES]);
        serde_json::to_writer(&mut output, &header)?;
        output.write_all(b"\n")?;
        for name in &header.changed {
            let file = open(&root, name, false)?;
            let (first, count) = self.files.get(name).map_or((0, 0), |old| (old.first_hash, old.hash_count));
            let mut hashes = BufReader::new(&self.hashes);
            hashes.seek(io::SeekFrom::Start(first * HASH_BYTES as u64))?;
            let mut hashes = hashes.take(count * HASH_BYTES as u64);
            for (offset, length) in blocks(header.entries[name].size) {
                let (block, mut hash) = (&mut buffer[..length], [0; HASH_BYTES]);
                file.read_exact_at(block, offset)?;
                let is_changed = hashes.read_exact(&mut hash).is_err() || hash != hasher.hash(block);
                let record = if is_changed { &*block } else { hash.as_slice() };
                sent += record.len();
                ensure(sent <= limits::DELTA_BYTES_MAX, name, "too much data has changed")?;
                output.write_all(&[u8::from(is_changed)])?;
                output.write_all(record)?;
            }
        }
        let mut delta = output.into_inner()?.file;
        delta.rewind()?;
        Ok(delta)
    }
}

/// A temporary file that does not grow into the disk's reserve.
struct Spool {
    file: File,
    reserve: Reserve,
}

impl Spool {
    fn buffered(file: File, reserve: Reserve) -> BufWriter<Self> {
        BufWriter::with_capacity(32 * BLOCK_BYTES, Self { file, reserve })
    }
}

impl io::Write for Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.reserve.check(&path_of(&self.file), bytes.len() as u64)?;
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Durably applies an untrusted delta to the volume copy that is staged on the target node. On error, the
/// copy's contents are unspecified.
pub(super) fn apply(path: &Path, delta: File, reserve: Reserve) -> io::Result<()> {
    // Each block of the delta may extend a file or fill a hole.
    reserve.check(path, delta.metadata()?.len())?;
    let (root, mut input, mut line) = (File::open(path)?, BufReader::new(delta), Vec::new());
    // Lock the directory. This thread keeps running if its task is canceled, and a later restore of the same
    // directory must wait until it finishes.
    root.lock()?;
    input.rewind()?;
    input.by_ref().take(limits::DELTA_METADATA_BYTES_MAX as u64).read_until(b'\n', &mut line)?;
    let Header { key, entries, changed } = api::json::from_slice(&line)?;
    for (name, old) in scan(&root)?.iter().rev() {
        if entries.get(name).is_none_or(|new| new.kind() != old.kind()) {
            in_parent(&root, name, tree::remove)?;
        }
    }
    let hasher = Hasher::new(&key);
    for (name, entry) in &entries {
        if entry.kind() == FileType::Directory && resolve(&root, name).is_err() {
            in_parent(&root, name, |path| fs::create_dir(path))?;
        } else if changed.contains(name) {
            if resolve(&root, name).is_err() {
                in_parent(&root, name, |path| File::create_new(path).map(drop))?;
            }
            let file = open(&root, name, true)?;
            ensure(patch(&file, entry.size, &hasher, &mut input)?, name, "a block differs from the source")?;
            entry.set_on(&file)?;
        }
    }
    for (name, entry) in entries.iter().filter(|(_, entry)| entry.kind() == FileType::Directory) {
        entry.set_on(&File::from(openat2(
            &root,
            name.as_str(),
            OFlags::DIRECTORY | OFlags::CLOEXEC,
            Mode::empty(),
            INSIDE,
        )?))?;
    }
    let result = scan(&root)?;
    for name in entries.keys().chain(result.keys()) {
        ensure(entries.get(name) == result.get(name), name, "the metadata differs from the source")?;
    }
    // Sync through `root`, which was opened before the writes. A descriptor opened after a write error may
    // not report that error.
    Ok(syncfs(&root)?)
}

/// Applies the delta's block records to a file. Returns whether all blocks omitted from the delta have the
/// expected hash.
fn patch(file: &File, size: u64, hasher: &Hasher, input: &mut BufReader<File>) -> io::Result<bool> {
    let (mut old, mut new, mut is_changed) = ([0_u8; BLOCK_BYTES], [0_u8; BLOCK_BYTES], [0_u8]);
    file.set_len(size)?;
    for (offset, length) in blocks(size) {
        file.read_exact_at(&mut old[..length], offset)?;
        input.read_exact(&mut is_changed)?;
        if is_changed == [0] {
            input.read_exact(&mut new[..HASH_BYTES])?;
            if new[..HASH_BYTES] != hasher.hash(&old[..length]) {
                return Ok(false);
            }
        } else {
            input.read_exact(&mut new[..length])?;
            // Skipping unchanged blocks preserves holes in sparse files.
            if new[..length] != old[..length] {
                file.write_all_at(&new[..length], offset)?;
            }
        }
    }
    Ok(true)
}

impl Entry {
    fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }

    fn is_file(&self) -> bool {
        self.kind() == FileType::RegularFile
    }

    fn set_on(&self, file: &File) -> io::Result<()> {
        fchown(file, Some(self.owner.0), Some(self.owner.1))?;
        file.set_permissions(Permissions::from_mode(self.mode & 0o7777))?;
        let modified = Timestamp::new(self.modified.0, self.modified.1).map_err(|_| Errno::RANGE)?;
        file.set_modified(modified.into())
    }
}

/// Hashes blocks with GMAC, a keyed universal hash that is ten times as fast as SHA-256 on CPUs without SHA
/// instructions. A pod cannot construct a collision, because it sees neither the random key nor any hash. For
/// the same reason, the nonce can be constant.
struct Hasher(LessSafeKey);

impl Hasher {
    fn new(key: &[u8; 16]) -> Self {
        Self(LessSafeKey::new(UnboundKey::new(&AES_128_GCM, key).expect("the key has 128 bits")))
    }

    fn hash(&self, block: &[u8]) -> [u8; HASH_BYTES] {
        let nonce = Nonce::assume_unique_for_key([0; 12]);
        let tag = self.0.seal_in_place_separate_tag(nonce, Aad::from(block), &mut []);
        tag.expect("a block is within GCM's limit").as_ref().try_into().expect("the tag has 128 bits")
    }
}

/// Lists a volume. Like restic, it omits sockets.
fn scan(root: &File) -> io::Result<Entries> {
    let (mut entries, mut pending) = (Entries::new(), BTreeSet::from([".".to_owned()]));
    let (mut first_links, mut metadata_bytes, mut data_bytes) = (BTreeMap::new(), 0, 0_u64);
    let mut buffer = vec![0_u8; 2 * XATTR_BYTES_MAX];
    while let Some(name) = pending.pop_first() {
        let handle = match resolve(root, &name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            handle => handle?,
        };
        let (metadata, path) = (handle.metadata()?, path_of(&handle));
        let mut details = format!("{} {:?}", metadata.rdev(), xattrs(&path, &mut buffer)?);
        match FileType::from_raw_mode(metadata.mode()) {
            FileType::Socket => continue,
            FileType::Symlink => details += &format!("{:?}", readlinkat(&handle, c"", Vec::new())?),
            FileType::Directory => {
                for child in fs::read_dir(&path)? {
                    let child =
                        child?.file_name().into_string().map_err(|_| io::ErrorKind::InvalidFilename)?;
                    metadata_bytes += ENTRY_BYTES + name.len() + child.len();
                    ensure(metadata_bytes <= limits::DELTA_METADATA_BYTES_MAX, &name, "too many files")?;
                    pending.insert(format!("{name}/{child}"));
                }
            }
            _ if metadata.nlink() > 1 => {
                let first: &String = first_links.entry(metadata.ino()).or_insert_with(|| name.clone());
                details.push_str(first);
            }
            _ => {}
        }
        let size = if metadata.is_file() { metadata.len() } else { 0 };
        metadata_bytes += details.len();
        data_bytes = data_bytes.saturating_add(size);
        let fits = metadata_bytes <= limits::DELTA_METADATA_BYTES_MAX
            && data_bytes <= limits::DELTA_VOLUME_BYTES_MAX;
        ensure(fits, &name, "the volume is too large")?;
        let (owner, modified) =
            ((metadata.uid(), metadata.gid()), (metadata.mtime(), metadata.mtime_nsec() as i32));
        entries.insert(name, Entry { mode: metadata.mode(), owner, modified, size, details });
    }
    Ok(entries)
}

fn xattrs(path: &Path, buffer: &mut [u8]) -> io::Result<BTreeMap<String, String>> {
    let (names, value) = buffer.split_at_mut(XATTR_BYTES_MAX);
    let length = match listxattr(path, &mut *names) {
        Err(Errno::OPNOTSUPP) => 0,
        length => length?,
    };
    let (mut found, mut total) = (BTreeMap::new(), 0);
    for name in names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let length = getxattr(path, name, &mut *value)?;
        total += length;
        if total > XATTR_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        found.insert(name.escape_ascii().to_string(), value[..length].escape_ascii().to_string());
    }
    Ok(found)
}

/// Returns a handle for an entry of the volume, without following a link or opening a device.
fn resolve(root: &File, name: &str) -> io::Result<File> {
    Ok(openat2(root, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty(), INSIDE)?.into())
}

fn open(root: &File, name: &str, is_writable: bool) -> io::Result<File> {
    let handle = resolve(root, name)?;
    ensure(handle.metadata()?.is_file(), name, "not a regular file")?;
    File::options().read(true).write(is_writable).open(path_of(&handle))
}

/// Creates or removes an entry of the volume. `action` must not follow a link in the last component of its
/// path.
fn in_parent(root: &File, name: &str, action: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    let parts = name.rsplit_once('/').filter(|(_, child)| !matches!(*child, "" | "." | ".."));
    let (parent, child) = parts.ok_or(io::ErrorKind::InvalidFilename)?;
    let parent = resolve(root, parent)?;
    ensure(parent.metadata()?.is_dir(), name, "the parent is not a directory")?;
    action(&path_of(&parent).join(child))
}

fn path_of(handle: &File) -> PathBuf {
    format!("/proc/self/fd/{}", handle.as_raw_fd()).into()
}

fn version_of(metadata: &Metadata) -> FileVersion {
    (metadata.ino(), metadata.mtime(), metadata.ctime(), metadata.ctime_nsec())
}

/// The offset and length of each block of a file.
fn blocks(size: u64) -> impl Iterator<Item = (u64, usize)> {
    (0..size)
        .step_by(BLOCK_BYTES)
        .map(move |offset| (offset, (size - offset).min(BLOCK_BYTES as u64) as usize))
}

fn ensure(condition: bool, name: &str, problem: &str) -> io::Result<()> {
    if condition { Ok(()) } else { Err(io::Error::other(format!("{name:.200}: {problem}"))) }
}
