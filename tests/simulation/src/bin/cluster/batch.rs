//! Runs seeds in batches. A worker process boots a cluster from the number of its batch and forks for each seed, so a seed means the same
//! whatever was run before it.

use std::fs;
use std::io::Write;
use std::ops::Range;
use std::path::Path;

use anyhow::{anyhow, ensure};
use kontiki::operations::files::free_bytes;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, alarm};
use simulation_tests::{Failure, Report};

use crate::cluster::Cluster;
use crate::limits::{BATCH_SEEDS, FREE_BYTES_MIN, HANG_S, STACK_BYTES};
use crate::recovery::{self, Recovery};
use crate::tree::Tree;
use crate::{log, run, system};

/// A cluster from which the seeds of a batch start.
pub trait Booted {
    fn cluster(&mut self) -> &mut Cluster;
    /// Runs a seed, from which all randomness has been seeded.
    fn play_seed(&mut self, seed: u64) -> Result<(), Failure>;
}

type Boot = Result<Box<dyn Booted>, Failure>;

/// What a worker does.
pub fn work(seeds: Range<u64>, recovery: Option<&recovery::Options>) -> anyhow::Result<()> {
    let (first, last) = (seeds.start / BATCH_SEEDS, seeds.end.saturating_sub(1) / BATCH_SEEDS);
    ensure!(first == last, "the seeds {seeds:?} are not of one batch");
    booted(first, recovery, false, move |mut cluster, directory| {
        let files = Tree::read(directory)?;
        // New files are free of the locks that this process holds on the old ones.
        for seed in seeds {
            files.write(directory)?;
            let (mut reader, mut writer) = std::io::pipe()?;
            let ForkResult::Parent { child } = system::fork()? else {
                alarm::set(HANG_S);
                _ = serde_json::to_vec(&outcome(&mut cluster, seed)).map(|line| writer.write_all(&line));
                system::exit();
            };
            drop(writer);
            let line = std::io::read_to_string(&mut reader)?;
            let line = match waitpid(child, None)? {
                WaitStatus::Exited(_, 0) => line,
                status => serde_json::to_string(&Report::failed(
                    seed,
                    Failure::new("crash", format!("{status:?}")),
                ))?,
            };
            if writeln!(std::io::stdout(), "{line}").is_err() {
                break;
            }
        }
        // Taking a cluster apart would only cost time.
        std::mem::forget(cluster);
        Ok(())
    })
}

/// Runs one seed in this process, and prints what happens.
pub fn aloud(seed: u64, recovery: Option<&recovery::Options>, history: bool) -> anyhow::Result<Report> {
    booted(seed / BATCH_SEEDS, recovery, true, move |mut cluster, directory| {
        Tree::read(directory)?.write(directory)?;
        let report = outcome(&mut cluster, seed);
        cluster.iter_mut().filter(|_| history).for_each(|booted| log::history(booted.cluster()));
        std::mem::forget(cluster);
        Ok(report)
    })
}

fn outcome(cluster: &mut Boot, seed: u64) -> Report {
    match cluster {
        Ok(cluster) => run::run(cluster.as_mut(), seed),
        Err(failure) => Report::failed(seed, failure.clone()),
    }
}

/// Boots the cluster of a batch, on a new thread: what libraries keep for each thread must not be older than the seed.
fn booted<T: Send>(
    batch: u64,
    recovery: Option<&recovery::Options>,
    loud: bool,
    then: impl FnOnce(Boot, &Path) -> anyhow::Result<T> + Send,
) -> anyhow::Result<T> {
    // What is synced to memory costs nothing.
    let directory = tempfile::tempdir_in("/dev/shm").ok();
    let directory = directory.filter(|one| free_bytes(one.path()).is_ok_and(|free| free >= FREE_BYTES_MIN));
    let directory = directory.map_or_else(tempfile::tempdir, Ok)?;
    if loud {
        log::start();
    }
    system::seed(batch);
    let simulate = || {
        alarm::set(HANG_S);
        let cluster = boot(batch, recovery, directory.path(), loud);
        alarm::cancel();
        then(cluster, directory.path())
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, simulate)?;
        thread.join().map_err(|_| anyhow!("the simulation panicked"))?
    })
}

fn boot(batch: u64, recovery: Option<&recovery::Options>, directory: &Path, loud: bool) -> Boot {
    let mut booted: Box<dyn Booted> = match recovery {
        Some(options) => {
            let booted = Recovery::boot(batch, directory, loud, options.clone());
            Box::new(booted.map_err(|why| Failure::new("boot", format!("{why:#}")))?)
        }
        None => Box::new(run::boot(batch, directory, loud)?),
    };
    if booted.cluster().world.has_used_threads() {
        return Err(Failure::new("boot", "a host has used a thread, and cannot be forked"));
    }
    // The thread of a killed host may still be exiting, and must not hold a lock during a fork.
    let is_blocking =
        |task: fs::DirEntry| fs::read(task.path().join("comm")).is_ok_and(|name| name == b"blocking\n");
    while fs::read_dir("/proc/self/task").into_iter().flatten().flatten().any(is_blocking) {
        std::thread::yield_now();
    }
    Ok(booted)
}
