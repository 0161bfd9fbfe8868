//! Tracks the health of a pod's containers and devices.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{ContainerStatus, PodStatus};

use super::Worker;
use crate::{
    pod::{
        conditions,
        events::Events,
        observed::{Container, Observed, State},
    },
    probe::{
        self, Health, ProbeTarget,
        check::{ProbeResult, Subject},
    },
    spec::{self, Role},
};

impl Worker {
    /// Reconciles the probes of running containers and stores their results.
    pub(super) fn probe(&mut self, observed: &Observed) {
        let pod = Arc::clone(&self.pod);
        let running: Vec<&Container> =
            observed.containers.iter().filter(|c| c.state == State::Running).collect();
        let probed = running.iter().filter_map(|c| self.probed(observed, c)).collect();
        self.probes.reconcile(probed);
        self.memory.health.clear();
        for container in running {
            let Some((role, spec)) = spec::container(&pod, &container.name) else { continue };
            let mut health = if matches!(role, Role::Init | Role::Ephemeral) {
                Health { started: true, ready: true, ..Health::default() }
            } else {
                self.probes.health(&container.id, &spec)
            };
            health.started &= !self.memory.awaits_hook(&spec);
            self.memory.health.insert(container.id.clone(), health);
        }
    }

    /// Adds the health of each container's devices. A pod that has ended keeps the last health of its device
    /// plugins' devices, which may explain its failure.
    pub(super) fn add_device_health(&self, status: &mut PodStatus) {
        let is_released = spec::has_ended(status) && !self.shared.devices.holds(&self.uid);
        for row in status.init_container_statuses.iter_mut().chain(&mut status.container_statuses).flatten() {
            let mut health = self.shared.devices.health(&self.uid, &row.name);
            if is_released {
                let rows = self.last.init_container_statuses.iter().chain(&self.last.container_statuses);
                let same = rows.flatten().filter(|last| last.name == row.name);
                let reported = same.flat_map(|last| last.allocated_resources_status.iter().flatten());
                health.extend(reported.filter(|resource| !resource.name.starts_with("claim:")).cloned());
            }
            health.extend(self.shared.dra.health(&self.pod, &row.name));
            row.allocated_resources_status = (!health.is_empty()).then_some(health);
        }
    }

    fn probed(&self, observed: &Observed, container: &Container) -> Option<ProbeTarget> {
        let (role, spec) = spec::container(&self.pod, &container.name)?;
        let starting = self.memory.is_starting(&container.name);
        if matches!(role, Role::Init | Role::Ephemeral) || starting || !probe::has_any(&spec) {
            return None;
        }
        let rows = self.last.init_container_statuses.iter().chain(&self.last.container_statuses).flatten();
        let is_this = |s: &&ContainerStatus| {
            s.container_id
                .as_deref()
                .and_then(|id| id.split_once("://"))
                .is_some_and(|(_, id)| id == container.id)
        };
        // The control plane marks the pods of a silent node as not ready, but leaves their containers as is.
        let was_ready = conditions::is_ready(&self.last);
        let before =
            rows.into_iter().find(is_this).map(|s| (s.started.unwrap_or(false), s.ready && was_ready));
        Some(ProbeTarget {
            subject: Subject {
                runtime: Arc::clone(&self.shared.runtime),
                container: Arc::new(probe::subset(&spec)),
                container_id: container.id.clone(),
                pod_uid: self.uid.clone(),
                pauses: self.shared.probe_pauses.clone(),
                pod_ip: self.pod_ips(observed).into_iter().next().unwrap_or_default(),
            },
            started_at: container.started_at.unwrap_or(container.created_at),
            before,
        })
    }
}

/// Records an event for a probe failure or warning.
pub(super) fn unhealthy(events: &Events, name: &str, probe_kind: probe::ProbeKind, result: &ProbeResult) {
    let probe_kind = probe_kind.as_str();
    let (reason, outcome, why) = match result {
        ProbeResult::Success => return,
        ProbeResult::Warning(why) => ("ProbeWarning", "warning", why),
        ProbeResult::Failure(why) => ("Unhealthy", "failed", why),
        ProbeResult::Error(why) => ("Unhealthy", "errored and resulted in unknown state", why),
    };
    events.container_warning(name, reason, format!("{probe_kind} probe {outcome}: {why}"));
}
