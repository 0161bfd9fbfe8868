//! The agent as a plugin, which a supervisor restarts when one of its parts has failed.

use async_trait::async_trait;
use client::{Context, Identity, Leadership, Plugin, PluginError, Rights};
use parking_lot::Mutex;

use crate::{Agent, Error, Handle};

/// Runs an [`Agent`], and a new one after a failure. No container is stopped by that (invariant N1).
pub struct AgentPlugin {
    node_name: String,
    handle: Handle,
    ready: tokio::sync::watch::Sender<bool>,
    first: Mutex<Option<Agent>>,
    build: Box<dyn Fn() -> Result<Agent, Error> + Send + Sync>,
}

impl AgentPlugin {
    /// Builds the first agent now, so that bad options or a port in use are reported to the caller. Each agent uses the client and the
    /// informers of its run, whatever it was built with.
    pub fn new(build: Box<dyn Fn() -> Result<Agent, Error> + Send + Sync>) -> Result<Self, Error> {
        let first = build()?;
        let (node_name, handle, ready) =
            (first.options.node_name.clone(), first.handle(), first.ready.clone());
        Ok(Self { node_name, handle, ready, first: Mutex::new(Some(first)), build })
    }

    /// To look at the running agent from outside.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }
}

#[async_trait]
impl Plugin for AgentPlugin {
    fn name(&self) -> &str {
        "node-agent"
    }

    /// The node authorizer gives a node its rights, and confines them to what its pods use. A role would give more.
    fn rights(&self) -> Rights {
        Rights::new()
    }

    fn identity(&self) -> Identity {
        Identity::node(&self.node_name)
    }

    fn leadership(&self) -> Leadership {
        Leadership::None
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        let first = self.first.lock().take();
        let mut agent = match first {
            Some(first) => first,
            None => (self.build)()?,
        };
        agent.objects = context.client.objects().clone();
        agent.ready = self.ready.clone();
        let agent = agent.sharing(context.informers.clone(), context.informers.clone());
        Ok(agent.run(context.shutdown.clone()).await?)
    }
}
