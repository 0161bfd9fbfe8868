//! Runs seeds in batches. A worker process boots a cluster from the number of its batch and forks for each seed, so a seed means the same
//! whatever was run before it.

use std::io::{BufRead, BufReader, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, anyhow, ensure};
use api::known_bugs::{self, Bug};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, alarm};
use parking_lot::Mutex;

use crate::cluster::{Cluster, Failure};
use crate::limits::{BATCH_SEEDS, HANG_S, STACK_BYTES};
use crate::run::{self, Report};
use crate::{log, system};

/// Runs seeds in `jobs` workers, and hands each report to `take`, until that returns false.
pub fn each(
    seeds: Range<u64>,
    bug: Option<Bug>,
    jobs: usize,
    take: impl FnMut(Report) -> bool + Send,
) -> anyhow::Result<()> {
    let (left, take, is_done) = (Mutex::new(seeds), Mutex::new(take), AtomicBool::new(false));
    let next = || {
        let mut left = left.lock();
        let batch = left.start..left.end.min((left.start / BATCH_SEEDS + 1) * BATCH_SEEDS);
        left.start = batch.end;
        (!batch.is_empty() && !is_done.load(Ordering::Relaxed)).then_some(batch)
    };
    let work = || -> anyhow::Result<()> {
        while let Some(batch) = next() {
            let goes_on = in_worker(batch, bug, |report| (take.lock())(report))?;
            is_done.fetch_or(!goes_on, Ordering::Relaxed);
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..jobs.max(1)).map(|_| scope.spawn(work)).collect();
        workers.into_iter().try_for_each(|worker| worker.join().map_err(|_| anyhow!("a thread panicked"))?)
    })
}

/// Says whether `take` wants more.
fn in_worker(
    seeds: Range<u64>,
    bug: Option<Bug>,
    mut take: impl FnMut(Report) -> bool,
) -> anyhow::Result<bool> {
    let mut command = Command::new(std::env::current_exe().context("finding this program")?);
    command.args([
        "--worker",
        &format!("--seed={}", seeds.start),
        &format!("--seeds={}", seeds.end - seeds.start),
    ]);
    command.args(bug.map(|bug| format!("--bug={bug:?}")));
    let mut worker = command.stdout(Stdio::piped()).spawn().context("starting a worker")?;
    let lines = BufReader::new(worker.stdout.take().context("the output of a worker")?).lines();
    let mut goes_on = true;
    // Once the pipe is closed, the worker ends at its next report.
    for line in lines {
        goes_on = take(serde_json::from_str(&line?).context("reading a report")?);
        if !goes_on {
            break;
        }
    }
    let status = worker.wait()?;
    ensure!(status.success() || !goes_on, "the worker for the seeds {seeds:?} failed: {status}");
    Ok(goes_on)
}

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
