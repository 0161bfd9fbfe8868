//! No cluster IP, node port, pod CIDR or pod IP is allocated twice.

use std::{collections::BTreeMap, time::Duration};

use super::Verdict;
use crate::workloads::{
    limits,
    object::{Object, View},
};

/// Checks a Service or Node for allocations that conflict with others of its kind.
pub(crate) fn verify(object: &Object, all: &View) -> Verdict {
    let own = allocated(object);
    for other in all.values().filter(|other| other.metadata.uid != object.metadata.uid) {
        if let Some(address) = allocated(other).iter().find(|address| own.contains(address)) {
            return Err(format!("{address} belongs to both {other} and {object}"));
        }
    }
    Ok(())
}

fn allocated(object: &Object) -> Vec<String> {
    let spec = &object.spec;
    let mut all = spec.pod_cidrs.clone();
    all.extend(
        spec.ports.iter().filter(|port| port.node_port != 0).map(|port| format!("port {}", port.node_port)),
    );
    if !matches!(spec.cluster_ip.as_str(), "" | "None") {
        all.push(spec.cluster_ip.clone());
    }
    all
}

/// Maps each IP that two pods report to the time when the conflict was first seen. Pod status lags behind the
/// node, so only a lasting conflict is a violation.
#[derive(Default)]
pub(crate) struct SharedPodAddresses(BTreeMap<String, Duration>);

impl SharedPodAddresses {
    /// Checks for duplicate pod IPs. `calm` is the total fault-free time so far.
    pub fn verify(&mut self, pods: &View, calm: Duration) -> Verdict {
        let (before, mut holders) = (std::mem::take(&mut self.0), BTreeMap::new());
        for pod in pods.values().filter(|pod| pod.is_active() && !pod.status.pod_ip.is_empty()) {
            let address = &pod.status.pod_ip;
            let Some(other) = holders.insert(address, pod) else { continue };
            let since = before.get(address).copied().unwrap_or(calm);
            if since + limits::SHARED_POD_ADDRESS_MAX < calm {
                return Err(format!("{address} belongs to both {other} and {pod}"));
            }
            self.0.insert(address.clone(), since);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::workloads::object::{example, view};

    #[test]
    fn an_allocation_to_two_objects_is_found() {
        let cases = [
            (json!({"clusterIP": "10.96.0.5"}), false),
            (json!({"ports": [{"nodePort": 30000}]}), false),
            (json!({"podCIDRs": ["10.244.1.0/24"]}), false),
            (json!({"clusterIP": "None", "ports": [{}]}), true),
        ];
        for (spec, is_right) in cases {
            let both = ["a", "b"].map(|name| example(name, 1, json!({"spec": spec})));
            assert!(verify(&both[0], &view(&both[..1])).is_ok());
            assert_eq!(verify(&both[0], &view(&both)).is_ok(), is_right, "{spec}");
        }
    }

    #[test]
    fn two_pods_may_show_one_address_only_for_a_moment() {
        let both = view(&["a", "b"].map(|name| example(name, 1, json!({"status": {"podIP": "10.244.1.2"}}))));
        let mut shared = SharedPodAddresses::default();
        shared.verify(&both, Duration::ZERO).unwrap();
        shared.verify(&View::new(), Duration::from_secs(1)).unwrap();
        shared.verify(&both, Duration::from_secs(60)).unwrap();
        assert!(shared.verify(&both, Duration::from_secs(120)).is_err());
    }
}
