//! A namespace never has more pods than its quota allows.

use super::{Verdict, require};
use crate::workloads::{
    manifests::{QUOTA_NAMESPACE, QUOTA_PODS},
    object::View,
};

pub(crate) fn verify(pods: &View) -> Verdict {
    let charged = || pods.values().filter(|pod| pod.metadata.namespace == QUOTA_NAMESPACE && pod.is_active());
    require(charged().count() <= QUOTA_PODS, || {
        let names: Vec<String> = charged().map(ToString::to_string).collect();
        format!("the quota allows {QUOTA_PODS} pods, and there are {}", names.join(", "))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::workloads::object::{example, view};

    #[test]
    fn one_pod_too_many_is_found() {
        let pods = ["a", "b", "c", "d"]
            .map(|name| example(name, 1, json!({"metadata": {"namespace": QUOTA_NAMESPACE}})));
        assert!(verify(&view(&pods[..QUOTA_PODS])).is_ok());
        assert!(verify(&view(&pods)).is_err());
    }
}
