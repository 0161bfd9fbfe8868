//! Isolates runs from each other: a cluster boots once on a new thread, and each run is a fork of that
//! process.

use std::{
    fs,
    io::{self, Write as _},
    marker::PhantomData,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
};

use nix::{
    sys::{
        signal::Signal,
        wait::{WaitStatus, waitpid},
    },
    unistd::{ForkResult, alarm},
};
use operations::files::free_bytes;
use rand::{TryRngCore as _, rngs::OsRng};
use serde::{Serialize, de::DeserializeOwned};

use super::{
    Cluster, Failure, Tree,
    limits::{FREE_BYTES_MIN, HANG_S, STACK_BYTES},
    panicked, system,
};

/// Seeds the randomness of the whole process, and calls `simulate` with a temporary directory. No other
/// thread may be active.
///
/// `simulate` runs on a new thread, so that no library's thread-local state predates the seed. It cannot
/// borrow from the caller, because after a fork glibc reuses the stacks of all other threads for new threads.
pub fn isolate<T: Send>(seed: u64, simulate: impl FnOnce(&Path) -> T + Send + 'static) -> Result<T, Failure> {
    // Prefer tmpfs, where fsync takes no time.
    let directory = tempfile::tempdir_in("/dev/shm").ok();
    let directory = directory.filter(|one| free_bytes(one.path()).is_ok_and(|free| free >= FREE_BYTES_MIN));
    let directory = directory.map_or_else(tempfile::tempdir, Ok).map_err(Failure::setup)?;
    let [first, second] = [seed; 2].map(|seed| {
        system::seed(seed);
        OsRng.try_next_u64().ok()
    });
    if first != second {
        return Err(Failure::setup("add `kontiki::simulation::install!();` to this test binary"));
    }
    system::seed(seed);
    // Setting the seed source fails if ahash has already been used. In that case, runs are still reproducible
    // within this process.
    _ = ahash::random_state::set_random_source(HasherSeeds);
    alarm::set(HANG_S);
    let outcome = std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
        let thread = thread.spawn_scoped(scope, || simulate(directory.path())).map_err(Failure::setup)?;
        thread.join().map_err(|_| panicked())
    });
    alarm::cancel();
    outcome
}

/// A fixed seed source for ahash. The kube-rs caches use ahash, whose default seeds depend on memory
/// addresses.
struct HasherSeeds;

impl ahash::random_state::RandomSource for HasherSeeds {
    fn gen_hasher_seed(&self) -> usize {
        0
    }
}

/// Returns a result from a forked process that calls `std::process::exit`.
pub(crate) struct Exit<T>(io::PipeWriter, PhantomData<T>);

impl<T: Serialize> Exit<T> {
    pub(crate) fn handle(self, result: impl FnOnce() -> T + Send + 'static) {
        let writer = self.0;
        system::on_exit(Box::new(move || send(writer, &Ok(result()))));
    }
}

fn send<T: Serialize>(mut writer: io::PipeWriter, result: &Result<T, Failure>) -> ! {
    _ = serde_json::to_vec(result).map(|json| writer.write_all(&json));
    system::exit()
}

/// The state from which each run starts.
pub struct Checkpoint {
    directory: PathBuf,
    files: Tree,
}

impl Checkpoint {
    /// Saves the files of a booted cluster. Call it within [`isolate`].
    pub fn new(cluster: &Cluster, directory: &Path) -> Result<Self, Failure> {
        if cluster.world.has_used_threads() {
            return Err(Failure::setup("a host called `spawn_blocking` while booting, and cannot be forked"));
        }
        // The thread of a killed host may still be exiting, and must not hold a lock during a fork.
        let is_blocking =
            |task: fs::DirEntry| fs::read(task.path().join("comm")).is_ok_and(|name| name == b"blocking\n");
        while fs::read_dir("/proc/self/task").into_iter().flatten().flatten().any(is_blocking) {
            std::thread::yield_now();
        }
        alarm::cancel();
        Ok(Self { directory: directory.to_owned(), files: Tree::read(directory).map_err(Failure::setup)? })
    }

    /// Calls `run` in a forked child process and returns the result. The child's memory changes are
    /// discarded.
    pub fn fork<T: Serialize + DeserializeOwned>(&self, run: impl FnOnce() -> T) -> Result<T, Failure> {
        self.fork_with_exit(|_| run())
    }

    /// Like [`fork`](Self::fork), but `run` can supply a result for a call to `std::process::exit`.
    pub(crate) fn fork_with_exit<T: Serialize + DeserializeOwned>(
        &self,
        run: impl FnOnce(Exit<T>) -> T,
    ) -> Result<T, Failure> {
        // Recreate the cluster's files, so that the file locks held by this parent process do not block the
        // forked child.
        self.files.write(&self.directory).map_err(Failure::setup)?;
        let (reader, writer) = io::pipe().map_err(Failure::setup)?;
        let exit = Exit(writer.try_clone().map_err(Failure::setup)?, PhantomData);
        let ForkResult::Parent { child } = system::fork().map_err(Failure::setup)? else {
            alarm::set(HANG_S);
            send(writer, &catch_unwind(AssertUnwindSafe(|| run(exit))).map_err(|_| panicked()));
        };
        drop((writer, exit));
        let json = io::read_to_string(reader).map_err(Failure::setup)?;
        match waitpid(child, None).map_err(Failure::setup)? {
            WaitStatus::Exited(_, 0) => {
                api::json::from_str(&json).map_err(|why| Failure::new("crash", why))?
            }
            WaitStatus::Signaled(_, Signal::SIGALRM, _) => Err(Failure::new(
                "hang",
                format!("no result after {HANG_S} s of real time; a task may block or spin"),
            )),
            status => Err(Failure::new("crash", format!("{status:?}"))),
        }
    }
}
