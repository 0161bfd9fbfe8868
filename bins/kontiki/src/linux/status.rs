//! `kontiki status`

use clap::Args;
use host::{
    local,
    status::{self, State},
};
use kontiki::program;
use operations::backup;
use store_ctl::Table;

use super::location::Location;
use crate::output::Output;

const NO_SPACE: &str = "out of space (NOSPACE)";
const VOLUMES_SHOWN_MAX: usize = 20;

/// Show the status of servers, nodes, backups and upgrades.
#[derive(Args)]
pub struct Status {
    #[command(flatten)]
    location: Location,
    #[command(flatten)]
    output: Output,
}

impl Status {
    pub fn run(self) -> anyhow::Result<()> {
        if let Some(config) = self.location.installed()? {
            return self.show(&program::block_on(status::of_machine(&config))?);
        }
        let (dir, port) = self.location.find()?;
        if dir.join("store").exists() {
            return self.show(&program::block_on(status::of_server(&dir, port))?);
        }
        let status = program::block_on(local::status(&dir))??;
        if self.output.is_json() {
            println!("{}", serde_json::to_string_pretty(&status)?);
        } else {
            table(&status);
            let mut details = program::block_on(status::of_local(&dir))??;
            details.roles.retain(|process| process.problem.is_some());
            summary(&details);
            println!("\nexport KUBECONFIG={}", status.kubeconfig.display());
        }
        Ok(())
    }

    fn show(&self, status: &status::Status) -> anyhow::Result<()> {
        if self.output.is_json() {
            println!("{}", serde_json::to_string_pretty(status)?);
        } else {
            table_of_servers(status);
            summary(status);
        }
        anyhow::ensure!(status.api.is_some(), "no server is ready: run `kontiki doctor` to diagnose");
        let any = |state: State| status.servers.iter().any(|server| server.state == state);
        anyhow::ensure!(
            any(State::Ready) || !any(State::NoSpace),
            "writes are refused until disk space is freed"
        );
        Ok(())
    }
}

fn table_of_servers(status: &status::Status) {
    let yes = |is: bool| if is { "yes" } else { "no" };
    let mut table = Table::new(&["SERVER", "STATE", "VOTES", "LEADER", "ADDRESS"]);
    for server in &status.servers {
        let state = match server.state {
            State::Ready => "ready",
            State::NoSpace => NO_SPACE,
            State::NotReady => "not ready",
            State::PeerPortClosed => "peer port closed",
            State::WrongClock(_) => "wrong clock or expired",
            State::Untrusted(_) => "not trusted",
            State::Unreachable(_) => "unreachable",
        };
        // After a leader failure, store members keep reporting the failed leader until a new one is elected.
        let (name, votes, leads) = server.member.as_ref().map_or(("-", "-", "-"), |member| {
            (member.name.as_str(), yes(member.votes), yes(member.leads && server.state.is_serving()))
        });
        table.row(&[&name, &state, &votes, &leads, &server.address]);
    }
    println!("{table}\n");
}

fn summary(status: &status::Status) {
    for process in &status.roles {
        let state = process.problem.clone().unwrap_or_else(|| format!("the {} is ready", process.role));
        println!("This machine: {state}");
    }
    if let Some(address) = status.virtual_ip {
        println!(
            "Virtual IP:   {address} {}",
            if status.virtual_ip_answers { "responds" } else { "does not respond" }
        );
    }
    if let Some(nodes) = &status.nodes {
        let down: Vec<&str> =
            nodes.iter().filter(|node| !node.ready).map(|node| node.name.as_str()).collect();
        let first = if nodes.len() >= status::NODES_MAX { "the first " } else { "" };
        let names = if down.is_empty() { String::new() } else { format!("; not ready: {}", down.join(", ")) };
        println!("Nodes:        {} of {first}{} ready{names}", nodes.len() - down.len(), nodes.len());
        for node in nodes.iter().filter(|node| !node.pressures.is_empty()) {
            println!(
                "Pressure:     {} has {}, and may evict pods; by default, this clears {} minutes after its cause",
                node.name,
                node.pressures.join(" and "),
                status::PRESSURE_TRANSITION.as_secs() / 60
            );
        }
        for node in nodes.iter().filter(|node| !node.missing_volumes.is_empty()) {
            println!("Volumes:      data is missing on {}; run `kontiki doctor`", node.name);
        }
    }
    if let Some(backup) = &status.backup {
        println!("Last backup:  {}", describe(backup));
    }
    for warning in status.loss_warning().iter().chain(&status.backup_location_faults) {
        println!("Warning:      {warning}");
    }
    for volume in status.volumes.iter().take(VOLUMES_SHOWN_MAX) {
        let shorten =
            |line: String, fault: &String| line.replace(fault, "see the warning about the backup location");
        println!("Volume:       {}", status.backup_location_faults.iter().fold(volume.to_string(), shorten));
    }
    if status.volumes.len() > VOLUMES_SHOWN_MAX {
        println!("Volumes:      `kontiki volume list` shows all {}", status.volumes.len());
    }
    if let Some((phase, message)) = &status.upgrade {
        println!("Upgrade:      {phase:?}{}{message}", if message.is_empty() { "" } else { ": " });
    }
    for difference in &status.settings {
        println!("Settings:     {}", difference.problem);
    }
    for error in &status.errors {
        println!("Error:        {error}");
    }
}

fn describe(backup: &backup::Status) -> String {
    let last =
        backup.last.as_ref().map(|completed| format!("{}, {}", status::age(completed), completed.location));
    let failure = backup.failure.as_ref().map(|why| format!("; the last attempt failed: {why}"));
    format!("{}{}", last.as_deref().unwrap_or("none yet"), failure.unwrap_or_default())
}

fn table(status: &local::Status) {
    let pid = |pid: Option<u32>| pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string());
    let state = |pid: Option<u32>, ready: bool| match (pid, ready) {
        (None, _) => "stopped",
        (Some(_), true) => "ready",
        (Some(_), false) => "not ready",
    };
    let mut table = Table::new(&["SERVER", "PID", "STATE", "LEADER", "URL"]);
    for server in &status.servers {
        let leader = if server.leader { "yes" } else { "no" };
        let state = if server.full { NO_SPACE } else { state(server.pid, server.ready) };
        table.row(&[&server.name, &pid(server.pid), &state, &leader, &server.urls.api]);
    }
    println!("{table}");
    let mut table = Table::new(&["AGENT", "PID", "STATE", "ADDRESS"]);
    for agent in &status.agents {
        table.row(&[&agent.name, &pid(agent.pid), &state(agent.pid, agent.ready), &agent.address]);
    }
    if let Some(simulated) = &status.simulated {
        let state = state(simulated.pid, simulated.ready == simulated.nodes);
        let ready = format!("{} of {} nodes are ready", simulated.ready, simulated.nodes);
        table.row(&[&"simulated", &pid(simulated.pid), &state, &ready]);
    }
    println!("\n{table}");
    match status.answering.as_slice() {
        [] => println!("\nNo server responds at {}", status.url),
        names => println!("\n{} is served by {}", status.url, names.join(", ")),
    }
}
