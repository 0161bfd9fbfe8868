//! The pod templates of real software, which average about 11 KB as stored pods.
//!
//! `real_pods.jsonl` has one line for each Deployment and StatefulSet in the install manifests of Argo CD
//! 3.5.1, cert-manager 1.18.0, CloudNativePG 1.30.0 and ingress-nginx 1.15.1 (all Apache-2.0). So that they
//! start on simulated nodes, their ConfigMaps and Secrets are optional, they run as user 1000 under the
//! default service account, and their probes have no initial delay.

use serde_json::Value;

const TEMPLATES: &str = include_str!("real_pods.jsonl");

/// Returns the metadata and spec of an application's pods.
///
/// `name` replaces the product's name in labels, images and references. Otherwise a cluster would have only
/// twelve different specs, which would flatter a server that shares equal data.
pub(crate) fn template(number: usize, name: &str) -> Value {
    let line = TEMPLATES.lines().nth(number % TEMPLATES.lines().count()).expect("the index is in range");
    serde_json::from_str(&line.replace("{app}", name)).expect("the templates are JSON")
}
