//! `kontiki chaos`: searches for bugs in an unmodified operator, which runs as a child process.
//!
//! The `kontiki-chaos` crate plans the faults and judges the runs. This module supplies the clusters, the
//! processes and the workload, in real time.

mod install;
mod instance;
mod limits;
mod listener;
mod manifests;
mod output;
mod plans;
mod pod;
mod process;
mod progress;
mod replica;
mod routes;
mod run;
mod sandbox;
mod search;
mod servers;
mod setup;

use std::{io, num::NonZeroUsize, path::PathBuf, time::Duration};

use clap::{Args, value_parser};
use kontiki::program;

#[cfg(target_os = "linux")]
pub use self::sandbox::child::run_as_child;

/// Find bugs in an operator by injecting faults into its API requests.
///
/// Each plan starts a new in-memory cluster and your program, runs the workload with one or more faults, and
/// compares the result with runs that had none. On Linux, the program gets a pod's network and service
/// account files. Elsewhere, it must read $KUBECONFIG. In its arguments, {kubeconfig} is replaced by that
/// path, and each {port} by a free port.
///
/// The exit status is 0 if every plan has run and found no bug, 1 for a confirmed failure, 2 for an error or an
/// inconclusive result, and 3 if --budget ended the search.
#[derive(Args)]
#[command(
    after_help = "Example:\n  kontiki chaos --install dist/install.yaml --workload config/samples -- ./bin/manager"
)]
pub struct Chaos {
    /// Rendered install manifest, or - for standard input; the program replaces its operator's container,
    /// with the same permissions, arguments, environment and volumes; may be repeated
    #[arg(long, value_name = "PATH")]
    install: Vec<PathBuf>,
    /// Container in --install that the program replaces, as WORKLOAD, CONTAINER or WORKLOAD/CONTAINER
    #[arg(long, value_name = "NAME", requires = "install")]
    container: Option<String>,
    /// Let the program reach this machine's network; it then has no private ports, volumes or service account
    /// files
    #[arg(long)]
    host_network: bool,
    /// File or directory of manifests, such as CRDs, to apply before the program starts; may be repeated
    #[arg(long, value_name = "PATH")]
    apply: Vec<PathBuf>,
    /// Directory of manifests to apply in name order; the objects of a file named *-delete.yaml are deleted
    #[arg(long, value_name = "DIR", required_unless_present = "workload_command")]
    workload: Option<PathBuf>,
    /// Shell command to run as the workload; may be repeated, once for each step
    #[arg(long, value_name = "COMMAND", conflicts_with = "workload")]
    workload_command: Vec<String>,
    /// Shell command that must succeed at the end of each run; may be repeated
    #[arg(long, value_name = "COMMAND")]
    check: Vec<String>,
    /// Kind (Job) or field (Backup.status.attempts) that the automatic checks ignore; may be repeated
    #[arg(long, value_name = "PATH")]
    ignore: Vec<String>,
    /// Give the program only the permissions of this service account [default: as in --install, or all
    /// permissions]
    #[arg(long, value_name = "NAMESPACE/NAME", value_parser = service_account)]
    service_account: Option<(String, String)>,
    /// Webhook configurations that the program serves on {webhook-port}, with tls.crt and tls.key from
    /// {webhook-certs}
    #[arg(long, value_name = "PATH")]
    webhooks: Option<PathBuf>,
    /// Number of instances of the program [default: as in --install, at most 3, or 1]
    #[arg(long, value_name = "N", value_parser = value_parser!(u8).range(1..=limits::REPLICAS_MAX as i64))]
    replicas: Option<u8>,
    /// Number of simulated nodes
    #[arg(long, value_name = "N", default_value_t = 1)]
    nodes: u32,
    /// Kinds of faults to inject, separated by commas [default: all]
    #[arg(long, value_name = "KIND", value_delimiter = ',', value_parser = plans::kind_parser())]
    faults: Vec<chaos::Kind>,
    /// Has no effect, because leader kills are part of the default search
    #[arg(long = "kill-leader", hide = true)]
    _kill_leader: bool,
    /// Run only part I of N disjoint parts of the search, such as 1/4
    #[arg(long, value_name = "I/N", conflicts_with = "replay")]
    shard: Option<plans::Shard>,
    /// Continue the previous search in --out
    #[arg(long, conflicts_with = "replay")]
    resume: bool,
    /// Number of random combinations of faults to try after the single faults
    #[arg(long, value_name = "N", default_value_t = 20)]
    random: u16,
    /// Number of concurrent plans [default: four for each CPU, at most 32]
    #[arg(short, long, value_name = "N")]
    jobs: Option<NonZeroUsize>,
    /// Continue after a failure, and report one failure for each cause
    #[arg(long)]
    keep_going: bool,
    /// Time after the first plan at which no further plan starts
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = go_duration::parse_with_days)]
    budget: Duration,
    /// Longest time that the program takes to start, or waits before it retries
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = go_duration::parse_with_days)]
    timeout: Duration,
    /// Time without changes after which the program is considered to have finished a step
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = go_duration::parse_with_days)]
    settle: Duration,
    /// Directory for junit.xml, and for the timeline.html and plan.json of a failure
    #[arg(long, alias = "output", value_name = "DIR", default_value = "chaos-report")]
    out: PathBuf,
    /// Run only the plan in this plan.json
    #[arg(long, value_name = "FILE")]
    replay: Option<PathBuf>,
    /// The program and its arguments
    #[arg(last = true, required = true, value_name = "PROGRAM")]
    program: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("cannot use {path}", path = .0.display())]
    File(PathBuf, #[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("cannot create a temporary directory")]
    Temporary(#[source] io::Error),
    #[error("{}", .0.detail)]
    Setup(chaos::Failure),
    #[error(
        "the program wrote nothing in a run without faults, so there is nothing to test. Check that it watches \
         the workload's objects, or raise --settle. Its log:\n{0}"
    )]
    NoWrites(String),
    #[error("cannot use the install manifest")]
    Install(#[source] api::Invalid),
    #[error("cannot issue the webhook certificate")]
    Certificate(#[source] apiserver::pki::Error),
    #[error("no manifest creates or binds the service account {0}/{1}")]
    UnknownServiceAccount(String, String),
    #[error("the selected faults apply to none of the program's requests")]
    NoPlans,
    #[error("cannot resume: {path} is from a search with another program, manifest or check", path = .0.display())]
    OtherSearch(PathBuf),
    #[error("interrupted")]
    Interrupted,
    #[error(transparent)]
    Program(#[from] program::Error),
}

impl Chaos {
    /// Runs the search, prints its result, and returns the exit status.
    pub fn run(self) -> u8 {
        program::start_log_at("off", false);
        program::raise_agent_file_limit();
        let search = program::block_on(async {
            let interrupt = program::shutdown_token()?;
            tokio::task::block_in_place(|| search::run(&self, &interrupt))
        });
        search.map_err(Error::from).flatten().unwrap_or_else(|error| {
            program::print_error(&format!("kontiki: {}\n", client::error::chain(&error)));
            if matches!(error, Error::Interrupted) { 130 } else { 2 }
        })
    }
}

fn service_account(text: &str) -> Result<(String, String), api::Invalid> {
    let (namespace, name) = text.split_once('/').ok_or("expected NAMESPACE/NAME")?;
    Ok((namespace.to_owned(), name.to_owned()))
}
