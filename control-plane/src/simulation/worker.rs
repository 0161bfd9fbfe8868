//! Runs a simulation in a child process, because seeding and forking are unsafe while other tests run on
//! other threads.
//!
//! The child runs only the calling test. It reads the results of that test's earlier simulations from a file
//! and writes its own result back.

use std::{
    cell::RefCell,
    env, fs, io,
    ops::Range,
    path::Path,
    process::{Command, Stdio},
};

use nix::sys::{prctl::set_pdeathsig, signal::Signal};

use super::{Report, engine::Failure};

pub(super) const SEED: &str = "KONTIKI_SEED";
pub(super) const PLAN: &str = "KONTIKI_PLAN";
const RESULTS_FILE: &str = "KONTIKI_SIMULATION_RESULTS";

type Verdict = Result<(), Report>;

thread_local! {
    /// The results of the current test's simulations so far.
    static RESULTS: RefCell<Vec<Verdict>> = const { RefCell::new(Vec::new()) };
}

pub(super) fn run(simulate: impl FnOnce() -> Verdict) -> Verdict {
    let mut results = RESULTS.take();
    let verdict = match env::var_os(RESULTS_FILE) {
        Some(file) => in_child(Path::new(&file), results.len(), simulate),
        None => in_parent(&results),
    };
    let verdict = verdict.unwrap_or_else(|why| Err(Failure::setup(why).into()));
    results.push(verdict.clone());
    RESULTS.set(results);
    verdict.map_err(|mut report| {
        let seed = report.seed.map(|seed| format!("{SEED}={seed}"));
        report.replay = seed.or(report.plan.map(|plan| format!("{PLAN}={plan}"))).map(replay_command);
        report
    })
}

/// Returns whether the user selected seeds or plans, which turns on verbose output.
pub(super) fn is_verbose() -> bool {
    [SEED, PLAN].iter().any(|variable| env::var_os(variable).is_some())
}

/// Reads a number or a range from an environment variable.
pub(super) fn requested(variable: &str) -> Result<Option<Range<u64>>, Failure> {
    let Ok(text) = env::var(variable) else { return Ok(None) };
    let range = match text.split_once("..") {
        Some((start, end)) => start.parse::<u64>().and_then(|start| Ok(start..end.parse()?)),
        None => text.parse::<u64>().map(|number| number..number.saturating_add(1)),
    };
    range.map(Some).map_err(|why| Failure::setup(format!("{variable}={text}: {why}")))
}

fn in_parent(earlier: &[Verdict]) -> io::Result<Verdict> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("results.json");
    fs::write(&file, serde_json::to_vec(earlier)?)?;
    let mut command = Command::new(env::current_exe()?);
    match test_name() {
        Some(name) => {
            command.args(["--exact", name.as_str(), "--include-ignored", "--nocapture", "--test-threads=1"])
        }
        None => command.args(env::args_os().skip(1)),
    };
    let output = if is_verbose() { Stdio::inherit() } else { Stdio::null() };
    let status = command.env(RESULTS_FILE, &file).stdout(output).status()?;
    read(&file)?.into_iter().nth(earlier.len()).ok_or_else(|| {
        io::Error::other(format!(
            "the child process gave no result ({status}); call `run` on the test's own thread"
        ))
    })
}

fn in_child(file: &Path, index: usize, simulate: impl FnOnce() -> Verdict) -> io::Result<Verdict> {
    let mut results = read(file)?;
    if index < results.len() {
        return Ok(results.swap_remove(index));
    }
    set_pdeathsig(Signal::SIGKILL)?;
    results.push(simulate());
    fs::write(file, serde_json::to_vec(&results)?)?;
    std::process::exit(0)
}

fn read(file: &Path) -> io::Result<Vec<Verdict>> {
    Ok(api::json::from_slice(&fs::read(file)?)?)
}

/// Returns the current test's name, which the test harness uses as the thread name.
fn test_name() -> Option<String> {
    let thread = std::thread::current();
    let name = thread.name().unwrap_or("<unnamed>");
    (name != "main").then(|| name.to_owned())
}

fn replay_command(selection: String) -> String {
    let package = env::var("CARGO_PKG_NAME").map(|name| format!(" -p {name}")).unwrap_or_default();
    match test_name() {
        Some(name) => format!("{selection} cargo test{package} -- --include-ignored --exact {name}"),
        None => format!("{selection} {}", env::args().collect::<Vec<_>>().join(" ")),
    }
}
