//! Plugins: what they declare, what they are given, and the supervisor that runs them.
//!
//! The scheduler, each controller and the node agent are plugins like any other. A plugin cannot tell whether it runs in a server or in
//! a process of its own.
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
mod rights;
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
    rights::Rights,
    supervisor::{Connection, Supervisor, SupervisorError},
};

/// Why a run of a plugin failed. `?` converts any error into it.
pub type PluginError = Box<dyn std::error::Error + Send + Sync>;

/// A consumer of the API that a [`Supervisor`] runs.
///
/// ```
/// use k8s_openapi::api::core::v1::ConfigMap;
/// use kontiki_client::{Context, Plugin, PluginError, Rights};
///
/// struct Census;
///
/// #[async_trait::async_trait]
/// impl Plugin for Census {
///     fn name(&self) -> &str {
///         "census"
///     }
///
///     fn rights(&self) -> Rights {
///         Rights::new().read::<ConfigMap>()
///     }
///
///     async fn run(&self, context: Context) -> Result<(), PluginError> {
///         let config_maps = context.informers.get::<ConfigMap>();
///         context.every(std::time::Duration::from_secs(60), move || {
///             println!("{} ConfigMaps", config_maps.len());
///             async {}
///         });
///         Ok(())
///     }
/// }
/// ```
#[async_trait]
pub trait Plugin: Send + Sync + 'static {
    /// Its name in logs, metrics, health checks and roles: a DNS label that no other plugin of the supervisor has.
    fn name(&self) -> &str;

    /// What it may do. The rights to record events and to hold its Lease are added.
    fn rights(&self) -> Rights;

    /// The user that it acts as.
    fn identity(&self) -> Identity {
        Identity::plugin(self.name())
    }

    /// Where it runs when several processes have it.
    fn leadership(&self) -> Leadership {
        Leadership::Elected
    }

    /// Called once in a process that begins as a standby. The informers that are asked for here are warm when a term begins.
    ///
    /// The context has ended already: it starts no task, keeps no handler, and its writes are refused.
    fn warm_up(&self, _context: &Context) {}

    /// Called once per term of leadership, and again after a back-off if it fails, panics, or one of its tasks panics. An elected
    /// plugin that [keeps failing](crate::limits::RESIGN_FAILURES) gives up its Lease.
    ///
    /// It may return `Ok` at once: the tasks that it has spawned go on until `context.shutdown` is cancelled. After that it has
    /// [`STEP_DOWN_TIMEOUT`](crate::limits::STEP_DOWN_TIMEOUT) to return, and it must be safe to drop at any await.
    async fn run(&self, context: Context) -> Result<(), PluginError>;
}

/// Where a plugin runs when several processes have it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Leadership {
    /// In the process that holds the Lease `kube-system/NAME`. Its writes are fenced (invariant C4).
    Elected,
    /// In the process that holds the Lease `kube-system/GROUP`, beside the other members of the group. Its writes are fenced too.
    ///
    /// The members share informers, which read as the user `system:GROUP`. All processes should have the same members.
    Group(String),
    /// In every process, without a fence.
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

    /// Any user. It also has the rights that others have bound to it.
    pub fn user(name: &str) -> Self {
        Self { user: name.to_owned() }
    }

    /// A service account. No ServiceAccount object is needed.
    pub fn service_account(namespace: &str, name: &str) -> Self {
        Self { user: service_account_user(namespace, name) }
    }

    /// A node, which has its rights from the node authorizer.
    pub fn node(name: &str) -> Self {
        Self { user: node_user(name) }
    }

    /// The user name, as `kubectl auth can-i --as` takes it.
    pub fn name(&self) -> &str {
        &self.user
    }

    /// The groups of the user, apart from `system:authenticated`.
    pub fn groups(&self) -> Vec<String> {
        let mut groups = vec![PLUGINS.to_owned()];
        groups.extend(node_in(&self.user).map(|_| NODES.to_owned()));
        if let Some((namespace, _)) = self.account() {
            groups.extend(service_account_groups(namespace));
        }
        groups
    }

    /// Namespace and name, if it is a service account.
    fn account(&self) -> Option<(&str, &str)> {
        service_account_of(&self.user)
    }
}
