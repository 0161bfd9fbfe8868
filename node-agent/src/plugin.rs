//! Wraps the agent as a plugin, which the supervisor restarts if one of its tasks fails.

use async_trait::async_trait;
use client::{Context, Identity, Leadership, Permissions, Plugin, PluginError};
use parking_lot::Mutex;

use crate::{Agent, Error, Handle};

/// Runs an [`Agent`] and rebuilds it after a failure. Containers keep running (invariant N1).
pub struct AgentPlugin {
    node_name: String,
    handle: Handle,
    ready: tokio::sync::watch::Sender<bool>,
    first: Mutex<Option<Agent>>,
    build: Box<dyn Fn() -> Result<Agent, Error> + Send + Sync>,
}

impl AgentPlugin {
    /// Calls `build` once immediately, so that invalid options or a port conflict are reported to the
    /// caller. `build` is called again for each restart.
    ///
    /// Whichever API client `build` gives the agent, it runs with the client and the shared informers that
    /// the supervisor passes to `Plugin::run`.
    pub fn new(build: Box<dyn Fn() -> Result<Agent, Error> + Send + Sync>) -> Result<Self, Error> {
        let first = build()?;
        let (node_name, handle, ready) =
            (first.options.node_name.clone(), first.handle(), first.ready.clone());
        Ok(Self { node_name, handle, ready, first: Mutex::new(Some(first)), build })
    }

    /// Returns a handle for observing the running agent.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }
}

#[async_trait]
impl Plugin for AgentPlugin {
    fn name(&self) -> &str {
        "node-agent"
    }

    /// Requests no RBAC permissions. The node authorizer limits a node to the objects that its pods use, and
    /// a role would grant more.
    fn permissions(&self) -> Permissions {
        Permissions::new()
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
