//! Describes a pod to plugins, in `CNI_ARGS` and `runtimeConfig`.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use api::quantity::Quantity;
use serde_json::{Map, Value, json};

use crate::pod::{Error, PortMapping, Result};

/// The valid values of the bandwidth annotations, as in Kubernetes.
const BITS_PER_SECOND: RangeInclusive<i64> = 1_000..=1_000_000_000_000_000;

/// The pod settings that plugins receive.
#[derive(Clone, Debug, Default)]
pub struct PodConfig {
    /// The pod's Kubernetes namespace.
    pub namespace: String,
    /// The pod's name.
    pub name: String,
    /// The pod's UID.
    pub uid: String,
    /// The pod's annotations, including its bandwidth limits.
    pub annotations: BTreeMap<String, String>,
    /// The pod's host ports.
    pub port_mappings: Vec<PortMapping>,
    /// The pod's resolver settings: `servers`, `searches` and `options`.
    pub dns: BTreeMap<&'static str, Vec<String>>,
    /// The path of the pod's cgroup.
    pub cgroup: String,
}

impl PodConfig {
    /// Returns `CNI_ARGS`. Calico, Cilium and Multus use it to look up the pod in the API.
    pub(super) fn arguments(&self, id: &str) -> String {
        let Self { namespace, name, uid, .. } = self;
        // Without `IgnoreUnknown`, plugins reject unknown arguments.
        format!(
            "IgnoreUnknown=1;K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name};K8S_POD_INFRA_CONTAINER_ID={id};K8S_POD_UID={uid}"
        )
    }

    /// Returns the `runtimeConfig` value of each capability that applies to the pod.
    pub(super) fn capabilities(&self) -> Result<Map<String, Value>> {
        let ports = self.port_mappings.iter().map(|port| {
            let host_ip = port.host_ip.map(|ip| ip.to_string()).unwrap_or_default();
            json!({"hostPort": port.host_port, "containerPort": port.container_port,
                "protocol": port.protocol, "hostIP": host_ip})
        });
        let bandwidth = self.bandwidth()?;
        let all = [
            ("io.kubernetes.cri.pod-annotations", Some(json!(self.annotations))),
            ("cgroupPath", Some(json!(self.cgroup))),
            ("portMappings", (!self.port_mappings.is_empty()).then(|| ports.collect())),
            ("bandwidth", (!bandwidth.is_empty()).then(|| bandwidth.into())),
            ("dns", (!self.dns.is_empty()).then(|| json!(self.dns))),
        ];
        Ok(all.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect())
    }

    fn bandwidth(&self) -> Result<Map<String, Value>> {
        let mut limits = Map::new();
        for direction in ["ingress", "egress"] {
            let key = format!("kubernetes.io/{direction}-bandwidth");
            let Some(text) = self.annotations.get(&key) else { continue };
            let rate = text.parse().ok().map(Quantity::units).filter(|rate| BITS_PER_SECOND.contains(rate));
            let rate = rate.ok_or_else(|| Error::Invalid(format!("{key} must be between 1k and 1P")))?;
            limits.insert(format!("{direction}Rate"), rate.into());
            // The bandwidth plugin requires a burst size, but Kubernetes has no setting for it.
            limits.insert(format!("{direction}Burst"), u32::MAX.into());
        }
        Ok(limits)
    }
}
