//! The registry of scheduler plugins and their per-profile settings.

use std::{fmt, sync::Arc};

use client::Permissions;
use k8s_openapi::api::core::v1::Pod as KubePod;
use serde_json::Value;

use crate::{
    cluster::{Cluster, Node, Slot},
    framework::{Membership, Move, Prepared, Reason, SCORE_MAX, SchedulerPlugin, View},
    limits::WEIGHT_MAX,
    plugins,
    pod::Pod,
    profile::Profile,
};

/// A plugin with this name is registered already.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("there is already a scheduler plugin named {0:?}")]
pub struct DuplicatePlugin(pub String);

/// The plugins of a scheduler, in the order in which they run. The default has the built-in ones. See
/// [`framework`](crate::framework) for an example.
#[derive(Clone)]
pub struct Registry {
    plugins: Vec<Arc<dyn SchedulerPlugin>>,
}

impl Default for Registry {
    fn default() -> Self {
        Self { plugins: plugins::built_in() }
    }
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.names()).finish()
    }
}

impl Registry {
    /// Adds a plugin, which runs in every profile that does not disable it. Call this before
    /// [reading](crate::configuration::read) a configuration.
    pub fn register(&mut self, plugin: Arc<dyn SchedulerPlugin>) -> Result<(), DuplicatePlugin> {
        let known = self.names().position(|name| name == plugin.name());
        match known {
            Some(at) if plugin.is_replacement() => self.plugins[at] = plugin,
            Some(_) => return Err(DuplicatePlugin(plugin.name().to_owned())),
            None => self.plugins.push(plugin),
        }
        Ok(())
    }

    /// The names of all plugins, in order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.plugins.iter().map(|plugin| plugin.name())
    }

    pub(crate) fn plugins(&self) -> &[Arc<dyn SchedulerPlugin>] {
        &self.plugins
    }

    /// The plugin with this name.
    pub fn find(&self, name: &str) -> Option<&Arc<dyn SchedulerPlugin>> {
        self.plugins.iter().find(|plugin| plugin.name() == name)
    }

    /// Returns the pod's gang. All plugins are consulted regardless of profile, because the pods of a gang
    /// may use different profiles.
    pub(crate) fn permit(&self, pod: &Pod, cluster: &Cluster) -> Option<Membership> {
        self.plugins.iter().rev().find_map(|plugin| plugin.permit(pod, cluster))
    }

    /// Returns the permissions that the plugins declare, plus read access to their watched kinds.
    pub(crate) fn permissions(&self) -> Permissions {
        self.plugins.iter().fold(Permissions::new(), |permissions, plugin| {
            permissions.and(plugin.watches().permissions).and(plugin.permissions())
        })
    }

    /// The plugins that filter or score in a profile.
    pub(crate) fn enabled(&self, profile: &Profile) -> Vec<Enabled> {
        let configured = self.plugins.iter().map(|plugin| Enabled {
            filters: plugin.is_required() || profile.filters(plugin.name()),
            weight: profile
                .weights
                .get(plugin.name())
                .copied()
                .unwrap_or_else(|| plugin.default_weight())
                .min(WEIGHT_MAX),
            args: Arc::new(profile.args.get(plugin.name()).cloned().unwrap_or_default()),
            plugin: Arc::clone(plugin),
        });
        configured.filter(|one| one.filters || one.weight > 0).collect()
    }
}

/// A plugin with its settings in one profile.
pub(crate) struct Enabled {
    pub(crate) plugin: Arc<dyn SchedulerPlugin>,
    /// Whether the plugin's filter is enabled.
    pub(crate) filters: bool,
    pub(crate) weight: i64,
    pub(crate) args: Arc<Value>,
}

impl Enabled {
    /// Appends the plugin's per-cycle state for `pod` to `all`.
    pub(crate) fn prepare(&self, pod: &Pod, cluster: &Cluster, profile: &Profile, all: &mut Vec<Active>) {
        let active =
            |prepared: Box<dyn Prepared>| Active { prepared, filters: self.filters, weight: self.weight };
        all.extend(self.plugin.prepare(pod, cluster, profile).map(active));
        if self.plugin.reads_objects() {
            all.push(active(Box::new(WholeObjects {
                plugin: Arc::clone(&self.plugin),
                pod: pod.object.clone().expect("a pod is queued with its object if a plugin reads objects"),
                args: Arc::clone(&self.args),
            })));
        }
    }
}

/// A plugin's per-cycle state with its profile settings.
pub(crate) struct Active {
    prepared: Box<dyn Prepared>,
    filters: bool,
    pub(crate) weight: i64,
}

impl Active {
    pub(crate) fn filter(&self, node: &Node, cluster: &Cluster) -> Option<Reason> {
        if self.filters { self.prepared.filter(node, cluster) } else { None }
    }

    pub(crate) fn shift(&mut self, moved: &Move<'_>) {
        self.prepared.shift(moved);
    }

    pub(crate) fn score(&self, feasible: &[Slot], cluster: &Cluster) -> Option<Vec<i64>> {
        if self.weight > 0 { self.prepared.score(feasible, cluster) } else { None }
    }
}

/// An adapter that calls [`SchedulerPlugin::filter`] and [`SchedulerPlugin::score`]. It lives for one
/// scheduling cycle, so results are never reused for other pods.
struct WholeObjects {
    plugin: Arc<dyn SchedulerPlugin>,
    pod: Arc<KubePod>,
    args: Arc<Value>,
}

const NODE_OBJECT: &str = "a node that exists has its object if a plugin reads objects";

impl Prepared for WholeObjects {
    fn filter(&self, node: &Node, cluster: &Cluster) -> Option<Reason> {
        let object = node.object.as_deref().expect(NODE_OBJECT);
        self.plugin.filter(&self.pod, object, &View { cluster, node, args: &self.args }).err()
    }

    fn score(&self, feasible: &[Slot], cluster: &Cluster) -> Option<Vec<i64>> {
        let score = |slot: &Slot| {
            let node = &cluster.nodes[*slot];
            let object = node.object.as_deref().expect(NODE_OBJECT);
            self.plugin
                .score(&self.pod, object, &View { cluster, node, args: &self.args })
                .clamp(0, SCORE_MAX)
        };
        Some(feasible.iter().map(score).collect())
    }
}
