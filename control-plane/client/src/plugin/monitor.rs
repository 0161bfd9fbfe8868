//! Health and metrics for supervised plugins.

use std::{collections::BTreeMap, fmt::Debug, sync::Arc};

use api::Health;
use parking_lot::Mutex;
use prometheus_client::{
    encoding::text::encode_registry,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

use crate::{
    Informers, limits,
    metrics::{self, QueueSample},
};

type Sampler = Box<dyn Fn() -> QueueSample + Send>;
type Labels = [(&'static str, String); 1];

/// Health and metrics for the plugins run by a [`Supervisor`](super::Supervisor). Cheap to clone.
#[derive(Clone, Default)]
pub struct Monitor {
    plugins: Arc<Mutex<BTreeMap<String, Arc<State>>>>,
}

/// The monitored state of one plugin.
#[derive(Default)]
pub(super) struct State {
    pub(super) restarts: Counter,
    /// The reason the plugin is not running: either its last run failed, or it lacks permission to acquire
    /// its Lease.
    pub(super) failure: Mutex<Option<String>>,
    pub(super) current: Mutex<Option<Arc<Report>>>,
    /// The informers that the plugin has requested since it last started.
    pub(super) informers: Mutex<Option<Informers>>,
}

impl State {
    fn health(&self) -> Health {
        let report = self.current.lock().clone();
        let failure = self.failure.lock().clone();
        let problem = failure
            .or_else(|| self.informers.lock().as_ref()?.denial())
            .or_else(|| report.as_ref()?.denials.lock().values().next().cloned());
        match (problem, report) {
            (Some(problem), _) => Health::Unhealthy(problem),
            (None, Some(report)) => report.health.lock().clone(),
            (None, None) => Health::Healthy,
        }
    }
}

/// The health and metrics that a plugin has reported since it last started.
pub(super) struct Report {
    pub(super) health: Mutex<Health>,
    pub(super) metrics: Mutex<Registry>,
    /// Metrics exported without the plugin's prefix.
    pub(super) standard_metrics: Mutex<Registry>,
    /// Work queue samplers, by controller name.
    pub(super) queues: Mutex<Vec<(&'static str, Sampler)>>,
    /// Authorization denial messages, by controller name and queue key.
    denials: Mutex<BTreeMap<(&'static str, String), String>>,
}

impl Report {
    pub(super) fn new(plugin: &str) -> Self {
        // Metric names cannot contain dashes or start with a digit.
        let guard = if plugin.starts_with(|first: char| first.is_ascii_digit()) { "_" } else { "" };
        let prefix = format!("{guard}{}", plugin.replace('-', "_"));
        Self {
            health: Mutex::new(Health::Healthy),
            metrics: Mutex::new(Registry::with_prefix(prefix)),
            standard_metrics: Mutex::default(),
            queues: Mutex::default(),
            denials: Mutex::default(),
        }
    }

    /// Records whether the latest reconcile of `key` failed because of a missing permission.
    pub(super) fn record_pass(&self, controller: &'static str, key: &dyn Debug, denial: Option<&str>) {
        let mut denials = self.denials.lock();
        if denials.is_empty() && denial.is_none() {
            return;
        }
        let key = (controller, format!("{key:?}"));
        denials.remove(&key);
        if let Some(denial) = denial.filter(|_| denials.len() < limits::DENIED_KEYS_MAX) {
            denials.insert(key, denial.to_owned());
        }
    }
}

impl Monitor {
    /// Returns each plugin's name and health. A standby is healthy. A plugin that is waiting to restart or
    /// lacks a permission is unhealthy.
    pub fn health(&self) -> Vec<(String, Health)> {
        self.all().into_iter().map(|(name, state)| (name, state.health())).collect()
    }

    /// Appends each plugin's running state, restart count and custom metrics in the Prometheus text format.
    pub fn write_metrics(&self, text: &mut String) {
        let (running, restarts) = (Family::<Labels, Gauge>::default(), Family::<Labels, Counter>::default());
        for (name, state) in self.all() {
            let (labels, report) = ([("plugin", name)], state.current.lock().clone());
            running.get_or_create(&labels).set(i64::from(report.is_some()));
            restarts.get_or_create(&labels).inc_by(state.restarts.get());
            let mut own = String::new();
            // An encoding error must not corrupt the metrics of other plugins.
            if report.is_some_and(|report| encode_registry(&mut own, &report.metrics.lock()).is_ok()) {
                text.push_str(&own);
            }
        }
        let mut registry = Registry::with_prefix("kontiki_plugin");
        registry.register("running", "Whether the plugin runs in this process", running);
        registry.register("restarts", "Runs of the plugin that ended with an error or a panic", restarts);
        // Writing to a string does not fail.
        let _ = encode_registry(text, &registry);
    }

    /// Appends `workqueue_*` and the [standard metrics](super::Context::register_standard_metric) of the
    /// plugins selected by `is_chosen`. Returns whether any of them is running in this process.
    #[doc(hidden)]
    pub fn write_standard_metrics(&self, is_chosen: &dyn Fn(&str) -> bool, text: &mut String) -> bool {
        let (mut queues, mut is_running) = (BTreeMap::new(), false);
        for (plugin, state) in self.all() {
            let Some(report) = state.current.lock().clone().filter(|_| is_chosen(&plugin)) else { continue };
            is_running = true;
            let mut own = String::new();
            if encode_registry(&mut own, &report.standard_metrics.lock()).is_ok() {
                text.push_str(&own);
            }
            for (name, sample) in report.queues.lock().iter() {
                let name =
                    if queues.contains_key(*name) { format!("{plugin}/{name}") } else { (*name).to_owned() };
                queues.insert(name, sample());
            }
        }
        metrics::write_queues(&queues, text);
        is_running
    }

    pub(super) fn state(&self, plugin: &str) -> Arc<State> {
        self.plugins.lock().entry(plugin.to_owned()).or_default().clone()
    }

    fn all(&self) -> BTreeMap<String, Arc<State>> {
        self.plugins.lock().clone()
    }
}
