//! Pod templates from real applications. The stored pods average about 11 KB.
//!
//! `real_pods.jsonl` has one line for each Deployment and StatefulSet in the install manifests of Argo CD
//! 3.5.1, cert-manager 1.18.0, CloudNativePG 1.30.0 and ingress-nginx 1.15.1 (all Apache-2.0). The templates
//! are adapted to start on simulated nodes: ConfigMaps and Secrets are optional, pods run as user 1000 under
//! the default service account, and probes have no initial delay.

use serde_json::Value;

const TEMPLATES: &str = include_str!("real_pods.jsonl");

/// Returns the metadata and spec of an application's pods.
///
/// `name` replaces the product name in labels, images and references. Otherwise a cluster would have only
/// twelve distinct specs, which would favor a server that deduplicates data.
pub(crate) fn template(number: usize, name: &str) -> Value {
    let line = TEMPLATES.lines().nth(number % TEMPLATES.lines().count()).expect("the index is in range");
    serde_json::from_str(&line.replace("{app}", name)).expect("the templates are JSON")
}
