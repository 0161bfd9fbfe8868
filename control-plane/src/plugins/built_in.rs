//! The built-in scheduler and controllers, packaged as ordinary plugins.

use std::sync::Arc;

use client::Plugin;
use operations::pki::Pki;
use registry::Apis;
use scheduler::SchedulerPlugin;
use tokio::sync::watch;

use crate::{Component, Error, Options};

/// Returns the configuration of the built-in scheduler, if it is enabled.
pub(crate) fn scheduling(
    options: &Options,
    plugins: Vec<Arc<dyn SchedulerPlugin>>,
) -> Result<Option<scheduler::Options>, Error> {
    if options.scheduler && options.apis != Apis::Generic {
        let mut registry = scheduler::Registry::default();
        for plugin in plugins {
            registry.register(plugin).map_err(Error::options)?;
        }
        super::scheduling::options(options.scheduler_config.as_deref(), registry).map(Some)
    } else if plugins.is_empty() {
        Ok(None)
    } else {
        Err(Error::options("a scheduler plugin is registered, but the scheduler is disabled"))
    }
}

/// Returns the built-in plugins enabled by `options`.
pub(crate) fn plugins(
    options: &Options,
    pki: &Pki,
    rotating_ca: Option<watch::Receiver<controllers::ClusterCa>>,
    scheduling: Option<scheduler::Options>,
) -> Result<Vec<Arc<dyn Plugin>>, Error> {
    let is_generic = options.apis == Apis::Generic;
    let mut plugins: Vec<Arc<dyn Plugin>> = Vec::new();
    if let Some(scheduling) = scheduling {
        plugins.push(Arc::new(scheduler::Scheduling::new(scheduling)));
    }
    if options.controllers {
        let settings = controllers::Options {
            signing_key: controllers::Secret(pki.ca_key().to_owned()),
            rotating_ca,
            external_cloud_provider: options.cloud_provider.is_some()
                || options.disable.contains(&Component::LoadBalancer),
            built_in_ingress: !options.disable.contains(&Component::Ingress),
            node_eviction: options.node_eviction,
            local_volume_grace_seconds: options.local_volume_grace_s,
            cluster_cidrs: options.cluster_cidr.iter().collect(),
            node_grace_seconds: options.node_grace_s,
            root_ca: pki.ca().to_owned(),
            ..controllers::Options::default()
        };
        let all = if is_generic { controllers::generic(settings) } else { controllers::all(settings) };
        let mut selected = select(all.map_err(Error::options)?, &options.enabled_controllers)?;
        selected.retain(|one| !options.disable.iter().any(|off| controllers_of(*off).contains(&one.name())));
        plugins.extend(selected);
    }
    if let Some(directory) = &options.manifests_dir {
        plugins.push(Arc::new(operations::manifests::Manifests::new(directory.clone())));
    }
    Ok(plugins)
}

/// Returns the controllers enabled by `list`, which uses the syntax of upstream's `--controllers` flag.
fn select(mut all: Vec<Arc<dyn Plugin>>, list: &[String]) -> Result<Vec<Arc<dyn Plugin>>, Error> {
    let mut named = Vec::new();
    for entry in list.iter().filter(|entry| *entry != "*") {
        let (name, is_enabled) = entry.strip_prefix('-').map_or((entry.as_str(), true), |name| (name, false));
        if !all.iter().any(|known| key(known.name()) == key(name)) {
            let mut known: Vec<String> = all.iter().map(|known| known.name().to_owned()).collect();
            known.sort();
            return Err(Error::UnknownController { name: name.to_owned(), known });
        }
        named.push((key(name), is_enabled));
    }
    let others = list.iter().any(|entry| entry == "*");
    all.retain(|controller| {
        let own = key(controller.name());
        named.iter().find(|(name, _)| *name == own).map_or(others, |(_, is_enabled)| *is_enabled)
    });
    Ok(all)
}

/// Normalizes a controller name. Upstream has two spellings for most, such as `garbagecollector` and
/// `garbage-collector-controller`.
fn key(name: &str) -> String {
    name.strip_suffix("-controller").unwrap_or(name).replace('-', "")
}

/// Returns the CA bundle that the controllers publish and the key that they sign with.
pub(crate) fn cluster_ca(pki: &Pki) -> controllers::ClusterCa {
    let key = controllers::Secret(pki.ca_key().to_owned());
    controllers::ClusterCa { certificates: pki.ca().to_owned(), key }
}

/// Returns the names of a component's built-in controllers.
fn controllers_of(component: crate::Component) -> &'static [&'static str] {
    match component {
        crate::Component::Ingress => &["ingress-status", "gateway-status"],
        crate::Component::LocalStorage => &["local-volume"],
        _ => &[],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disabled_component_loses_its_controllers() {
        let pki = Pki::create().unwrap();
        let count = |names: &[&str]| {
            let disable = names.iter().map(|name| name.parse().unwrap()).collect();
            let options =
                Options { disable, enabled_controllers: vec!["*".to_owned()], ..Options::default() };
            plugins(&options, &pki, None, scheduling(&options, Vec::new()).unwrap()).unwrap().len()
        };
        assert_eq!(count(&[]) - count(&["traefik", "local-storage", "servicelb"]), 3);
        assert!("nginx".parse::<Component>().unwrap_err().to_string().contains("network-policy"));
    }

    #[test]
    fn controllers_are_selected_as_upstream_selects_them() {
        let pki = Pki::create().unwrap();
        let names = |list: &str| {
            let enabled_controllers = list.split(',').map(str::to_owned).collect();
            let options = Options { scheduler: false, enabled_controllers, ..Options::default() };
            let selected = plugins(&options, &pki, None, scheduling(&options, Vec::new()).unwrap());
            selected.map(|all| all.iter().map(|plugin| plugin.name().to_owned()).collect::<Vec<_>>())
        };
        let mut all = names("*").unwrap();
        assert_eq!(names("deployment").unwrap(), ["deployment"]);
        assert!(names("-cronjob").unwrap().is_empty());
        all.retain(|name| name != "cronjob");
        assert_eq!(names("*,-cronjob-controller,cronjob").unwrap(), all);
        let error_text = names("*,-cronjobs").unwrap_err().to_string();
        assert!(
            error_text.contains("no controller \"cronjobs\"") && error_text.contains("deployment"),
            "{error_text}"
        );
    }
}
