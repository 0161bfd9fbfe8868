//! `kontiki upgrade`

use std::{path::PathBuf, time::Duration};

use anyhow::bail;
use clap::{ArgGroup, Args};
use host::{service::settings, upgrade::Candidate};
use kontiki::program;
use operations::upgrade::{Administrator, Goal, Phase, Progress, Proposal, Spec};
use store_ctl::Table;

use super::location::Location;
use crate::duration;

/// Upgrade the whole cluster to a new binary, with rollback support.
///
/// Run this as root on a server. It checks the cluster and the binary, takes a backup, and distributes the
/// binary to all machines. Servers restart one at a time, leader last, followed by the node agents;
/// containers keep running. If the binary fails to become healthy on any machine, all machines roll back. The
/// upgrade continues if this command is interrupted.
#[derive(Args)]
#[command(group = ArgGroup::new("action").required(true))]
pub struct Upgrade {
    /// The new binary; its signature must be in FILE.minisig (see `kontiki release`)
    #[arg(group = "action")]
    file: Option<PathBuf>,
    /// Show the current or last upgrade
    #[arg(long, group = "action")]
    status: bool,
    /// Roll all machines back to the old binary; possible until --finalize
    #[arg(long, group = "action")]
    rollback: bool,
    /// Replace the old binary everywhere, and allow new data formats; there is no rollback afterwards
    #[arg(long, group = "action")]
    finalize: bool,
    /// Only run the checks and print the plan
    #[arg(long, conflicts_with_all = ["status", "rollback", "finalize"])]
    dry_run: bool,
    /// Skip these nodes
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    skip: Vec<String>,
    /// Timeout for the new binary to become healthy on each machine
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = duration::between(10, 3600))]
    timeout: Duration,
    /// Return immediately instead of following the progress
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    location: Location,
}

impl Upgrade {
    pub fn run(self) -> anyhow::Result<()> {
        let Self { file, status, rollback, finalize, dry_run, skip, timeout, no_wait, location } = self;
        let (data_dir, port) = location.find()?;
        let installed = location.installed()?;
        program::block_on(async move {
            let cluster = Administrator::new(&data_dir, port)?;
            let spec = if status {
                print_status(cluster.status().await?);
                return Ok(());
            } else if let Some(file) = file {
                let proposal = cluster.propose(api::architecture(), &skip).await?;
                let binary = Candidate::check(&file, timeout.as_secs()).await?;
                if let Some(own) = &installed {
                    settings::require_no_change(own).await?;
                }
                print_plan(&proposal, &binary.spec);
                if dry_run {
                    return Ok(());
                }
                let spec = cluster.begin(proposal, binary.publish().await?).await?;
                println!("backed up to {}", spec.backup);
                spec
            } else {
                cluster.set_goal(if finalize { Goal::Finalize } else { Goal::Rollback }, &skip).await?
            };
            if no_wait {
                println!("`kontiki upgrade --status` shows the progress");
                return Ok(());
            }
            conclude(&cluster.follow(&spec, &|step| println!("{step}")).await?.status, rollback)
        })?
    }
}

fn print_plan(proposal: &Proposal, spec: &Spec) {
    println!("Upgrade to kontiki {} (SHA-256 {}), in this order:", spec.version, spec.sha256);
    for machine in &proposal.order {
        println!("  {machine}");
    }
    if proposal.interrupts_api {
        println!("With fewer than three servers the API pauses while one restarts. Containers keep running.");
    }
}

fn conclude(status: &Progress, is_rollback: bool) -> anyhow::Result<()> {
    if !status.message.is_empty() {
        println!("{}", status.message);
    }
    match status.phase {
        Phase::RolledBack if is_rollback => println!("The upgrade is rolled back."),
        Phase::RolledBack => bail!("the upgrade was rolled back: {}", status.reason),
        Phase::Finalized => println!("The upgrade is finalized."),
        _ => println!(
            "The cluster is upgraded. `kontiki upgrade --rollback` reverts it. Once it works, run \
             `kontiki upgrade --finalize`, after which there is no rollback."
        ),
    }
    Ok(())
}

fn print_status(upgrade: Option<operations::upgrade::Upgrade>) {
    let Some(operations::upgrade::Upgrade { spec, status, .. }) = upgrade else {
        println!("There has been no upgrade.");
        return;
    };
    println!(
        "Phase: {:?}\nVersion: {}\nSHA-256: {}\nBackup: {}",
        status.phase, spec.version, spec.sha256, spec.backup
    );
    for (label, text) in [("Step", &status.message), ("Reason", &status.reason)] {
        if !text.is_empty() {
            println!("{label}: {text}");
        }
    }
    let mut table = Table::new(&["MACHINE", "STATE"]);
    for machine in &spec.machines {
        let report =
            status.reports.get(machine).map(|report| format!("{:?} {}", report.state, report.message));
        table.row(&[machine, &report.as_deref().unwrap_or("-")]);
    }
    println!("\n{table}");
}
