//! Parses `profiles[].plugins`, which enables plugins per extension point.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use serde::{Deserialize, de::IgnoredAny};
use serde_json::Value;

use crate::{
    Registry, SchedulerPlugin,
    profile::{self, Profile},
};

/// Extension points that are accepted but need no configuration, because each plugin prepares its own filter
/// and score state.
const OTHER_POINTS: [&str; 11] = [
    "preEnqueue",
    "queueSort",
    "preFilter",
    "preScore",
    "reserve",
    "permit",
    "preBind",
    "bind",
    "postBind",
    "placementGenerate",
    "placementScore",
];

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct ProfileConfig {
    scheduler_name: Option<String>,
    /// Ignored: all nodes are scored.
    #[serde(rename = "percentageOfNodesToScore")]
    _percentage: Option<IgnoredAny>,
    plugins: BTreeMap<String, PluginSet>,
    plugin_config: Vec<PluginConfig>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PluginSet {
    enabled: Vec<Plugin>,
    disabled: Vec<Plugin>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Plugin {
    name: String,
    #[serde(default)]
    weight: u32,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PluginConfig {
    name: String,
    #[serde(default)]
    args: Value,
}

impl PluginSet {
    fn disables(&self, plugin: &str) -> bool {
        self.disabled.iter().any(|one| one.name == "*" || one.name == plugin)
    }

    fn enables(&self, plugin: &str) -> Option<&Plugin> {
        self.enabled.iter().find(|one| one.name == plugin)
    }
}

pub(super) fn read(written: ProfileConfig, registry: &Registry) -> Result<Profile, String> {
    for (point, set) in &written.plugins {
        let is_known = matches!(point.as_str(), "multiPoint" | "filter" | "postFilter" | "score");
        if !is_known && !OTHER_POINTS.contains(&point.as_str()) {
            return Err(format!("plugins: unknown extension point {point:?}"));
        }
        set.enabled
            .iter()
            .try_for_each(|one| find_plugin(registry, &one.name).map(drop))
            .map_err(|why| format!("plugins.{point}: {why}"))?;
    }
    // Resolves a plugin's weight at an extension point. The specific point overrides `multiPoint`, which
    // overrides the default.
    let weight = |point: &str, plugin: &str, default: i64| {
        let mut weight = Some(default);
        for set in ["multiPoint", point].into_iter().filter_map(|point| written.plugins.get(point)) {
            let kept = weight.filter(|_| !set.disables(plugin));
            weight = set.enables(plugin).map(|enabled| i64::from(enabled.weight.max(1))).or(kept);
        }
        weight
    };
    let mut profile = Profile {
        name: written.scheduler_name.clone().unwrap_or_else(|| profile::DEFAULT.to_owned()),
        ..Profile::default()
    };
    for plugin in registry.plugins() {
        let (name, default) = (plugin.name(), plugin.default_weight());
        if weight("filter", name, 1).is_none() {
            profile.disabled_filters.insert(name.to_owned());
        }
        if weight("postFilter", name, 1).is_none() {
            profile.disabled_post_filters.insert(name.to_owned());
        }
        let configured = weight("score", name, default).unwrap_or(0);
        if configured != default {
            profile.weights.insert(name.to_owned(), configured);
        }
    }
    if profile.name.is_empty() {
        return Err("schedulerName is required".to_owned());
    }
    let mut configured = HashSet::new();
    for PluginConfig { name, args } in written.plugin_config {
        if !configured.insert(name.clone()) {
            return Err(format!("duplicate pluginConfig of {name}"));
        }
        find_plugin(registry, &name)
            .and_then(|plugin| plugin.configure(args, &mut profile).map_err(|why| why.to_string()))
            .map_err(|why| format!("pluginConfig of {name}: {why}"))?;
    }
    Ok(profile)
}

fn find_plugin<'a>(registry: &'a Registry, name: &str) -> Result<&'a Arc<dyn SchedulerPlugin>, String> {
    registry
        .find(name)
        .ok_or_else(|| format!("the plugin {name:?} does not exist; it is neither built in nor registered"))
}
