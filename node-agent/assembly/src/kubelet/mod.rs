//! The settings that have the name and meaning of a `KubeletConfiguration` field.

mod fields;
mod images;

use std::time::Duration;

use k8s_openapi::api::core::v1::Taint;
use node_agent::limits::RESTART_BACKOFF;
use operations::settings::ranges;
use serde::{Deserialize, Serialize};

use crate::{Error, Options, registration};

/// The restart backoff of containers. Equivalent to the kubelet's `crashLoopBackOff`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct CrashLoopBackOff {
    /// The longest delay before a restart, from `1s` to `5m`.
    pub max_container_restart_period: Option<String>,
}

impl Options {
    /// Returns the node agent's default options, with the settings that need validation or conversion.
    pub(crate) fn kubelet_settings(&self) -> Result<node_agent::Options, Error> {
        let defaults = node_agent::Options::default();
        let update = period("nodeStatusUpdateFrequency", &self.node_status_update_frequency)?;
        let report = period("nodeStatusReportFrequency", &self.node_status_report_frequency)?;
        let transition =
            period("evictionPressureTransitionPeriod", &self.eviction_pressure_transition_period)?;
        let lease = self.node_lease_duration_seconds.filter(|seconds| *seconds > 0);
        let lease = lease.map_or(defaults.lease_duration, |seconds| Duration::from_secs(seconds.into()));
        let (shutdown_grace_period, shutdown_grace_period_critical_pods) = self.shutdown_periods()?;
        let mut eviction_hard = defaults.eviction_hard.clone();
        if self.merge_default_eviction_settings != Some(true) {
            eviction_hard.clear();
        }
        eviction_hard.extend(self.eviction_hard.clone());
        Ok(node_agent::Options {
            cluster_dns: match self.cluster_dns.is_empty() {
                true => vec![ranges::dns_address(self.service_cidr)],
                false => self.cluster_dns.clone(),
            },
            register_with_taints: self.taints()?,
            pods_per_core: self.pods_per_core.unwrap_or(0),
            cpu_cfs_quota: self.cpu_cfs_quota.unwrap_or(true),
            restart_delay_max: self.restart_delay_max()?,
            status_interval: update.unwrap_or(defaults.status_interval),
            status_report_interval: report.or(update).unwrap_or(defaults.status_report_interval),
            status_images_max: match self.node_status_max_images {
                None => defaults.status_images_max,
                Some(-1) => usize::MAX,
                Some(count) => usize::try_from(count)
                    .map_err(|_| Error::options("nodeStatusMaxImages must be -1 or more"))?,
            },
            lease_duration: lease,
            lease_interval: lease / 4,
            eviction_hard,
            eviction_pressure_transition_period: transition
                .unwrap_or(defaults.eviction_pressure_transition_period),
            image_gc: images::garbage_collection(self)?,
            image_pulls: images::pulls(self)?,
            log_rotation: images::log_rotation(self)?,
            shutdown_grace_period,
            shutdown_grace_period_critical_pods,
            ..defaults
        })
    }

    pub(crate) fn runtime_timeout(&self) -> Result<Option<Duration>, Error> {
        period("runtimeRequestTimeout", &self.runtime_request_timeout)
    }

    fn taints(&self) -> Result<Vec<Taint>, Error> {
        let text = |taint: &Taint| {
            format!("{}={}:{}", taint.key, taint.value.as_deref().unwrap_or_default(), taint.effect)
        };
        let all = self.node_taints.iter().cloned().chain(self.register_with_taints.iter().map(text));
        all.map(|text| registration::taint(&text)).collect()
    }

    fn restart_delay_max(&self) -> Result<Option<Duration>, Error> {
        const NAME: &str = "crashLoopBackOff.maxContainerRestartPeriod";
        let Some(backoff) = &self.crash_loop_back_off else { return Ok(None) };
        let max = duration(NAME, &backoff.max_container_restart_period)?;
        if max.is_some_and(|max| max < Duration::from_secs(1) || max > RESTART_BACKOFF.max()) {
            return Err(Error::Options(format!("{NAME} must be between 1s and 5m")));
        }
        Ok(max)
    }

    /// Returns the whole shutdown grace period, and the part for critical pods.
    fn shutdown_periods(&self) -> Result<(Duration, Duration), Error> {
        let given = duration("shutdownGracePeriod", &self.shutdown_grace_period)?;
        if !self.shutdown_grace_period_by_pod_priority.is_empty()
            && given.is_some_and(|given| !given.is_zero())
        {
            return Err(Error::options("set either shutdownGracePeriod or shutdownGracePeriodByPodPriority"));
        }
        let whole = given.unwrap_or(Duration::from_secs(self.shutdown_grace_period_seconds));
        match duration("shutdownGracePeriodCriticalPods", &self.shutdown_grace_period_critical_pods)? {
            Some(critical) if critical > whole => {
                Err(Error::options("shutdownGracePeriodCriticalPods must not exceed shutdownGracePeriod"))
            }
            Some(critical) => Ok((whole, critical)),
            None if given.is_some() => Ok((whole, Duration::ZERO)),
            None => Ok((whole, Duration::from_secs(self.shutdown_grace_period_critical_pods_seconds))),
        }
    }
}

fn duration(name: &str, text: &Option<String>) -> Result<Option<Duration>, Error> {
    let parsed = text.as_deref().map(go_duration::parse).transpose();
    parsed.map_err(|why| Error::Options(format!("{name}: {why}")))
}

/// Like [`duration`], for a setting in which zero selects the default.
fn period(name: &str, text: &Option<String>) -> Result<Option<Duration>, Error> {
    Ok(duration(name, text)?.filter(|period| !period.is_zero()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{Error, Options};

    fn agent_options(settings: &Value) -> Result<node_agent::Options, Error> {
        let options = Options::from_settings(settings.as_object().unwrap().clone())?;
        options.kubelet_settings()?;
        Ok(options.node_agent("/socket".into()))
    }

    #[test]
    fn settings_reach_the_agent_with_the_kubelets_meaning() {
        let taint = json!({"key": "gpu", "effect": "NoSchedule"});
        let hard = json!({"memory.available": "1Gi"});
        let merged = json!({"evictionHard": hard, "mergeDefaultEvictionSettings": true});
        for (settings, path, expected) in [
            (json!({"maxPods": 7}), "/podsMax", json!(7)),
            (json!({"podsMax": 7}), "/podsMax", json!(7)),
            (json!({"podsPerCore": 7}), "/podsPerCore", json!(7)),
            (json!({"clusterDomain": "a.test"}), "/clusterDomain", json!("a.test")),
            (json!({"domain": "a.test"}), "/clusterDomain", json!("a.test")),
            (json!({}), "/clusterDns", json!(["10.96.0.10"])),
            (json!({"clusterDNS": ["169.254.20.10"]}), "/clusterDns", json!(["169.254.20.10"])),
            (json!({"resolvConf": "/etc/pods.conf"}), "/resolvConf", json!("/etc/pods.conf")),
            (json!({"resolvConf": ""}), "/resolvConf", json!("")),
            (json!({"registerWithTaints": [taint]}), "/registerWithTaints", json!([taint])),
            (json!({"nodeTaints": ["gpu:NoSchedule"]}), "/registerWithTaints", json!([taint])),
            (json!({"cpuCFSQuota": false}), "/cpuCFSQuota", json!(false)),
            (
                json!({"crashLoopBackOff": {"maxContainerRestartPeriod": "5s"}}),
                "/restartDelayMax/secs",
                json!(5),
            ),
            (json!({"nodeStatusUpdateFrequency": "0s"}), "/statusReportInterval/secs", json!(300)),
            (json!({"nodeStatusUpdateFrequency": "4s"}), "/statusReportInterval/secs", json!(4)),
            (json!({"nodeStatusReportFrequency": "1m"}), "/statusReportInterval/secs", json!(60)),
            (json!({"nodeStatusMaxImages": -1}), "/statusImagesMax", json!(usize::MAX)),
            (json!({"nodeLeaseDurationSeconds": 20}), "/leaseInterval/secs", json!(5)),
            (json!({"evictionHard": hard}), "/evictionHard", hard.clone()),
            (merged.clone(), "/evictionHard/memory.available", json!("1Gi")),
            (merged, "/evictionHard/nodefs.available", json!("10%")),
            (
                json!({"evictionPressureTransitionPeriod": "0s"}),
                "/evictionPressureTransitionPeriod/secs",
                json!(300),
            ),
            (json!({"memorySwap": {"swapBehavior": ""}}), "/memorySwap/swapBehavior", json!("NoSwap")),
            (json!({"shutdownGracePeriod": "0s"}), "/shutdownGracePeriod/secs", json!(0)),
            (json!({"shutdownGracePeriod": "1m"}), "/shutdownGracePeriodCriticalPods/secs", json!(0)),
            (json!({"shutdownGracePeriodSeconds": 60}), "/shutdownGracePeriod/secs", json!(60)),
            (json!({"shutdownGracePeriodSeconds": 60}), "/shutdownGracePeriodCriticalPods/secs", json!(10)),
        ] {
            let options = json!(agent_options(&settings).unwrap());
            assert_eq!(options.pointer(path), Some(&expected), "{settings}");
        }
    }

    /// After a rollback, the previous version reads the saved options, and rejects any key that it does not know.
    #[test]
    fn the_saved_options_have_no_new_keys_by_default() {
        let saved = json!(Options::default());
        let keys = saved.as_object().unwrap();
        assert!(keys.contains_key("podsMax") && keys.contains_key("domain"));
        assert_eq!(keys.len(), 44, "skip a new key if it is unset, and make a new name an alias");
    }

    #[test]
    fn invalid_values_are_rejected() {
        for (settings, expected) in [
            (json!({"maxPods": "many"}), "maxPods: invalid type"),
            (json!({"maxPods": 1, "podsMax": 2}), "duplicate field"),
            (json!({"nodeStatusUpdateFrequency": "10"}), "nodeStatusUpdateFrequency: "),
            (
                json!({"shutdownGracePeriod": "5s", "shutdownGracePeriodByPodPriority": [{"priority": 0}]}),
                "either",
            ),
            (json!({"nodeStatusMaxImages": -2}), "-1 or more"),
            (json!({"registerWithTaints": [{"key": "gpu"}]}), "the taint gpu"),
            (json!({"crashLoopBackOff": {"maxContainerRestartPeriod": "6m"}}), "between 1s and 5m"),
            (
                json!({"shutdownGracePeriod": "5s", "shutdownGracePeriodCriticalPods": "6s"}),
                "must not exceed",
            ),
        ] {
            let message = agent_options(&settings).unwrap_err().to_string();
            assert!(message.contains(expected), "{settings}: {message}");
        }
    }
}
