//! `kontiki chaos`: searches for bugs in an unmodified operator, which runs as a child process.
//!
//! The `kontiki-chaos` crate plans the faults and judges the runs. This module supplies the clusters, the
//! processes and the workload, in real time.

mod limits;
mod listener;
mod manifests;
mod output;
mod process;
mod replica;
mod run;
mod search;

use std::{io, num::NonZeroUsize, path::PathBuf, time::Duration};

use clap::{Args, value_parser};
use kontiki::program;

/// Find bugs in an operator by injecting faults into its API requests.
///
/// Each plan starts a new in-memory cluster and your program, runs the workload with one or more faults, and
/// compares the result with runs that had none. The program must read $KUBECONFIG. In its arguments,
/// {kubeconfig} is replaced by that path, and each {port} by a free port.
///
/// The exit status is 0 if no bug was found, 1 for a confirmed failure, and 2 for an error or an inconclusive
/// result.
#[derive(Args)]
#[command(after_help = "Example:\n  kontiki chaos --apply config/crd --workload steps/ -- ./bin/manager")]
pub struct Chaos {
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
    /// Give the program only the permissions of this service account [default: all permissions]
    #[arg(long, value_name = "NAMESPACE/NAME", value_parser = service_account)]
    service_account: Option<(String, String)>,
    /// Webhook configurations that the program serves on {webhook-port}, with tls.crt and tls.key from
    /// {webhook-certs}
    #[arg(long, value_name = "PATH")]
    webhooks: Option<PathBuf>,
    /// Number of instances of the program
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u8).range(1..=3))]
    replicas: u8,
    /// Number of simulated nodes
    #[arg(long, value_name = "N", default_value_t = 1)]
    nodes: u32,
    /// Run three servers, and also kill the store's leader
    #[arg(long)]
    kill_leader: bool,
    /// Number of random combinations of faults to try after the single faults
    #[arg(long, value_name = "N", default_value_t = 20)]
    random: u16,
    /// Number of concurrent plans [default: four for each CPU, at most 32]
    #[arg(short, long, value_name = "N")]
    jobs: Option<NonZeroUsize>,
    /// Continue after a failure, and report each distinct failure once
    #[arg(long)]
    keep_going: bool,
    /// Time after which no further plan starts
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = go_duration::parse_with_days)]
    budget: Duration,
    /// Longest time that the program takes to start, or waits before it retries
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = go_duration::parse_with_days)]
    timeout: Duration,
    /// Time without changes after which the program is considered to have finished a step
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = go_duration::parse_with_days)]
    settle: Duration,
    /// Directory for junit.xml, and for the timeline.html and plan.json of a failure
    #[arg(long, value_name = "DIR", default_value = "chaos-report")]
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
    #[error("no manifest in --apply creates or binds the service account {0}/{1}")]
    UnknownServiceAccount(String, String),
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
