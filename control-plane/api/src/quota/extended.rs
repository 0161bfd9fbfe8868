//! Counts claimed devices toward the extended resources of their DeviceClass (KEP-5004). Otherwise a
//! ResourceClaim would bypass a quota such as `requests.example.com/gpu`.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde_json::Value;

use super::{Amounts, Cost, Quota, cost, items, pod, text};
use crate::{GroupResource, meta};

/// Marks the claim that the scheduler creates for a pod's extended resource requests.
pub const EXTENDED_CLAIM: &str = "resource.kubernetes.io/extended-resource-claim";

/// The extended resources that DeviceClasses provide, as pairs of quota resource names: the class's device
/// count, and the extended resource.
pub struct ExtendedResources(Vec<(String, String)>);

impl ExtendedResources {
    /// Selects the resources of `classes` that one of `quotas` limits. Scoped quotas never cover claims.
    pub fn limited_by(quotas: &[Quota], classes: &[Value]) -> Self {
        let mut pairs = Vec::new();
        for class in classes {
            let implicit = format!("{}{}", pod::DEVICE_CLASS, meta::name(class));
            for resource in class["spec"]["extendedResourceName"].as_str().into_iter().chain([&*implicit]) {
                let name = format!("requests.{resource}");
                if quotas.iter().any(|quota| quota.scopes.is_empty() && quota.spec_hard.get(&name).is_some())
                {
                    pairs.push((format!("{}{}", meta::name(class), cost::DEVICE_CLASS), name));
                }
            }
        }
        Self(pairs)
    }

    /// Whether no resource was selected.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Sums the usage of pods and claims. A pod and the claims for its requests describe the same devices, so
    /// only the larger amount counts.
    pub fn measure(&self, pods: &[Value], claims: &[Value], now: Timestamp) -> Amounts {
        let resource = GroupResource { group: "resource.k8s.io".into(), resource: "resourceclaims".into() };
        let mut by_pod = BTreeMap::<Option<&str>, Amounts>::new();
        for claim in claims {
            let devices = Cost::of(&resource, claim).stored;
            let sum = by_pod.entry(requesting_pod(claim).map(|owner| text(owner, "/uid"))).or_default();
            for (of_class, name) in &self.0 {
                let Some(count) = devices.get(of_class) else { continue };
                let mut one = Amounts::default();
                one.set(name, count);
                sum.add(&one);
            }
        }
        let mut used = Amounts::default();
        self.0.iter().for_each(|(_, name)| used.count(name, 0));
        for pod in pods {
            by_pod.entry(Some(meta::uid(pod))).or_default().raise(&pod::cost(pod).at(now).within(&used));
        }
        by_pod.values().for_each(|amounts| used.add(amounts));
        used
    }
}

/// Whether a quota resource name could be that of an extended resource.
pub fn is_extended(name: &str) -> bool {
    name.starts_with("requests.") && name.contains('/')
}

/// Returns the owner reference to the pod for whose extended resource requests the claim was created.
pub fn requesting_pod(claim: &Value) -> Option<&Value> {
    meta::annotation(claim, EXTENDED_CLAIM).filter(|value| *value == "true")?;
    items(claim, "/metadata/ownerReferences")
        .find(|owner| owner["controller"] == true && owner["kind"] == "Pod")
}
