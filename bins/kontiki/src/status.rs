//! `kontiki status`

use clap::{Args, ValueEnum};
use commands::{local, program};
use kontiki::join::server;

use crate::location::Location;

#[derive(Clone, Copy, ValueEnum)]
enum Output {
    Table,
    Json,
}

/// Show the servers and agents of a cluster, and which servers answer.
#[derive(Args)]
pub struct Status {
    #[command(flatten)]
    location: Location,
    /// Output format
    #[arg(long, short, value_enum, default_value = "table")]
    output: Output,
}

impl Status {
    pub fn run(self) -> anyhow::Result<()> {
        let (dir, port) = self.location.find()?;
        if dir.join("store").exists() {
            let servers = program::block_on(server::list(&dir, port))??;
            match self.output {
                Output::Json => println!("{}", serde_json::to_string_pretty(&servers)?),
                Output::Table => table_of_servers(&servers),
            }
            return Ok(());
        }
        let status = program::block_on(local::status(&dir))??;
        match self.output {
            Output::Json => println!("{}", serde_json::to_string_pretty(&status)?),
            Output::Table => table(&status),
        }
        Ok(())
    }
}

fn table_of_servers(all: &server::Servers) {
    let yes = |is: bool| if is { "yes" } else { "no" };
    println!("{:<20} {:<7}{:<8}PEER URL", "SERVER", "VOTES", "LEADER");
    for server in &all.servers {
        println!("{:<20} {:<7}{:<8}{}", server.name, yes(server.votes), yes(server.leads), server.peer_url);
    }
    if let (Some(address), Some(leader)) = (all.virtual_ip, all.servers.iter().find(|server| server.leads)) {
        println!("\n{address} is answered by {}", leader.name);
    }
}

fn table(status: &local::Status) {
    let pid = |pid: Option<u32>| pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string());
    let state = |pid: Option<u32>, ready: bool| match (pid, ready) {
        (None, _) => "stopped",
        (Some(_), true) => "ready",
        (Some(_), false) => "not ready",
    };
    println!("{:<14}{:<10}{:<11}{:<8}URL", "SERVER", "PID", "STATE", "LEADER");
    for server in &status.servers {
        let leader = if server.leader { "yes" } else { "no" };
        let state = state(server.pid, server.ready);
        println!("{:<14}{:<10}{state:<11}{leader:<8}{}", server.name, pid(server.pid), server.urls.api);
    }
    println!("\n{:<14}{:<10}{:<11}ADDRESS", "AGENT", "PID", "STATE");
    for agent in &status.agents {
        println!(
            "{:<14}{:<10}{:<11}{}",
            agent.name,
            pid(agent.pid),
            state(agent.pid, agent.ready),
            agent.address
        );
    }
    if let Some(simulated) = &status.simulated {
        let state = state(simulated.pid, simulated.ready == simulated.nodes);
        println!(
            "{:<14}{:<10}{state:<11}{} of {} nodes are ready",
            "simulated",
            pid(simulated.pid),
            simulated.ready,
            simulated.nodes
        );
    }
    match status.answering.as_slice() {
        [] => println!("\nNo server answers at {}", status.url),
        names => println!("\n{} is answered by {}", status.url, names.join(", ")),
    }
    println!("\nexport KUBECONFIG={}", status.kubeconfig.display());
}
