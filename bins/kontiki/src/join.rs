//! The flags with which servers and agents join a cluster.

use clap::Args;
pub use host::config::{AGENT_DIR, SERVER_DIR};
use kontiki::Builder;
use operations::join::Invitation;

#[derive(Args)]
pub struct Join {
    /// Join the cluster at this server or virtual IP. A machine that has joined needs no token, and finds servers that have moved there
    #[arg(long, value_name = "ADDRESS")]
    join: Option<String>,
    /// Bootstrap token, from `kontiki token create`
    #[arg(long, env = "KONTIKI_TOKEN", hide_env_values = true)]
    token: Option<String>,
}

impl Join {
    /// The token is read here and not by clap, whose errors repeat what they refuse.
    pub fn invitation(&self) -> anyhow::Result<Option<Invitation>> {
        let (Some(address), Some(token)) = (&self.join, &self.token) else { return Ok(None) };
        Ok(Some(Invitation { address: address.clone(), token: token.parse()? }))
    }

    /// Has a server join, if that is asked for.
    pub fn apply(&self, server: Builder) -> Builder {
        let (Some(address), Some(token)) = (&self.join, &self.token) else { return server };
        server.join(address, token)
    }

    pub fn address(&self) -> Option<String> {
        self.join.clone()
    }

    pub fn is_asked(&self) -> bool {
        self.join.is_some()
    }
}
