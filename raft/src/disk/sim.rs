//! An in-memory disk that tracks unsynced data, and injects I/O errors and any crash that the [`Disk`]
//! contract allows.
//!
//! It is deterministic: a seed decides which data survives a crash, independent of clocks and threads.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

use super::{Disk, File};

/// The sector size in bytes, which is the unit in which torn writes are kept or lost.
const SECTOR: usize = 512;

/// How much unsynced data survives a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// All unsynced data is lost, as in a power failure.
    Nothing,
    /// All unsynced data survives, as when only the process is killed.
    Everything,
    /// The seed decides whether each write is kept, lost, truncated or kept only in some sectors. A prefix of
    /// the directory changes survives.
    Torn(u64),
}

/// Counts of the faults that actually occurred.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FaultCounts {
    /// Operations that failed with an injected error.
    pub errors: u64,
    /// Writes that failed because the disk was full.
    pub refused: u64,
    /// Unsynced writes that were lost in a crash.
    pub lost: u64,
    /// Writes that partially survived a crash.
    pub torn: u64,
}

/// A simulated disk. Clones refer to the same disk.
#[derive(Clone, Default)]
pub struct SimDisk {
    shared: Arc<Shared>,
    ignores_hangs: bool,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// Wakes writer threads when the disk stops hanging.
    moving: Condvar,
    /// Publishes the hang state and latency to async writers.
    pace: watch::Sender<Pace>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Pace {
    hanging: bool,
    latency: Duration,
}

#[derive(Default)]
struct State {
    inodes: Vec<Inode>,
    names: BTreeMap<PathBuf, usize>,
    durable_names: BTreeMap<PathBuf, usize>,
    renamings: Vec<DirectoryChange>,
    directories: BTreeSet<PathBuf>,
    locks: BTreeSet<PathBuf>,
    /// Incremented on each crash, which invalidates all open handles.
    boots: u64,
    operations: u64,
    syncs: u64,
    crash_after: Option<u64>,
    fail_after: Option<(u64, io::ErrorKind)>,
    fail_sync: bool,
    capacity: Option<u64>,
    faults: FaultCounts,
}

#[derive(Clone, Default)]
struct Inode {
    durable: Vec<u8>,
    live: Vec<u8>,
    unsynced: Vec<(u64, Vec<u8>)>,
}

/// A directory change that is not yet durable.
#[derive(Clone)]
enum DirectoryChange {
    Set(PathBuf, usize),
    Remove(PathBuf),
    Move(PathBuf, PathBuf),
}

impl DirectoryChange {
    fn apply(&self, names: &mut BTreeMap<PathBuf, usize>) {
        match self {
            Self::Set(path, inode) => drop(names.insert(path.clone(), *inode)),
            Self::Remove(path) => drop(names.remove(path)),
            Self::Move(from, to) => {
                if let Some(inode) = names.remove(from) {
                    names.insert(to.clone(), inode);
                }
            }
        }
    }

    fn concerns(&self, directory: &Path) -> bool {
        let (Self::Set(path, _) | Self::Remove(path) | Self::Move(_, path)) = self;
        path.parent() == Some(directory)
    }
}

fn not_found(path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, path.display().to_string())
}

impl State {
    /// Counts a mutating operation and returns any injected failure.
    fn operate(&mut self, boot: u64) -> io::Result<()> {
        self.alive(boot)?;
        if self.crash_after.is_some_and(|after| self.operations >= after) {
            return Err(io::Error::other("the simulated machine crashed"));
        }
        if let Some((after, kind)) = self.fail_after
            && self.operations >= after
        {
            self.fail_after = None;
            self.faults.errors += 1;
            return Err(io::Error::new(kind, "simulated I/O error"));
        }
        self.operations += 1;
        Ok(())
    }

    fn alive(&self, boot: u64) -> io::Result<()> {
        match boot == self.boots {
            true => Ok(()),
            false => Err(io::Error::other("opened before the simulated machine crashed")),
        }
    }

    fn used(&self) -> u64 {
        self.names.values().map(|inode| self.inodes[*inode].live.len() as u64).sum()
    }

    fn rename_live(&mut self, renaming: DirectoryChange) {
        renaming.apply(&mut self.names);
        self.renamings.push(renaming);
    }

    /// Fails if `bytes` additional bytes would exceed the capacity.
    fn grow(&mut self, bytes: u64) -> io::Result<()> {
        match self.capacity {
            Some(capacity) if bytes > 0 && self.used() + bytes > capacity => {
                self.faults.refused += 1;
                Err(io::Error::new(io::ErrorKind::StorageFull, "the simulated disk is full"))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn crash(&mut self, crash: Crash) {
        let mut random = Random(match crash {
            Crash::Torn(seed) => seed,
            Crash::Nothing | Crash::Everything => 0,
        });
        let kept = match crash {
            Crash::Nothing => 0,
            Crash::Everything => self.renamings.len(),
            Crash::Torn(_) => random.below(self.renamings.len() as u64 + 1) as usize,
        };
        for renaming in std::mem::take(&mut self.renamings).into_iter().take(kept) {
            renaming.apply(&mut self.durable_names);
        }
        self.names = self.durable_names.clone();
        for inode in &mut self.inodes {
            for (offset, bytes) in std::mem::take(&mut inode.unsynced) {
                let left = match crash {
                    Crash::Nothing => Survived::Nothing,
                    Crash::Everything => {
                        put(&mut inode.durable, offset, &bytes);
                        Survived::Everything
                    }
                    Crash::Torn(_) => tear(&mut inode.durable, offset, &bytes, &mut random),
                };
                self.faults.lost += u64::from(left == Survived::Nothing);
                self.faults.torn += u64::from(left == Survived::Part);
            }
            inode.live = inode.durable.clone();
        }
        self.boots += 1;
        self.locks.clear();
        self.crash_after = None;
        self.fail_after = None;
        self.fail_sync = false;
    }
}

fn put(content: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
    let (start, end) = (offset as usize, offset as usize + bytes.len());
    if content.len() < end {
        content.resize(end, 0);
    }
    content[start..end].copy_from_slice(bytes);
}

/// How much of a write survived a crash.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Survived {
    Nothing,
    Part,
    Everything,
}

/// Applies a random part of a write, to simulate a torn write.
fn tear(content: &mut Vec<u8>, offset: u64, bytes: &[u8], random: &mut Random) -> Survived {
    match random.below(4) {
        0 => Survived::Nothing,
        1 => {
            put(content, offset, bytes);
            Survived::Everything
        }
        2 => {
            put(content, offset, &bytes[..random.below(bytes.len() as u64 + 1) as usize]);
            Survived::Part
        }
        _ => {
            let mut at = 0;
            while at < bytes.len() {
                let in_sector = SECTOR - (offset as usize + at) % SECTOR;
                let end = (at + in_sector).min(bytes.len());
                if random.below(2) == 0 {
                    put(content, offset + at as u64, &bytes[at..end]);
                }
                at = end;
            }
            Survived::Part
        }
    }
}

/// A SplitMix64 generator, which is good enough to choose the data that survives a crash.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut value = self.0;
        value = (value ^ (value >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        value = (value ^ (value >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        value ^ (value >> 31)
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }
}

impl SimDisk {
    /// Simulates a crash and reboot. Synced data survives, and `crash` determines how much unsynced data
    /// survives. Existing file handles become invalid.
    pub fn crash(&self, crash: Crash) {
        self.shared.state.lock().crash(crash);
    }

    /// Returns the number of mutating operations so far: creations, writes, syncs and directory changes.
    pub fn operations(&self) -> u64 {
        self.shared.state.lock().operations
    }

    /// Returns the counts of faults that have occurred.
    pub fn faults(&self) -> FaultCounts {
        self.shared.state.lock().faults
    }

    /// Returns the number of file syncs so far.
    pub fn syncs(&self) -> u64 {
        self.shared.state.lock().syncs
    }

    /// Fails all operations from number `operations` onward, until [`crash`](Self::crash) is called.
    pub fn crash_after(&self, operations: u64) {
        self.shared.state.lock().crash_after = Some(operations);
    }

    /// Lets `operations` more operations succeed, then fails one with `kind`.
    pub fn fail_after(&self, operations: u64, kind: io::ErrorKind) {
        let mut state = self.shared.state.lock();
        state.fail_after = Some((state.operations + operations, kind));
    }

    /// Fails the next file sync.
    pub fn fail_sync(&self) {
        self.shared.state.lock().fail_sync = true;
    }

    /// Limits the total size of all files in bytes, or removes the limit with `None`. Existing data is
    /// unaffected.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.shared.state.lock().capacity = bytes;
    }

    /// Returns the total size of all files in bytes.
    pub fn used(&self) -> u64 {
        self.shared.state.lock().used()
    }

    /// Sets whether writes and syncs hang.
    pub fn hang(&self, hanging: bool) {
        self.shared.pace.send_modify(|pace| pace.hanging = hanging);
        self.shared.moving.notify_all();
    }

    /// Returns a handle to the same disk whose files never hang, for callers that cannot await
    /// [`Disk::ready`] and would block a single-threaded simulation.
    pub fn ignoring_hangs(&self) -> Self {
        Self { ignores_hangs: true, ..self.clone() }
    }

    /// Sets the latency of each write batch. Applies only to logs without a writer thread.
    pub fn set_latency(&self, latency: Duration) {
        self.shared.pace.send_modify(|pace| pace.latency = latency);
    }

    /// Flips a bit in both the durable and the cached contents of a file.
    pub fn flip_bit(&self, path: &Path, bit: u64) -> io::Result<()> {
        let mut state = self.shared.state.lock();
        let inode = *state.names.get(path).ok_or_else(|| not_found(path))?;
        let (byte, mask) = ((bit / 8) as usize, 1 << (bit % 8));
        let inode = &mut state.inodes[inode];
        for content in [&mut inode.durable, &mut inode.live] {
            if let Some(byte) = content.get_mut(byte) {
                *byte ^= mask;
            }
        }
        Ok(())
    }

    /// The files and their sizes.
    pub fn files(&self) -> BTreeMap<PathBuf, u64> {
        let state = self.shared.state.lock();
        let sizes =
            state.names.iter().map(|(path, inode)| (path.clone(), state.inodes[*inode].live.len() as u64));
        sizes.collect()
    }

    /// Returns an independent copy of the disk, without its injected faults.
    pub fn duplicate(&self) -> Self {
        let state = self.shared.state.lock();
        let copy = State {
            inodes: state.inodes.clone(),
            names: state.names.clone(),
            durable_names: state.durable_names.clone(),
            renamings: state.renamings.clone(),
            directories: state.directories.clone(),
            ..State::default()
        };
        Self {
            shared: Arc::new(Shared { state: Mutex::new(copy), ..Shared::default() }),
            ignores_hangs: false,
        }
    }

    fn operate<T>(&self, act: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.shared.state.lock();
        let boot = state.boots;
        state.operate(boot)?;
        act(&mut state)
    }

    fn file(&self, inode: usize, boot: u64) -> Arc<dyn File> {
        Arc::new(SimFile { shared: Arc::clone(&self.shared), inode, boot, ignores_hangs: self.ignores_hangs })
    }
}

impl Disk for SimDisk {
    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.shared.state.lock();
        let above = path.ancestors().filter(|path| !path.as_os_str().is_empty()).map(Path::to_owned);
        state.directories.extend(above);
        Ok(())
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        let state = self.shared.state.lock();
        if !state.directories.contains(directory) {
            return Err(not_found(directory));
        }
        let inside = state.names.keys().filter(|path| path.parent() == Some(directory));
        Ok(inside
            .filter_map(|path| path.file_name())
            .map(|name| name.to_string_lossy().into_owned())
            .collect())
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let (inode, boot) = self.operate(|state| {
            if !path.parent().is_some_and(|parent| state.directories.contains(parent)) {
                return Err(not_found(path));
            }
            state.inodes.push(Inode::default());
            let inode = state.inodes.len() - 1;
            state.rename_live(DirectoryChange::Set(path.to_owned(), inode));
            Ok((inode, state.boots))
        })?;
        Ok(self.file(inode, boot))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let state = self.shared.state.lock();
        let inode = *state.names.get(path).ok_or_else(|| not_found(path))?;
        Ok(self.file(inode, state.boots))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.operate(|state| {
            if !state.names.contains_key(from) {
                return Err(not_found(from));
            }
            state.rename_live(DirectoryChange::Move(from.to_owned(), to.to_owned()));
            Ok(())
        })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.operate(|state| {
            if !state.names.contains_key(path) {
                return Err(not_found(path));
            }
            state.rename_live(DirectoryChange::Remove(path.to_owned()));
            Ok(())
        })
    }

    fn sync_dir(&self, directory: &Path) -> io::Result<()> {
        self.operate(|state| {
            let (durable, pending) = std::mem::take(&mut state.renamings)
                .into_iter()
                .partition(|item: &DirectoryChange| item.concerns(directory));
            let durable: Vec<DirectoryChange> = durable;
            state.renamings = pending;
            durable.iter().for_each(|renaming| renaming.apply(&mut state.durable_names));
            Ok(())
        })
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        let mut state = self.shared.state.lock();
        if !state.locks.insert(path.to_owned()) {
            return Err(io::Error::new(io::ErrorKind::WouldBlock, "locked"));
        }
        Ok(Box::new(Guard { shared: Arc::clone(&self.shared), path: path.to_owned(), boot: state.boots }))
    }

    fn free_bytes(&self, _directory: &Path) -> io::Result<u64> {
        let state = self.shared.state.lock();
        Ok(state.capacity.map_or(u64::MAX, |capacity| capacity.saturating_sub(state.used())))
    }

    fn ready(&self) -> BoxFuture<'static, ()> {
        let mut pace = self.shared.pace.subscribe();
        Box::pin(async move {
            loop {
                let latency = match pace.wait_for(|pace| !pace.hanging).await {
                    Ok(pace) => pace.latency,
                    Err(_) => return,
                };
                if latency.is_zero() {
                    return;
                }
                tokio::time::sleep(latency).await;
                // The disk may have started hanging during the sleep. Writing now would block all tasks on
                // this thread.
                if !pace.borrow().hanging {
                    return;
                }
            }
        })
    }
}

/// Releases a file lock on drop, unless a crash already released it.
struct Guard {
    shared: Arc<Shared>,
    path: PathBuf,
    boot: u64,
}

impl Drop for Guard {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        if state.boots == self.boot {
            state.locks.remove(&self.path);
        }
    }
}

struct SimFile {
    shared: Arc<Shared>,
    inode: usize,
    boot: u64,
    ignores_hangs: bool,
}

impl SimFile {
    fn operate<T>(&self, act: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.shared.state.lock();
        while !self.ignores_hangs && self.shared.pace.borrow().hanging {
            self.shared.moving.wait(&mut state);
        }
        state.operate(self.boot)?;
        act(&mut state)
    }

    fn write(state: &mut State, inode: usize, offset: u64, bytes: Vec<u8>) -> io::Result<()> {
        let end = offset + bytes.len() as u64;
        state.grow(end.saturating_sub(state.inodes[inode].live.len() as u64))?;
        let inode = &mut state.inodes[inode];
        put(&mut inode.live, offset, &bytes);
        inode.unsynced.push((offset, bytes));
        Ok(())
    }
}

impl File for SimFile {
    fn size(&self) -> io::Result<u64> {
        let state = self.shared.state.lock();
        state.alive(self.boot)?;
        Ok(state.inodes[self.inode].live.len() as u64)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let state = self.shared.state.lock();
        state.alive(self.boot)?;
        let content = state.inodes[self.inode].live.get(offset as usize..).unwrap_or_default();
        let read = content.len().min(buffer.len());
        buffer[..read].copy_from_slice(&content[..read]);
        Ok(read)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.operate(|state| Self::write(state, self.inode, offset, bytes.to_vec()))
    }

    fn preallocate(&self, size: u64) -> io::Result<()> {
        self.operate(|state| {
            let from = state.inodes[self.inode].live.len() as u64;
            match size.saturating_sub(from) {
                0 => Ok(()),
                more => Self::write(state, self.inode, from, vec![0; more as usize]),
            }
        })
    }

    fn sync(&self) -> io::Result<()> {
        let due = {
            let mut state = self.shared.state.lock();
            if std::mem::take(&mut state.fail_sync) {
                state.fail_after = Some((state.operations, io::ErrorKind::Other));
            }
            state.fail_after.is_some()
        };
        let synced = self.operate(|state| {
            state.syncs += 1;
            let inode = &mut state.inodes[self.inode];
            for (offset, bytes) in std::mem::take(&mut inode.unsynced) {
                put(&mut inode.durable, offset, &bytes);
            }
            Ok(())
        });
        let mut state = self.shared.state.lock();
        if synced.is_err() && due && state.fail_after.is_none() {
            // Like Linux after a failed fsync, mark the unwritten data as clean. It stays readable but never
            // becomes durable.
            state.inodes[self.inode].unsynced.clear();
        }
        synced
    }
}
