//! The plugin trait, its context, and the supervisor that runs plugins.
//!
//! The scheduler, the controllers and the node agent are all ordinary plugins. A plugin cannot tell whether
//! it runs inside a server or in a separate process.
//!
//! ```text
//!   Supervisor --+-- election "kube-controller-manager": one Lease, one set of informers
//!                |       +-- term --+-- "deployment": run, run again after a panic, ...
//!                |                  +-- "job": run
//!                +-- election "backup" -- term -- "backup": run
//!                +-- no election ---------------- "node-agent": run
//! ```

mod context;
mod controller;
mod grant;
mod member;
mod monitor;
mod permissions;
mod supervisor;
#[cfg(test)]
mod tests;

use api::identity::{
    NODES, PLUGINS, node_in, node_user, service_account_groups, service_account_of, service_account_user,
};
use async_trait::async_trait;

pub use self::{
    context::Context,
    controller::Controller,
    monitor::Monitor,
    permissions::Permissions,
    supervisor::{Connection, Supervisor, SupervisorError},
};

/// The error returned by a failed plugin run. Any error converts into this type with `?`.
pub type PluginError = Box<dyn std::error::Error + Send + Sync>;

/// A consumer of the API that a [`Supervisor`] runs.
///
/// ```
/// use k8s_openapi::api::core::v1::ConfigMap;
/// use kontiki_client::{Context, Plugin, PluginError, Permissions, Supervisor, fake};
/// use tokio_util::sync::CancellationToken;
///
/// struct Counter(CancellationToken);
///
/// #[async_trait::async_trait]
/// impl Plugin for Counter {
///     fn name(&self) -> &str {
///         "counter"
///     }
///
///     fn permissions(&self) -> Permissions {
///         Permissions::new().read::<ConfigMap>()
///     }
///
///     async fn run(&self, context: Context) -> Result<(), PluginError> {
///         let config_maps = context.informers.get::<ConfigMap>();
///         config_maps.wait_synced().await;
///         println!("{} ConfigMaps", config_maps.len());
///         self.0.cancel();
///         Ok(())
///     }
/// }
///
/// # #[tokio::main] async fn main() -> Result<(), PluginError> {
/// let (server, shutdown) = (std::sync::Arc::new(fake::Objects::new()), CancellationToken::new());
/// Supervisor::new("host-1", server).plugin(Counter(shutdown.clone())).run(shutdown).await?;
/// # Ok(()) }
/// ```
#[async_trait]
pub trait Plugin: Send + Sync + 'static {
    /// The name used in logs, metrics, health checks and roles. Must be a DNS label that is unique within the
    /// supervisor.
    fn name(&self) -> &str;

    /// The plugin's RBAC permissions. Permissions to record events and hold its Lease are added
    /// automatically.
    fn permissions(&self) -> Permissions;

    /// The user that the plugin acts as.
    fn identity(&self) -> Identity {
        Identity::plugin(self.name())
    }

    /// The plugin's leader election mode.
    fn leadership(&self) -> Leadership {
        Leadership::Elected
    }

    /// Called once in a process that starts as a standby. Informers requested here are already synced when
    /// the process is elected leader.
    ///
    /// The context is already canceled: it starts no tasks, registers no handlers, and its writes are
    /// rejected.
    ///
    /// Until this process is elected, the caches can be a minute behind.
    fn warm_up(&self, _context: &Context) {}

    /// Runs the plugin. Called once per leadership term, and again with backoff if the call fails or panics,
    /// or if a spawned task panics. A leader-elected plugin that fails five times in a row gives
    /// up its Lease.
    ///
    /// This method may return `Ok` immediately; spawned tasks keep running until `context.shutdown` is
    /// canceled. If the method is still running at that point, it must return within
    /// 5 seconds. It must be cancel-safe.
    async fn run(&self, context: Context) -> Result<(), PluginError>;
}

/// Determines which replicas of a plugin are active.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Leadership {
    /// The plugin runs in the process that holds the Lease `kube-system/NAME`. Its writes are rejected once
    /// that process loses the Lease (invariant C4).
    Elected,
    /// All plugins in the group run in the process that holds the Lease `kube-system/GROUP`. Their writes are
    /// rejected once that process loses the Lease.
    ///
    /// Plugins in a group share informers, which authenticate as `system:GROUP`. The group should contain the
    /// same plugins in every process.
    Group(String),
    /// The plugin runs in every process, without leader election. Its writes carry no fencing token.
    None,
}

/// The user that a plugin acts as.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    user: String,
}

impl Identity {
    /// The user `system:kontiki:plugin:NAME`.
    pub fn plugin(name: &str) -> Self {
        Self { user: format!("system:kontiki:plugin:{name}") }
    }

    /// An arbitrary user. The plugin also gets any other permissions bound to that user.
    pub fn user(name: &str) -> Self {
        Self { user: name.to_owned() }
    }

    /// A service account. No ServiceAccount object is needed.
    pub fn service_account(namespace: &str, name: &str) -> Self {
        Self { user: service_account_user(namespace, name) }
    }

    /// A node, whose permissions come from the node authorizer.
    pub fn node(name: &str) -> Self {
        Self { user: node_user(name) }
    }

    /// Returns the user name, as accepted by `kubectl auth can-i --as`.
    pub fn name(&self) -> &str {
        &self.user
    }

    /// Returns the user's groups, excluding `system:authenticated`.
    pub fn groups(&self) -> Vec<String> {
        let mut groups = vec![PLUGINS.to_owned()];
        groups.extend(node_in(&self.user).map(|_| NODES.to_owned()));
        if let Some((namespace, _)) = self.account() {
            groups.extend(service_account_groups(namespace));
        }
        groups
    }

    /// Returns the namespace and name if this identity is a service account.
    fn account(&self) -> Option<(&str, &str)> {
        service_account_of(&self.user)
    }
}
