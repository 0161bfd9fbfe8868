//! `kontiki rotate`

use clap::{Args, Subcommand};
use host::rotate;
use kontiki::program;
use operations::rotation::{Key, Request, administrator};

use super::location::Location;

/// Rotate the cluster CA, the service account key or the encryption key while the cluster is running.
///
/// Run this on any server. Each phase starts after all participants have confirmed the previous one. The
/// rotation can be interrupted at any time; run the command again, on any server, to resume.
#[derive(Args)]
pub struct Rotate {
    #[command(flatten)]
    location: Location,
    /// Print what would be done, and change nothing
    #[arg(long, global = true)]
    dry_run: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Replace the cluster CA and the store's CA, and the certificates of all servers and nodes
    Ca {
        /// Do not wait for this node. It must join again afterwards
        #[arg(long, value_name = "NAME", value_delimiter = ',')]
        skip_node: Vec<String>,
    },
    /// Replace the key that signs service account tokens
    ServiceAccountKey {
        /// Retire the old key without waiting for pods to renew their tokens. Their requests are rejected
        /// until they do
        #[arg(long)]
        now: bool,
    },
    /// Replace the key that encrypts Secrets at rest, and re-encrypt them
    EncryptionKey,
}

impl Rotate {
    pub fn run(self) -> anyhow::Result<()> {
        let (dir, port) = self.location.find()?;
        let (key, skipped_nodes, is_urgent) = match self.command {
            Command::Ca { skip_node } => (Key::Ca, skip_node, false),
            Command::ServiceAccountKey { now } => (Key::ServiceAccountKey, Vec::new(), now),
            Command::EncryptionKey => (Key::EncryptionKey, Vec::new(), false),
        };
        let request = Request { key, may_begin: true, skipped_nodes, is_urgent };
        let overview = program::block_on(administrator::overview(&dir, port, &request))??;
        println!("servers: {}", overview.servers.join(", "));
        for server in &overview.servers_away {
            println!("the server {server} does not respond, and will block the rotation");
        }
        if key == Key::Ca {
            println!("nodes: {}", overview.nodes);
        }
        for node in overview.nodes_not_ready.iter().filter(|node| !request.skipped_nodes.contains(node)) {
            println!(
                "the node {node} is not ready, and will block the rotation unless you add --skip-node \
                 {node}"
            );
        }
        if let Some(phase) = overview.phase {
            println!("a rotation is in progress, in phase {}", phase + 1);
        }
        if self.dry_run {
            for (number, phase) in key.phases().iter().enumerate().skip(overview.phase.unwrap_or(0)) {
                println!("phase {} of {}: {phase}", number + 1, key.phases().len());
            }
            println!("afterwards:\n{}\ndry run: nothing was changed", consequences(key));
            return Ok(());
        }
        let report_progress = |line: &str| println!("{line}");
        for path in program::block_on(rotate::run(&dir, port, request, &report_progress))?? {
            report_progress(&format!("rewrote {}", path.display()));
        }
        report_progress(&format!("the rotation is complete. From now on:\n{}", consequences(key)));
        Ok(())
    }
}

fn consequences(key: Key) -> &'static str {
    match key {
        Key::Ca => {
            "  - client certificates of the old CA are rejected: copies of the admin kubeconfig, and all created by `kontiki kubeconfig`\n  \
             - earlier join tokens pin the old CA, but are not revoked: `kontiki token delete` them, and create new ones\n  \
             - earlier backups contain the old CA, which the nodes do not trust: create a new one with `kontiki backup now`"
        }
        Key::ServiceAccountKey => {
            "  - tokens of the old key are rejected: those of `kubectl create token`, and copies of the tokens in Secrets\n  \
             - earlier backups contain the old key: create a new one with `kontiki backup now`"
        }
        Key::EncryptionKey => {
            "  - all objects are encrypted with the new key; the old one stays in pki/encryption.yaml, to read the store's history"
        }
    }
}
