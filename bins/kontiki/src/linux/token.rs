//! `kontiki token`

use std::time::Duration;

use clap::{Args, Subcommand};
use host::{config::Config, upgrade::signature::UpgradeKey};
use kontiki::program;
use operations::{
    ClusterAdmin,
    join::tokens::{Role, SignedDuration, Timestamp, TokenSummary},
};
use store_ctl::Table;

use super::location::Location;

/// Create, list and revoke bootstrap tokens for joining a cluster.
///
/// Run this on a server: it needs the cluster keys.
#[derive(Args)]
pub struct Token {
    #[command(flatten)]
    location: Location,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create a token and print it; any number of machines can join with it until it expires
    Create {
        /// Create a token for servers. It grants access to all cluster keys
        #[arg(long)]
        server: bool,
        /// Time to live, such as 30m or 48h; 0 never expires [default: 24h, for servers 1h]
        #[arg(long, value_name = "DURATION", value_parser = go_duration::parse_with_days)]
        ttl: Option<Duration>,
        /// Description of the token, shown by `list`
        #[arg(long, default_value = "")]
        description: String,
        /// Print the whole join command
        #[arg(long)]
        print_join_command: bool,
    },
    /// List the tokens, without their secrets
    List,
    /// Revoke a token. Machines that have already joined are not affected
    Delete {
        /// The token or its ID
        token: String,
    },
}

impl Token {
    pub fn run(self) -> anyhow::Result<()> {
        let (dir, port) = self.location.find()?;
        let admin = ClusterAdmin::new(&dir, port);
        match self.command {
            Command::Create { server, ttl, description, print_join_command } => {
                let (role, hours) = if server { (Role::Server, 1) } else { (Role::Node, 24) };
                let ttl = ttl.map(SignedDuration::try_from).transpose()?;
                let lifetime =
                    Some(ttl.unwrap_or(SignedDuration::from_hours(hours))).filter(|ttl| !ttl.is_zero());
                // The data directory contains a copy of `config.yaml` only if the server was set up by
                // `kontiki install`.
                let is_installed = dir.join("config.yaml").exists();
                let address = (print_join_command || is_installed)
                    .then(|| program::block_on(admin.join_address()))
                    .transpose()?
                    .transpose()?;
                let token = program::block_on(admin.create_token(role, lifetime, &description))??;
                let mut flags = format!("--join {} --token {token}", address.unwrap_or_default());
                if is_installed && let Ok(key) = UpgradeKey::pinned() {
                    flags += &format!(" --upgrade-key {key}");
                }
                // All servers need the same port and address family, and `listen` is not inherited.
                let config = Config::installed().ok().flatten().filter(|_| is_installed && server);
                if let Some(listen) = config.and_then(|config| config.text("listen")) {
                    flags += &format!(" --listen {listen}");
                }
                let command = match (is_installed, server) {
                    (true, true) => format!("sudo kontiki install {flags} --server"),
                    (true, false) => format!("sudo kontiki install {flags}"),
                    (false, true) => format!("kontiki server {flags}"),
                    (false, false) => format!("kontiki agent {flags}"),
                };
                if print_join_command {
                    println!("{command}");
                } else {
                    println!("{token}");
                    if is_installed {
                        // Use stderr, because scripts read the token from stdout.
                        eprintln!("\nOn the new machine, run:\n  {command}");
                    }
                }
            }
            Command::List => table(&program::block_on(admin.tokens())??),
            Command::Delete { token } => {
                program::block_on(admin.delete_token(&token))??;
                println!("the token is revoked");
            }
        }
        Ok(())
    }
}

fn table(tokens: &[TokenSummary]) {
    let mut table = Table::new(&["ID", "FOR", "EXPIRES", "DESCRIPTION"]);
    for TokenSummary { id, role, expires, description, .. } in tokens {
        let role = match role {
            Some(Role::Node) => "nodes",
            Some(Role::Server) => "servers",
            None => "-",
        };
        let expires = match expires {
            Some(end) if *end < Timestamp::now() => "expired".to_owned(),
            Some(end) => end.to_string(),
            None => "never".to_owned(),
        };
        table.row(&[id, &role, &expires, description]);
    }
    println!("{table}");
}
