//! Runs seeds in batches. A worker process boots a cluster from the number of its batch and forks for each seed, so a seed means the same
//! whatever was run before it.

use std::io::Write;
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::{anyhow, ensure};
use api::known_bugs::{self, Bug};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, alarm};
use simulation_tests::{Failure, Report};

use crate::cluster::Cluster;
use crate::limits::{BATCH_SEEDS, HANG_S, STACK_BYTES};
use crate::{log, run, system};

/// What a worker does.
pub fn work(seeds: Range<u64>, bug: Option<Bug>) -> anyhow::Result<()> {
    let (first, last) = (seeds.start / BATCH_SEEDS, seeds.end.saturating_sub(1) / BATCH_SEEDS);
    ensure!(first == last, "the seeds {seeds:?} are not of one batch");
    booted(first, bug, false, move |mut cluster, directory| {
        let files = read_tree(directory)?;
        // New files are free of the locks that this process holds on the old ones.
        for seed in seeds {
            restore_tree(directory, &files)?;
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
pub fn aloud(seed: u64, bug: Option<Bug>, history: bool) -> anyhow::Result<Report> {
    booted(seed / BATCH_SEEDS, bug, true, move |mut cluster, directory| {
        restore_tree(directory, &read_tree(directory)?)?;
        let report = outcome(&mut cluster, seed);
        cluster.iter_mut().filter(|_| history).for_each(log::history);
        std::mem::forget(cluster);
        Ok(report)
    })
}

fn outcome(cluster: &mut Result<Cluster, Failure>, seed: u64) -> Report {
    match cluster {
        Ok(cluster) => run::run(cluster, seed),
        Err(failure) => Report::failed(seed, failure.clone()),
    }
}

/// Boots the cluster of a batch, on a new thread: what libraries keep for each thread must not be older than the seed.
fn booted<T: Send>(
    batch: u64,
    bug: Option<Bug>,
    loud: bool,
    then: impl FnOnce(Result<Cluster, Failure>, &Path) -> anyhow::Result<T> + Send,
) -> anyhow::Result<T> {
    // What is synced to memory costs nothing.
    let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())?;
    known_bugs::switch(bug);
    if loud {
        log::start();
    }
    system::seed(batch);
    let simulate = || {
        alarm::set(HANG_S);
        let cluster = run::boot(batch, directory.path(), loud);
        alarm::cancel();
        then(cluster, directory.path())
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, simulate)?;
        thread.join().map_err(|_| anyhow!("the simulation panicked"))?
    })
}

/// Directories and files, with the content of the files.
type Tree = Vec<(PathBuf, Option<Vec<u8>>)>;

/// The few files that servers keep on a real disk: keys, and who a member is.
fn read_tree(directory: &Path) -> std::io::Result<Tree> {
    let mut tree = vec![(directory.to_owned(), None)];
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        match path.is_dir() {
            true => tree.extend(read_tree(&path)?),
            false => tree.push((path.clone(), Some(std::fs::read(path)?))),
        }
    }
    Ok(tree)
}

fn restore_tree(directory: &Path, tree: &Tree) -> std::io::Result<()> {
    std::fs::remove_dir_all(directory)?;
    tree.iter().try_for_each(|(path, content)| match content {
        Some(content) => std::fs::write(path, content),
        None => std::fs::create_dir(path),
    })
}
