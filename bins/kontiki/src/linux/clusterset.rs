//! `kontiki clusterset`

use std::time::Duration;

use clap::{Args, Subcommand};
use kontiki::program;
use multicluster::admin;
use operations::join::{Invitation, clusterset::Administrator};
use store_ctl::Table;

use super::{confirmation::Confirmation, location::Location};
use crate::{duration, logs::escape_for_terminal};

/// Lifetime of the join token that `kontiki clusterset init` prints.
const TOKEN_TTL: &str = "1h";

/// Manage a cluster set, whose members share Services and workloads.
///
/// Run this on a server: it needs the cluster keys. One cluster is the hub, and the others connect to its
/// API.
#[derive(Args)]
pub struct Clusterset {
    #[command(flatten)]
    location: Location,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Make this cluster the hub and first member of a new set, and print a join command
    Init {
        /// Name of this cluster in the set: a DNS label
        #[arg(long)]
        name: String,
    },
    /// On the hub: create and print a join token for one cluster
    Token {
        /// Time to live, such as 30m or 48h
        #[arg(long, value_name = "DURATION", default_value = TOKEN_TTL, value_parser = duration::between(1, u32::MAX))]
        ttl: Duration,
        /// Let this existing member join again, to replace an expired or stolen credential
        #[arg(long, value_name = "NAME")]
        member: Option<String>,
    },
    /// Join this cluster to a set
    Join {
        /// Address of the hub's API: a host, with or without https:// and a port
        hub: String,
        /// Token from `kontiki clusterset token` on the hub
        #[arg(long, env = "KONTIKI_CLUSTERSET_TOKEN", hide_env_values = true)]
        token: String,
        /// Name of this cluster in the set: a DNS label
        #[arg(long)]
        name: String,
    },
    /// Remove this cluster from its set. Imported Services are deleted; placed workloads remain
    Leave,
    /// On the hub: remove a member from the set and revoke its credential. Asks for confirmation if the
    /// member is healthy
    Remove {
        /// Name of the member
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// On a hub restored from a backup: allow the members to reconnect
    Resume,
    /// Show the members, their health, and whether the hub is reachable
    Status,
}

impl Clusterset {
    pub fn run(self) -> anyhow::Result<()> {
        let (dir, port) = self.location.find()?;
        let outcome = program::block_on(async { self.command.run(&Administrator::of(&dir, port)?).await })?;
        // Escape errors, because they may contain untrusted text from the hub cluster.
        outcome.map_err(|error| anyhow::Error::msg(escape_for_terminal(&format!("{error:#}"))))
    }
}

impl Command {
    async fn run(self, cluster: &Administrator) -> anyhow::Result<()> {
        match self {
            Self::Init { name } => {
                let address = cluster.init(&name).await?;
                let token = cluster.token(TOKEN_TTL.parse()?).await?;
                println!(
                    "This cluster is the hub {name}. To join another cluster, run this on one of its \
                     servers within {TOKEN_TTL}:\n"
                );
                println!("kontiki clusterset join {address} --token {token} --name NAME");
            }
            Self::Token { ttl, member } => println!("{}", cluster.token_for(member, ttl.try_into()?).await?),
            Self::Join { hub, token, name } => {
                cluster.join(&name, &Invitation { address: hub, token: token.parse()? }).await?;
                println!("this cluster has joined as {name}");
            }
            Self::Leave => {
                let notify_error = admin::leave(cluster.client()).await?;
                println!("this cluster has left the set");
                if let Some(why) = notify_error.as_deref().map(escape_for_terminal) {
                    eprintln!(
                        "The hub was not notified: {why}. If it still lists this cluster, run `kontiki \
                         clusterset remove` there."
                    );
                }
            }
            Self::Remove { name, confirmation } => {
                let set = admin::status(cluster.client()).await?;
                // A restored hub has only outdated health reports.
                let is_current_hub = set.hub == set.name && !set.is_suspended;
                let is_healthy = set.members.iter().any(|member| member.name == name && member.is_healthy);
                if is_current_hub && is_healthy && name != set.name {
                    confirmation.require(&format!(
                        "the member {name} is healthy. Removing it disconnects its Services from the set"
                    ))?;
                }
                admin::remove(cluster.client(), &name).await?;
                println!(
                    "{name} is removed. If it is currently unreachable, run `kontiki clusterset leave` \
                     there"
                );
            }
            Self::Resume => match admin::resume(cluster.client()).await?.as_slice() {
                [] => println!("no member is suspended"),
                members => println!("these members can connect again: {}", members.join(", ")),
            },
            Self::Status => show(&admin::status(cluster.client()).await?),
        }
        Ok(())
    }
}

fn show(status: &admin::Status) {
    let admin::Status { name, hub, is_leaving, is_suspended, hub_failure, members } = status;
    let hub = escape_for_terminal(hub);
    println!(
        "This cluster is {name}{}; the hub is {hub}.",
        if *is_leaving { ", and is leaving" } else { "" }
    );
    if let Some(why) = hub_failure.as_deref().map(escape_for_terminal) {
        println!("The hub cannot be used: {why}. Showing the last known state.");
    }
    if *is_suspended {
        println!("Warning: {}.", multicluster::restore::ADVICE);
    }
    let mut table = Table::new(&["NAME", "HEALTHY", "SINCE", "POD CIDRS"]);
    for member in members {
        let since = member.health_changed.map(|since| since.to_string()).unwrap_or_default();
        let cidrs: Vec<String> = member.pod_cidrs.iter().map(ToString::to_string).collect();
        let healthy = if member.is_healthy { "yes" } else { "no" };
        table.row(&[&member.name, &healthy, &since, &cidrs.join(",")]);
    }
    println!("\n{table}");
}
