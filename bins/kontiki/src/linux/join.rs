//! Flags for joining a cluster, shared by servers and agents.

use clap::Args;
pub use host::config::{AGENT_DIR, SERVER_DIR};
use kontiki::Builder;
use operations::join::Invitation;

#[derive(Args)]
pub struct Join {
    /// Join the cluster at this server or virtual IP. A machine that has already joined needs no token, and
    /// uses this address to find servers that have moved
    #[arg(long, value_name = "ADDRESS")]
    join: Option<String>,
    /// Bootstrap token, from `kontiki token create`
    #[arg(long, env = "KONTIKI_TOKEN", hide_env_values = true)]
    token: Option<String>,
}

impl Join {
    /// Returns the join address and token, if both are set. The token is not parsed by clap, whose errors
    /// would print it.
    pub fn invitation(&self) -> anyhow::Result<Option<Invitation>> {
        let (Some(address), Some(token)) = (&self.join, &self.token) else { return Ok(None) };
        Ok(Some(Invitation { address: address.clone(), token: token.parse()? }))
    }

    /// Configures `server` to join a cluster if the address and token are set.
    pub fn apply(&self, server: Builder) -> Builder {
        let (Some(address), Some(token)) = (&self.join, &self.token) else { return server };
        server.join(address, token)
    }

    pub fn address(&self) -> Option<String> {
        self.join.clone()
    }

    pub fn is_requested(&self) -> bool {
        self.join.is_some()
    }
}
