//! `kontiki doctor`: checks the requirements of a server or node, and reports each problem and how to fix it.
//!
//! ```text
//!   machine   kernel, cgroups, programs, ports, disks, certificates, the service
//!   identity  cloned disks, and a different cluster at the same address
//!   interface the link, the address, duplicates of it, routes
//!   firewall  rules and kernel settings that drop the cluster's traffic
//!   paths     DNS, the API and other pods, as a pod reaches them; MTU
//!   ingress   the ingress proxy
//!   network   clock, registries
//!   remote    the causes of faults on other machines
//!   finding   which findings follow from others
//!   cluster   servers, settings, nodes, versions, backups, upgrade, rotation, the problems in the overview
//!   volumes   missing data, the trash
//!   local     adaptations for a `kontiki up` cluster
//!   probe     commands, HTTP requests and pings with timeouts
//!   bundle    a support bundle with secrets redacted
//! ```
//!
//! Checks leave no change on the machine or in the cluster. Checks that need the API are skipped while it is
//! down.
//!
//! Each check runs on its own thread, which is abandoned on timeout, because I/O on a hung disk cannot be
//! canceled.

mod bundle;
mod cluster;
mod finding;
mod firewall;
mod identity;
mod ingress;
mod interface;
mod local;
mod machine;
mod network;
mod paths;
mod probe;
mod remote;
mod server_data;
mod volumes;

use std::{
    fmt, io,
    net::IpAddr,
    path::Path,
    sync::{Arc, OnceLock, mpsc},
    thread,
    time::{Duration, Instant},
};

pub use bundle::write_bundle;
use client::{Object, error::chain};
use finding::{Fault, Finding};

use crate::{
    config::{self, Config, Flags, Role},
    service,
    status::{self, Access, Status},
};

/// Timeout for each check. All checks run concurrently.
const CHECK_TIMEOUT: Duration = Duration::from_secs(45);
/// Timeout for reading the configuration and the agent's options. It is part of the checks' timeout.
const LOAD_TIMEOUT: Duration = Duration::from_secs(15);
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
    #[error("this machine has not used an address yet")]
    NoAddress,
    #[error("the ingress proxy has nothing to serve")]
    NoIngress,
    #[error("the disk is not writable")]
    Unwritable,
    #[error(transparent)]
    Pod(#[from] ::network::pod::Error),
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
    ("disk-write", machine::disk_write),
    ("disk-speed", machine::disk_speed),
    ("ports", machine::ports),
    ("interface", interface::check),
    ("firewall", firewall::check),
    ("clock", network::clock),
    ("certificates", machine::certificates),
    ("server-data", server_data::check),
    ("service", machine::service),
    ("machines", remote::machines),
    ("servers", cluster::servers),
    ("settings", cluster::settings),
    ("nodes", cluster::nodes),
    ("volumes", volumes::missing),
    ("trash", volumes::trash),
    ("restic", volumes::restic),
    ("pods", paths::pods),
    ("mtu", paths::mtu),
    ("dns", paths::dns),
    ("ingress", ingress::check),
    ("registry", network::registry),
    ("backups", cluster::backups),
    ("protection", volumes::protection),
    ("upgrade-key", machine::upgrade_key),
    ("versions", cluster::versions),
    ("upgrade", cluster::upgrade),
    ("rotation", cluster::rotation),
    ("overview", cluster::overview),
];

/// The checks that an agent runs for a server. They must not include `machines`, which would ask other agents.
const RELAYED: [&str; 11] = [
    "disk-space",
    "disk-write",
    "interface",
    "firewall",
    "clock",
    "server-data",
    "service",
    "pods",
    "mtu",
    "dns",
    "ingress",
];

/// The results of all checks, displayed as one line per check and two per cause. The alternate form,
/// `{:#}`, includes the findings that follow from a cause, and omits warnings, which can quote container output.
pub struct Report {
    subject: Arc<Subject>,
    checks: Vec<(&'static str, Result<Verdict, Skip>)>,
}

/// Runs all checks. `flags` defines the valid configuration keys. Requires root, and blocks the calling
/// thread.
pub fn examine(flags: Flags) -> Report {
    load_and_run(flags, CHECKS, CHECK_TIMEOUT)
}

/// Returns the causes of this machine's own faults as JSON, for `kontiki doctor` on a server.
pub fn examine_for_server(flags: Flags) -> String {
    let checks: Vec<_> = CHECKS.iter().copied().filter(|(name, _)| RELAYED.contains(name)).collect();
    let report = load_and_run(flags, &checks, remote::CHECK_TIMEOUT);
    let causes =
        report.folded().into_iter().filter(|(_, _, cause)| cause.is_none() && report.subject.is_installed);
    let relayed = causes.filter_map(|(_, Finding { problem, fault, machine, .. }, _)| {
        let fault = fault.filter(|fault| *fault != Fault::Timeout && machine.is_none())?;
        Some(remote::Relayed { problem: problem.clone(), fault })
    });
    serde_json::to_string(&relayed.collect::<Vec<_>>()).unwrap_or_default()
}

fn load_and_run(flags: Flags, checks: &[(&'static str, Check)], bound: Duration) -> Report {
    let started_at = Instant::now();
    let Ok(subject) = start(move || Subject::load(&flags)).recv_timeout(LOAD_TIMEOUT) else {
        let problem = "Reading the configuration or a data directory hangs: its disk does not respond";
        let finding = Finding::new(problem, "findmnt; dmesg --level err,warn | tail").of(Fault::Disk);
        let subject =
            Subject { is_installed: true, name: operations::join::hostname(), ..Subject::default() };
        return Report {
            subject: Arc::new(subject),
            checks: vec![("disk-write", Ok(Verdict::new("", [finding])))],
        };
    };
    let subject = Arc::new(subject);
    Report { checks: run(&subject, checks, bound.saturating_sub(started_at.elapsed())), subject }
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
    /// Returns the number of findings, excluding warnings and those that follow from others.
    pub fn findings(&self) -> usize {
        self.folded().iter().filter(|(_, _, cause)| cause.is_none()).count()
    }

    /// Returns each finding with the name of its check, and that of the check whose finding explains it.
    fn folded(&self) -> Vec<(&'static str, &Finding, Option<&'static str>)> {
        let verdicts = self.checks.iter().filter_map(|(name, verdict)| Some((*name, verdict.as_ref().ok()?)));
        let (names, findings): (Vec<&str>, Vec<&Finding>) =
            verdicts.flat_map(|(name, verdict)| verdict.findings.iter().map(move |it| (name, it))).unzip();
        let causes = finding::causes(&findings).into_iter().enumerate();
        causes.map(|(at, cause)| (names[at], findings[at], cause.map(|cause| names[cause]))).collect()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (folded, own) = (self.folded(), &self.subject.name);
        for (name, verdict) in &self.checks {
            let mut findings: Vec<_> = folded.iter().filter(|(check, ..)| check == name).collect();
            let cause = findings.iter().find_map(|(_, _, cause)| *cause);
            findings.retain(|(_, _, cause)| cause.is_none() || f.alternate());
            match (verdict, cause) {
                (Err(why), _) => writeln!(f, "skip  {name:<14}{}", chain(why))?,
                _ if !findings.is_empty() => {
                    for (_, Finding { problem, remedy, machine, fault }, _) in findings {
                        let is_named = machine.is_some() || fault.is_none() || own.is_empty();
                        let place = if is_named { String::new() } else { format!("On {own}: ") };
                        writeln!(f, "FAIL  {name:<14}{place}{problem}.\n{:<20}$ {remedy}", "")?;
                    }
                }
                (_, Some(cause)) => writeln!(f, "skip  {name:<14}fails as a result of `{cause}`")?,
                (Ok(verdict), None) if verdict.warnings.is_empty() => {
                    writeln!(f, "ok    {name:<14}{}", verdict.observed)?
                }
                (Ok(_), None) if f.alternate() => {}
                (Ok(verdict), None) => {
                    for warning in &verdict.warnings {
                        writeln!(f, "warn  {name:<14}{}", warning.replace(char::is_control, " "))?;
                    }
                }
            }
        }
        Ok(())
    }
}

/// Runs `work` on a thread that can be abandoned. If the thread cannot be spawned, the channel is closed.
fn start<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> mpsc::Receiver<T> {
    let (sender, receiver) = mpsc::sync_channel(1);
    let _ = thread::Builder::new().spawn(move || sender.send(work()).is_ok());
    receiver
}

fn run(
    subject: &Arc<Subject>,
    checks: &[(&'static str, Check)],
    bound: Duration,
) -> Vec<(&'static str, Result<Verdict, Skip>)> {
    let deadline = Instant::now() + bound;
    let mut started = Vec::new();
    for &(name, check) in checks {
        let subject = Arc::clone(subject);
        started.push((name, start(move || check(&subject))));
    }
    let late = || {
        let problem = format!(
            "The check has not finished within {bound:.0?}: a disk may be hung, or the machine is overloaded"
        );
        Ok(Verdict::new(
            "",
            [Finding::new(problem, "uptime; dmesg --level err,warn | tail").of(Fault::Timeout)],
        ))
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

/// The machine under examination, and state that the checks share.
#[derive(Default)]
struct Subject {
    /// The name of an installed machine's server and node.
    name: String,
    config: Config,
    /// The error from loading or validating the configuration.
    config_error: Option<config::Error>,
    is_installed: bool,
    local: Option<local::Local>,
    /// The agent's options, available once the node has joined.
    node: Option<node::Options>,
    status: OnceLock<Result<Status, Arc<Skip>>>,
    paths: OnceLock<Result<paths::Paths, Arc<Skip>>>,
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
        let name = node.as_ref().map_or_else(|| config.name(), |node| node.name.clone());
        Self { name, config, config_error, is_installed, node, ..Self::default() }
    }

    /// Returns `name`, unless it is this machine's.
    fn other<'a>(&self, name: &'a str) -> Option<&'a str> {
        (name != self.name).then_some(name)
    }

    /// The address at which the others reach this machine, unless that is translated.
    fn address(&self) -> Option<IpAddr> {
        let mut dirs = self.config.roles().into_iter().map(|role| self.config.data_dir(role));
        dirs.find_map(|dir| operations::join::address::last_assigned(&dir)).filter(|it| !it.is_loopback())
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

    fn list<K: Object>(&self) -> Result<Vec<K>, Skip> {
        Ok(probe::wait(self.access()?.list(self.api()?))??)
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
    fn a_symptom_is_folded_into_its_cause_except_in_the_bundle() {
        let verdict = |problem, fault| Ok(Verdict::new("", [Finding::new(problem, "fix").of(fault)]));
        let checks =
            vec![("service", verdict("stopped", Fault::Stopped)), ("dns", verdict("silent", Fault::Path))];
        let report =
            Report { checks, subject: Arc::new(Subject { name: "n1".into(), ..Subject::default() }) };
        let expected = "FAIL  service       On n1: Stopped.\n                    $ fix\n\
                        skip  dns           fails as a result of `service`\n";
        assert_eq!((report.findings(), report.to_string().as_str()), (1, expected));
        assert!(format!("{report:#}").contains("Silent"));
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
