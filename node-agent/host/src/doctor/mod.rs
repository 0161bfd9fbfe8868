//! `kontiki doctor`: checks the requirements of a server or node, and reports each problem and how to fix it.
//!
//! ```text
//!   machine   kernel, cgroups, programs, ports, disks, certificates, the service
//!   identity  cloned disks, and a different cluster at the same address
//!   network   firewall, clock, pods on other nodes, MTU, DNS, registries
//!   cluster   servers, settings, nodes, backups, upgrade, rotation, the problems in the overview
//!   volumes   missing data, the trash
//!   local     adaptations for a `kontiki up` cluster
//!   probe     commands, HTTP requests and pings with timeouts
//!   bundle    a support bundle with secrets redacted
//! ```
//!
//! Checks never modify the machine or the cluster. Checks that need the API are skipped while it is down.
//! Each check runs on its own thread, which is abandoned on timeout, because I/O on a hung disk cannot be
//! canceled.

mod bundle;
mod cluster;
mod identity;
mod local;
mod machine;
mod network;
mod probe;
mod server_data;
mod volumes;

use std::{
    fmt, io,
    path::Path,
    sync::{Arc, OnceLock, mpsc},
    thread,
    time::{Duration, Instant},
};

pub use bundle::write_bundle;
use client::error::chain;

use crate::{
    config::{self, Config, Flags, Role},
    service,
    status::{self, Access, Status},
};

/// Timeout for each check. All checks run concurrently.
const CHECK_TIMEOUT: Duration = Duration::from_secs(45);
/// The command that shows why a process has failed.
const JOURNAL: &str = "journalctl --unit kontiki --lines 50";
/// The command that restarts the server and the agent. Containers keep running.
const RESTART: &str = "systemctl restart kontiki";

/// The reason why a check does not apply or could not run.
#[derive(Debug, thiserror::Error)]
enum Skip {
    #[error(transparent)]
    Cached(Arc<Self>),
    #[error(transparent)]
    Probe(#[from] probe::Error),
    #[error(transparent)]
    Access(#[from] service::ProbeError),
    #[error(transparent)]
    Request(#[from] operations::http::Error),
    #[error("{}", errors.join("; "))]
    Status { errors: Vec<String> },
    #[error("Kontiki is not installed here")]
    NotInstalled,
    #[error("does not apply to a cluster from `kontiki up`")]
    LocalCluster,
    #[error("no node runs in this machine's network namespace")]
    NoHostNode,
    #[error(transparent)]
    Local(#[from] Box<crate::local::Error>),
    #[error("this machine runs no {0}")]
    NoRole(Role),
    #[error("the node has not joined")]
    NotJoined,
    #[error("no server is ready")]
    NoServer,
    #[error("this server has not created a backup yet")]
    NoBackup,
    #[error("no server reports its time")]
    NoServerTime,
    #[error("no other node is ready")]
    NoOtherNode,
    #[error("no pods on other nodes are reachable")]
    NoPodReached,
    #[error("{summary}")]
    BehindNat { summary: String },
    #[error("a CNI plugin manages the pod network")]
    ExternalNetwork,
    #[error("an external container runtime pulls the images")]
    ExternalPulls,
    #[error("the built-in DNS is disabled")]
    DnsDisabled,
    #[error("cannot send {0}")]
    Send(&'static str, #[source] io::Error),
    #[error(transparent)]
    File(#[from] kontiki::FileError),
    #[error(transparent)]
    Volumes(#[from] Box<crate::volumes::Error>),
    #[error(transparent)]
    UpgradeKey(#[from] crate::upgrade::signature::Error),
    #[error(transparent)]
    Settings(#[from] service::settings::Error),
    #[error("no mirror is configured, and Docker Hub is unreachable")]
    Offline(#[source] probe::Error),
}

type Check = fn(&Subject) -> Result<Verdict, Skip>;

/// All checks, ordered with causes before effects, so the first finding is the one to fix first.
const CHECKS: &[(&str, Check)] = &[
    ("config", machine::config),
    ("identity", identity::check),
    ("kernel", machine::kernel),
    ("cgroups", machine::cgroups),
    ("programs", machine::programs),
    ("modules", machine::modules),
    ("disk-space", machine::disk_space),
    ("disk-speed", machine::disk_speed),
    ("ports", machine::ports),
    ("firewall", network::firewall),
    ("clock", network::clock),
    ("certificates", machine::certificates),
    ("server-data", server_data::check),
    ("service", machine::service),
    ("servers", cluster::servers),
    ("settings", cluster::settings),
    ("nodes", cluster::nodes),
    ("volumes", volumes::missing),
    ("trash", volumes::trash),
    ("restic", volumes::restic),
    ("pods", network::pods),
    ("mtu", network::mtu),
    ("dns", network::dns),
    ("registry", network::registry),
    ("backups", cluster::backups),
    ("protection", volumes::protection),
    ("upgrade-key", machine::upgrade_key),
    ("upgrade", cluster::upgrade),
    ("rotation", cluster::rotation),
    ("overview", cluster::overview),
];

/// The results of all checks, displayed as one line per check and two per finding. The alternate form,
/// `{:#}`, omits warnings, which can quote container output.
pub struct Report {
    subject: Arc<Subject>,
    checks: Vec<(&'static str, Result<Verdict, Skip>)>,
}

/// Runs all checks. `flags` defines the valid configuration keys. Requires root, and blocks the calling
/// thread.
pub fn examine(flags: &Flags) -> Report {
    let subject = Arc::new(Subject::load(flags));
    let checks = run(&subject, CHECKS, CHECK_TIMEOUT);
    Report { subject, checks }
}

/// Runs all checks against the `kontiki up` cluster in `data_dir`. Blocks the calling thread.
pub fn examine_local(data_dir: &Path) -> Result<Report, crate::local::Error> {
    let subject = Arc::new(local::Local::subject(data_dir)?);
    let mut checks = run(&subject, CHECKS, CHECK_TIMEOUT);
    if let Some(local) = &subject.local {
        let verdicts = checks.iter_mut().filter_map(|(_, verdict)| verdict.as_mut().ok());
        verdicts.flat_map(|verdict| &mut verdict.findings).for_each(|finding| local.adapt(finding));
    }
    Ok(Report { subject, checks })
}

impl Report {
    /// Returns the number of findings, excluding warnings.
    pub fn findings(&self) -> usize {
        self.checks.iter().filter_map(|(_, verdict)| verdict.as_ref().ok()).map(|of| of.findings.len()).sum()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, verdict) in &self.checks {
            match verdict {
                Err(why) => writeln!(f, "skip  {name:<14}{}", chain(why))?,
                Ok(verdict) if verdict.findings.is_empty() && !verdict.warnings.is_empty() => {
                    if !f.alternate() {
                        for warning in &verdict.warnings {
                            writeln!(f, "warn  {name:<14}{}", warning.replace(char::is_control, " "))?;
                        }
                    }
                }
                Ok(verdict) if verdict.findings.is_empty() => {
                    writeln!(f, "ok    {name:<14}{}", verdict.observed)?
                }
                Ok(verdict) => {
                    for Finding { problem, remedy } in &verdict.findings {
                        writeln!(f, "FAIL  {name:<14}{problem}.\n{:<20}$ {remedy}", "")?;
                    }
                }
            }
        }
        Ok(())
    }
}

fn run(
    subject: &Arc<Subject>,
    checks: &[(&'static str, Check)],
    bound: Duration,
) -> Vec<(&'static str, Result<Verdict, Skip>)> {
    let deadline = Instant::now() + bound;
    let mut started = Vec::new();
    for &(name, check) in checks {
        let (subject, (sender, receiver)) = (Arc::clone(subject), mpsc::sync_channel(1));
        // If the thread cannot be spawned, the sender is dropped and the check is reported as timed out.
        let _ = thread::Builder::new().spawn(move || sender.send(check(&subject)).is_ok());
        started.push((name, receiver));
    }
    let late = || {
        let problem = format!(
            "The check has not finished within {bound:?}: a disk may be hung, or the machine is overloaded"
        );
        Ok(Verdict::new("", [Finding::new(problem, "uptime; dmesg --level err,warn | tail")]))
    };
    let mut verdicts = Vec::new();
    for (name, receiver) in started {
        let verdict = receiver.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        verdicts.push((name, verdict.unwrap_or_else(|_| late())));
    }
    verdicts
}

/// The result of a completed check.
struct Verdict {
    /// The observed state, shown if there are no findings.
    observed: String,
    findings: Vec<Finding>,
    /// Problems that do not affect the exit status; shown if there are no findings.
    warnings: Vec<String>,
}

impl Verdict {
    fn new(observed: impl Into<String>, findings: impl IntoIterator<Item = Finding>) -> Self {
        Self { observed: observed.into(), findings: findings.into_iter().collect(), warnings: Vec::new() }
    }
}

struct Finding {
    /// One sentence, without the trailing period.
    problem: String,
    /// A command that fixes the problem or, if manual work is needed, shows its cause.
    remedy: String,
}

impl Finding {
    fn new(problem: impl AsRef<str>, remedy: impl Into<String>) -> Self {
        // Sanitize the text, because part of it may come from another machine.
        let mut problem = problem.as_ref().trim().replace('\n', "; ").replace(char::is_control, " ");
        if let Some(first) = problem.get_mut(..1) {
            first.make_ascii_uppercase();
        }
        Self { problem, remedy: remedy.into() }
    }
}

/// The machine under examination, and state that the checks share.
#[derive(Default)]
struct Subject {
    config: Config,
    /// The error from loading or validating the configuration.
    config_error: Option<config::Error>,
    is_installed: bool,
    local: Option<local::Local>,
    /// The agent's options, available once the node has joined.
    node: Option<node::Options>,
    status: OnceLock<Result<Status, Arc<Skip>>>,
    paths: OnceLock<Result<Vec<network::PodPath>, Arc<Skip>>>,
}

impl Subject {
    fn load(flags: &Flags) -> Self {
        let (config, config_error) = match Config::load() {
            Ok(config) => {
                let error = flags.check(&config).err();
                // The `settings` check reports an unreadable copy.
                (service::settings::effective(&config).unwrap_or(config), error)
            }
            Err(why) => (roles_on_disk(), Some(why)),
        };
        let is_installed = Path::new(config::FILE).exists();
        let node = service::node_options(&config).ok().filter(|_| is_installed && config.has(Role::Agent));
        Self { config, config_error, is_installed, node, ..Self::default() }
    }

    fn installed(&self) -> Result<(), Skip> {
        if self.local.is_some() { Err(Skip::LocalCluster) } else { self.has_cluster() }
    }

    fn has_cluster(&self) -> Result<(), Skip> {
        if self.is_installed || self.local.is_some() { Ok(()) } else { Err(Skip::NotInstalled) }
    }

    fn access(&self) -> Result<Access, Skip> {
        Ok(match &self.local {
            Some(local) => Access::of_local(&local.layout, &local.cluster)?,
            None => Access::of(&self.config)?,
        })
    }

    fn has(&self, role: Role) -> Result<(), Skip> {
        if self.config.has(role) { Ok(()) } else { Err(Skip::NoRole(role)) }
    }

    fn node(&self) -> Result<&node::Options, Skip> {
        self.has_cluster().and(self.has(Role::Agent))?;
        self.node.as_ref().ok_or(if self.local.is_some() { Skip::NoHostNode } else { Skip::NotJoined })
    }

    fn status(&self) -> Result<&Status, Skip> {
        self.has_cluster()?;
        cached(&self.status, || match &self.local {
            Some(local) => Ok(probe::wait(status::of_local(local.layout.root()))?.map_err(Box::new)?),
            None => Ok(probe::wait(status::of_machine(&self.config))?),
        })
    }

    /// The address of a server that is ready.
    fn api(&self) -> Result<&str, Skip> {
        self.status()?.api.as_deref().ok_or(Skip::NoServer)
    }
}

/// Computes a result that several checks share.
fn cached<T>(
    cell: &OnceLock<Result<T, Arc<Skip>>>,
    compute: impl FnOnce() -> Result<T, Skip>,
) -> Result<&T, Skip> {
    cell.get_or_init(|| compute().map_err(Arc::new)).as_ref().map_err(|why| Skip::Cached(Arc::clone(why)))
}

/// Infers from the data directories whether this machine runs a server, an agent or both. This lets the other
/// checks run when the configuration is unreadable.
fn roles_on_disk() -> Config {
    let mut config = Config::default();
    config.set("join", "unknown");
    config.set("server", Path::new(config::SERVER_DIR).join("pki").exists());
    config.set("no-node", !Path::new(config::AGENT_DIR).exists());
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_in_the_overview_are_warnings_and_stay_out_of_the_bundle() {
        let overview = serde_json::json!({"problems": [{"summary": "Pod a/b crashes.", "cause": "Last\nwords"}], "more": true});
        let verdict = cluster::warnings(serde_json::from_value(overview).unwrap());
        let report = Report { checks: vec![("overview", Ok(verdict))], subject: Arc::default() };
        let expected = "warn  overview      Pod a/b crashes. Last words\nwarn  overview      More problems";
        assert!(report.to_string().starts_with(expected), "{report}");
        assert_eq!((report.findings(), format!("{report:#}")), (0, String::new()));
    }

    #[test]
    fn a_check_that_hangs_is_a_finding_and_holds_up_no_other() {
        let checks: [(&str, Check); 4] = [
            ("hangs", |_| {
                loop {
                    thread::park()
                }
            }),
            ("fine", |_| Ok(Verdict::new("seen", None))),
            ("skipped", |_| Err(Skip::NoServer)),
            ("broken", |_| Ok(Verdict::new("", [Finding::new("it is\nbroken", "fix")]))),
        ];
        let subject = Arc::new(Subject::default());
        let report = Report { checks: run(&subject, &checks, Duration::from_secs(2)), subject };
        assert_eq!(report.findings(), 2);
        let text = report.to_string();
        let lines: Vec<&str> = text.lines().map(str::trim).collect();
        assert!(lines[0].starts_with("FAIL  hangs         The check has not finished"), "{text}");
        let rest = [
            "ok    fine          seen",
            "skip  skipped       no server is ready",
            "FAIL  broken        It is; broken.",
            "$ fix",
        ];
        assert_eq!(lines[2..], rest);
    }
}
