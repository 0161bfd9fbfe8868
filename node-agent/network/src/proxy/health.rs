//! Whether the proxies of a node keep up, told where kube-proxy tells it: load balancers of clouds ask there.
//!
//! | port | path | 200 |
//! |---|---|---|
//! | 10256 | `/livez` | while the rules are not behind for long, and none are missing in the kernel |
//! | 10256 | `/healthz` | the same, unless the node is about to be removed |
//! | 10249, on loopback | `/proxyMode` | always; CNI plugins and installers read it |

use std::{collections::BTreeMap, sync::Arc};

use async_recursion::async_recursion as boxed;
use client::{Informers, clock, informer::Selection};
use k8s_openapi::{api::core::v1::Node, apimachinery::pkg::apis::meta::v1::Time};
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::metrics::Metrics;
use crate::{
    Family, Outages, limits,
    probes::{self, Answer},
};

/// Where load balancers ask.
const HEALTH_PORT: u16 = api::listeners::PROXY_HEALTH.port;
/// Where programs of the node ask.
const STATUS_PORT: u16 = api::listeners::PROXY_STATUS.port;
/// The cluster autoscaler's taint on a node that it drains.
const TO_BE_DELETED: &str = "ToBeDeletedByClusterAutoscaler";

/// How the proxies of one node are doing. Cheap to clone.
#[derive(Clone, Default)]
pub struct Health(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    updated: Option<Time>,
    /// Since when the rules of a family wait to be loaded.
    behind: BTreeMap<Family, Instant>,
    /// Since when a change of endpoints waits for the rules of a family.
    changed: BTreeMap<Family, Instant>,
    outages: Outages,
    metrics: Metrics,
}

impl Health {
    /// Answers for the node of this name until shutdown. A port that another program has is waited for.
    #[boxed]
    pub async fn serve(self, node_name: String, informers: Informers, shutdown: CancellationToken) {
        let nodes = informers.select::<Node>(Selection::of_fields(&format!("metadata.name={node_name}")));
        let health = async {
            let answer = move |path: &str| self.answer(path, nodes.find("", &node_name).as_deref());
            probes::serve(probes::bind(&probes::everywhere(HEALTH_PORT)).await, answer).await;
        };
        let status = async {
            let answer = |path: &str| {
                if path == "/proxyMode" { Answer::text("nftables") } else { Answer::not_found() }
            };
            probes::serve(probes::bind(&[([127, 0, 0, 1], STATUS_PORT).into()]).await, answer).await;
        };
        shutdown.run_until_cancelled(async { tokio::join!(health, status) }).await;
    }

    /// What is missing in the kernel. The other parts of the node's network report there too.
    pub fn outages(&self) -> Outages {
        self.0.lock().outages.clone()
    }

    /// Appends how long it took until rules were in force, in Prometheus' text format.
    pub fn write_metrics(&self, to: &mut String) {
        let metrics = self.0.lock().metrics.clone();
        metrics.write(to);
    }

    pub(super) fn endpoints_changed(&self, family: Family) {
        self.0.lock().changed.entry(family).or_insert_with(Instant::now);
    }

    pub(super) fn lost(&self, family: Family) {
        self.outages().begin(rules_of(family));
    }

    pub(super) fn loading(&self, family: Family) {
        self.0.lock().behind.entry(family).or_insert_with(Instant::now);
    }

    pub(super) fn loaded(&self, family: Family) {
        let mut state = self.0.lock();
        if let Some(since) = state.behind.remove(&family) {
            state.metrics.synced(family, since.elapsed());
        }
        if let Some(since) = state.changed.remove(&family) {
            state.metrics.programmed(family, since.elapsed());
        }
        state.outages.end(rules_of(family));
        state.updated = Some(clock::time());
    }

    pub(crate) fn is_healthy(&self) -> bool {
        let state = self.0.lock();
        state.outages.describe().is_none()
            && state.behind.values().all(|since| since.elapsed() < limits::RULES_BEHIND_MAX)
    }

    fn answer(&self, path: &str, node: Option<&Node>) -> Answer {
        let (is_healthy, updated) = (self.is_healthy(), self.0.lock().updated.clone());
        let mut reasons =
            json!({"lastUpdated": updated, "currentTime": clock::time(), "healthy": is_healthy});
        match path {
            "/livez" => Answer::verdict(is_healthy, &reasons),
            "/healthz" => {
                let is_eligible = node.is_some_and(is_eligible);
                reasons["nodeEligible"] = is_eligible.into();
                Answer::verdict(is_healthy && is_eligible, &reasons)
            }
            _ => Answer::not_found(),
        }
    }
}

fn rules_of(family: Family) -> &'static str {
    match family {
        Family::V4 => "IPv4 services",
        Family::V6 => "IPv6 services",
    }
}

/// Whether new connections should come to this node.
fn is_eligible(node: &Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    node.metadata.deletion_timestamp.is_none() && !taints.any(|taint| taint.key == TO_BE_DELETED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rules_that_stay_behind_make_a_node_unhealthy() {
        let health = Health::default();
        health.loading(Family::V4);
        assert!(health.is_healthy());
        tokio::time::advance(limits::RULES_BEHIND_MAX).await;
        health.loading(Family::V4);
        health.loaded(Family::V6);
        assert!(!health.is_healthy());
        health.loaded(Family::V4);
        assert!(health.is_healthy());
        health.lost(Family::V4);
        assert!(!health.is_healthy(), "rules that are gone count at once");
        health.loaded(Family::V4);
        assert!(health.is_healthy());
    }

    #[tokio::test(start_paused = true)]
    async fn only_changes_of_endpoints_count_as_network_programming() {
        let health = Health::default();
        health.endpoints_changed(Family::V4);
        for _ in 0..2 {
            tokio::time::advance(std::time::Duration::from_secs(1)).await;
            health.loading(Family::V4);
            tokio::time::advance(std::time::Duration::from_secs(2)).await;
            health.loaded(Family::V4);
        }
        let mut text = String::new();
        health.write_metrics(&mut text);
        for line in [
            r#"kubeproxy_sync_proxy_rules_duration_seconds_sum{ip_family="IPv4"} 4.0"#,
            r#"kubeproxy_network_programming_duration_seconds_sum{ip_family="IPv4"} 3.0"#,
        ] {
            assert!(text.lines().any(|known| known == line), "{line}\n{text}");
        }
    }

    #[test]
    fn a_node_that_is_about_to_go_lives_but_wants_no_connections() {
        for (node, status) in [
            (json!({"metadata": {}, "spec": {"taints": [{"key": "other", "effect": "NoSchedule"}]}}), "200"),
            (
                json!({"metadata": {}, "spec": {"taints": [{"key": TO_BE_DELETED, "effect": "NoSchedule"}]}}),
                "503",
            ),
            (json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}), "503"),
        ] {
            let node: Node = serde_json::from_value(node).unwrap();
            assert!(Health::default().answer("/healthz", Some(&node)).status.starts_with(status), "{node:?}");
            assert!(Health::default().answer("/livez", Some(&node)).status.starts_with("200"), "{node:?}");
        }
    }
}
