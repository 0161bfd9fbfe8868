//! Counts the side effects that `steps.c` reports, and kills processes after a chosen one.
//!
//! | step | side effect |
//! |---|---|
//! | `HOST rename PATH`, `HOST mkdir PATH`, `HOST remove PATH` | a directory entry changed |
//! | `HOST stage DIRECTORY` | the first temporary file in a directory is complete, but not renamed yet |
//! | `HOST commit PREFIX` | a store write or a membership change (`https:/`) was appended to the Raft log |

use std::{
    collections::{BTreeSet, HashMap},
    fs::{self, Permissions},
    io::Read as _,
    os::unix::{fs::PermissionsExt as _, net::UnixListener},
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    thread::JoinHandle,
    time::Duration,
};

use harness::process::{Signal, kill, signal};
use parking_lot::Mutex;

use crate::raft_log::Segment;

/// Files that the store engine and Raft manage, which `store_faults` interrupts, and files that no
/// operation depends on.
pub const IGNORED_PATHS: [&str; 6] = ["/state/", "/raft/", "/scratch/", "-reserve", "charts", "/run/"];
/// Prefixes of store keys and of the peer URLs in a membership change, each with the number of leading
/// segments that are the same in every round.
const KEY_PREFIXES: [(&str, usize); 3] = [("/registry/", 4), ("/kontiki/", 3), ("https://", 1)];
/// Keys that are written in the background, and values that only look like keys.
const IGNORED_KEYS: [&str; 5] = ["/leases/", "/rbac.", "/events/", ":6443", "/kontiki/backups/"];
/// How long no step must occur for background work to count as complete.
const QUIET: Duration = Duration::from_secs(2);

/// The steps that a test counts, and the processes that it kills.
#[derive(Clone, Copy, Default)]
pub struct Scope {
    /// The hosts whose processes are killed, whichever host takes the step.
    pub victims: &'static [&'static str],
    /// A step that contains one of these strings is not counted.
    pub ignored: &'static [&'static str],
}

/// One run of an operation.
#[derive(Default)]
pub struct Trace {
    /// The steps so far.
    pub steps: Vec<String>,
    /// Whether a process was killed after the last step.
    pub has_crashed: bool,
    scope: Scope,
    crash_after: Vec<String>,
}

impl Trace {
    /// Returns whether to crash now. Only occurrences of the same step are compared, because concurrent tasks
    /// interleave differently in each run.
    fn record(&mut self, step: String) -> bool {
        let count = |steps: &[String]| steps.iter().filter(|one| **one == step).count();
        let earlier = count(&self.steps);
        if self.has_crashed
            || self.scope.ignored.iter().any(|text| step.contains(text))
            || step.contains(" stage ") && earlier > 0
        {
            return false;
        }
        let is_due = self.crash_after.last() == Some(&step) && count(&self.crash_after) == earlier + 1;
        self.steps.push(step);
        is_due
    }
}

/// Observes processes through the shim.
pub struct Steps {
    shim: PathBuf,
    socket: PathBuf,
    trace: Arc<Mutex<Option<Trace>>>,
    observer: JoinHandle<()>,
}

impl Steps {
    /// Creates the shim and its socket in `dir`, whose path must be unique among concurrent tests.
    pub fn new(dir: &Path) -> anyhow::Result<Self> {
        let (shim, socket) = (crate::shim::compile(dir, include_str!("steps.c"))?, dir.join("socket"));
        let listener = UnixListener::bind(&socket)?;
        // An installed server drops its privileges.
        fs::set_permissions(dir, Permissions::from_mode(0o755))?;
        fs::set_permissions(&socket, Permissions::from_mode(0o666))?;
        let trace = Arc::default();
        let (own_socket, own_trace) = (socket.clone(), Arc::clone(&trace));
        let observer = std::thread::spawn(move || record_reports(&listener, &own_socket, &own_trace));
        Ok(Self { shim, socket, trace, observer })
    }

    /// Makes a command and its children report their steps as those of `host`.
    pub fn observe(&self, command: &mut Command, host: &str) {
        command.env("LD_PRELOAD", &self.shim).env("CRASH_SOCKET", &self.socket).env("CRASH_HOST", host);
    }

    /// Records steps while `operation` runs. `crash_after` is a prefix of an earlier trace; the victims are
    /// killed after its last step.
    pub fn trace<T>(
        &self,
        scope: Scope,
        crash_after: &[String],
        operation: impl FnOnce() -> T,
    ) -> (T, Trace) {
        *self.trace.lock() = Some(Trace { scope, crash_after: crash_after.to_vec(), ..Trace::default() });
        let outcome = operation();
        assert!(!self.observer.is_finished(), "steps are no longer observed");
        (outcome, self.trace.lock().take().expect("traces are not nested"))
    }

    /// Waits until background work stops taking steps.
    pub fn settle(&self) -> anyhow::Result<()> {
        harness::wait_for("the processes are idle", || {
            let ((), Trace { steps, .. }) = self.trace(Scope::default(), &[], || std::thread::sleep(QUIET));
            anyhow::ensure!(steps.is_empty(), "{steps:?}");
            Ok(())
        })
    }

    /// Kills all observed processes of these hosts.
    pub fn kill(&self, hosts: &[&str]) {
        kill_hosts(&self.socket, hosts);
    }
}

/// Adds the reported steps to the current trace. Panics if it cannot read a write to a Raft log, because the
/// tests would otherwise pass without crashing after commits.
fn record_reports(listener: &UnixListener, socket: &Path, trace: &Mutex<Option<Trace>>) {
    let mut segments = HashMap::<Vec<u8>, Segment>::new();
    for mut reporter in listener.incoming().flatten() {
        let mut report = Vec::new();
        let Ok(_) = reporter.read_to_end(&mut report) else { continue };
        let Some(end) = report.iter().position(|byte| *byte == b'\n') else { continue };
        // A record depends on earlier ones, so it is decompressed even if nothing is traced.
        if report[..end].ends_with(b".log") {
            let records = report.split_off(end + 1);
            let segment = segments.entry(report.clone()).or_default();
            segment.read(&records, &mut report).expect("the log's records are valid");
        }
        if let Some(trace) = trace.lock().as_mut() {
            for step in parse(&String::from_utf8_lossy(&report)).unwrap_or_default() {
                if trace.record(step) {
                    trace.has_crashed = kill_hosts(socket, trace.scope.victims);
                }
            }
        }
    }
}

/// Names the steps in a report. Digits are dropped from paths, because some contain a time.
fn parse(report: &str) -> Option<BTreeSet<String>> {
    let (line, written) = report.split_once('\n')?;
    let (host, effect) = line.split_once(' ')?;
    match effect.split_once(' ')? {
        ("write", _) => {
            let is_end = |c: char| !c.is_ascii_alphanumeric() && !"/.:-".contains(c);
            let mut steps = BTreeSet::new();
            for (prefix, segments) in KEY_PREFIXES {
                let keys =
                    written.match_indices(prefix).filter_map(|(at, _)| written[at..].split(is_end).next());
                for key in keys.filter(|key| !IGNORED_KEYS.iter().any(|text| key.contains(text))) {
                    let stable: Vec<_> = key.split('/').take(segments).collect();
                    steps.insert(format!("{host} commit {}/", stable.join("/")));
                }
            }
            Some(steps)
        }
        (_, path) if IGNORED_PATHS.iter().any(|text| path.contains(text)) => None,
        ("sync", path) => {
            let (dir, _) = path.strip_suffix(".kontiki.tmp")?.rsplit_once('/')?;
            Some([format!("{host} stage {dir}/")].into())
        }
        _ => Some([line.replace(char::is_numeric, "")].into()),
    }
}

/// Returns whether any process was killed. The environment identifies the children of a supervisor too.
fn kill_hosts(socket: &Path, hosts: &[&str]) -> bool {
    let is_victim = |pid: &u32| {
        let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        let has = |entry: String| String::from_utf8_lossy(&environment).contains(&entry);
        has(format!("CRASH_SOCKET={}\0", socket.display()))
            && hosts.iter().any(|host| has(format!("CRASH_HOST={host}\0")))
    };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let killed: Vec<u32> = pids.filter(is_victim).filter(|pid| signal(*pid, Signal::KILL).is_ok()).collect();
    // This waits for the exit, and fails if the process is already gone.
    killed.iter().for_each(|pid| drop(kill(&[*pid])));
    if !killed.is_empty() {
        // A victim may have started a child during the scan.
        kill_hosts(socket, hosts);
    }
    !killed.is_empty()
}
