//! Reports service proxy health on kube-proxy's endpoints, which cloud load balancers probe.
//!
//! | port | path | 200 |
//! |---|---|---|
//! | 10256 | `/livez` | while the rules are recent enough and none are missing from the kernel |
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
    probes::{self, HealthResponse},
};

/// The health check port for load balancers.
const HEALTH_PORT: u16 = api::listeners::PROXY_HEALTH.port;
/// The status port for local processes.
const STATUS_PORT: u16 = api::listeners::PROXY_STATUS.port;
/// The taint that the cluster autoscaler sets on a node it is draining.
const TO_BE_DELETED: &str = "ToBeDeletedByClusterAutoscaler";

/// The health of one node's service proxies. Cheap to clone.
#[derive(Clone, Default)]
pub struct Health(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// When the rules of each IP family were last synced.
    updated: BTreeMap<Family, Time>,
    /// When the pending rule sync of each IP family started.
    behind: BTreeMap<Family, Instant>,
    /// When the oldest unapplied endpoint change of each IP family was received.
    changed: BTreeMap<Family, Instant>,
    outages: Outages,
    metrics: Metrics,
}

impl Health {
    /// Serves the health endpoints until shutdown. Retries ports that are in use.
    #[boxed]
    pub async fn serve(self, node_name: String, informers: Informers, shutdown: CancellationToken) {
        let nodes = informers.select::<Node>(Selection::of_fields(&format!("metadata.name={node_name}")));
        let health = async {
            let respond = move |path: &str| self.respond(path, nodes.by_name(&node_name).as_deref());
            probes::serve(probes::bind(&probes::wildcard_addresses(HEALTH_PORT)).await, respond).await;
        };
        let status = async {
            let respond = |path: &str| {
                if path == "/proxyMode" {
                    HealthResponse::text("nftables")
                } else {
                    HealthResponse::not_found()
                }
            };
            probes::serve(probes::bind(&[([127, 0, 0, 1], STATUS_PORT).into()]).await, respond).await;
        };
        shutdown.run_until_cancelled(async { tokio::join!(health, status) }).await;
    }

    /// Returns the tracker for missing rules and routes, which other network components also report to.
    pub fn outages(&self) -> Outages {
        self.0.lock().outages.clone()
    }

    /// Appends the rule sync latency metrics in the Prometheus text format.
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

    pub(crate) fn loaded(&self, family: Family) {
        let mut state = self.0.lock();
        if let Some(since) = state.behind.remove(&family) {
            state.metrics.synced(family, since.elapsed());
        }
        if let Some(since) = state.changed.remove(&family) {
            state.metrics.programmed(family, since.elapsed());
        }
        state.outages.end(rules_of(family));
        state.updated.insert(family, clock::time());
    }

    /// Whether the first sync has succeeded in every IP family that has started one.
    pub(crate) fn has_rules(&self) -> bool {
        let state = self.0.lock();
        !state.updated.is_empty() && state.behind.keys().all(|family| state.updated.contains_key(family))
    }

    pub(crate) fn is_healthy(&self) -> bool {
        let state = self.0.lock();
        state.outages.describe().is_none()
            && state.behind.values().all(|since| since.elapsed() < limits::RULES_BEHIND_MAX)
    }

    fn respond(&self, path: &str, node: Option<&Node>) -> HealthResponse {
        let (is_healthy, now, state) = (self.is_healthy(), clock::time(), self.0.lock());
        // Monitors expect a recent time from a healthy proxy, even if no Service has changed.
        let updated = if is_healthy { Some(&now) } else { state.updated.values().max_by_key(|time| time.0) };
        let mut reasons = json!({"lastUpdated": updated, "currentTime": now, "healthy": is_healthy});
        for (family, updated) in &state.updated {
            let is_current =
                state.behind.get(family).is_none_or(|since| since.elapsed() < limits::RULES_BEHIND_MAX);
            reasons["status"][family.name()] = json!({"lastUpdated": updated, "healthy": is_current});
        }
        match path {
            "/livez" => HealthResponse::verdict(is_healthy, &reasons),
            "/healthz" => {
                let is_eligible = node.is_some_and(is_eligible);
                reasons["nodeEligible"] = is_eligible.into();
                HealthResponse::verdict(is_healthy && is_eligible, &reasons)
            }
            _ => HealthResponse::not_found(),
        }
    }
}

fn rules_of(family: Family) -> &'static str {
    match family {
        Family::V4 => "IPv4 services",
        Family::V6 => "IPv6 services",
    }
}

/// Whether load balancers should send new connections to this node.
fn is_eligible(node: &Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    node.metadata.deletion_timestamp.is_none() && !taints.any(|taint| taint.key == TO_BE_DELETED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stale_rules_make_a_node_unhealthy() {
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
    fn a_healthy_proxy_reports_the_current_time_and_each_family() {
        let health = Health::default();
        health
            .0
            .lock()
            .updated
            .insert(Family::V4, serde_json::from_value(json!("2020-01-01T00:00:00Z")).unwrap());
        let body: serde_json::Value = serde_json::from_str(&health.respond("/livez", None).body).unwrap();
        assert_eq!(body["lastUpdated"], body["currentTime"]);
        assert_eq!(body["status"], json!({"IPv4": {"lastUpdated": "2020-01-01T00:00:00Z", "healthy": true}}));
    }

    #[test]
    fn a_terminating_node_passes_livez_but_fails_healthz() {
        for (node, status) in [
            (json!({"metadata": {}, "spec": {"taints": [{"key": "other", "effect": "NoSchedule"}]}}), "200"),
            (
                json!({"metadata": {}, "spec": {"taints": [{"key": TO_BE_DELETED, "effect": "NoSchedule"}]}}),
                "503",
            ),
            (json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}), "503"),
        ] {
            let node: Node = serde_json::from_value(node).unwrap();
            assert!(
                Health::default().respond("/healthz", Some(&node)).status.starts_with(status),
                "{node:?}"
            );
            assert!(Health::default().respond("/livez", Some(&node)).status.starts_with("200"), "{node:?}");
        }
    }
}
