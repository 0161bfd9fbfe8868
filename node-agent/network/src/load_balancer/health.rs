//! Serves `healthCheckNodePort`, which tells an external load balancer whether this node has a ready pod for
//! a Service, as kube-proxy does.

use std::collections::BTreeMap;

use client::{Informer, events::Recorder};
use k8s_openapi::api::core::v1::Service;
use serde_json::json;
use tokio::{net::TcpListener, sync::watch, task::JoinSet};

use super::plan::Plan;
use crate::{
    probes::{self, HealthResponse},
    proxy::Health,
};

/// Listens on the `healthCheckNodePort` of each Service, opening and closing ports as Services change.
pub(super) async fn serve(
    mut plans: watch::Receiver<Plan>,
    proxies: Health,
    recorder: Recorder,
    services: Informer<Service>,
) {
    // Each port has a `JoinSet` with one task, which is aborted when the set is dropped.
    let mut open: BTreeMap<u16, JoinSet<()>> = BTreeMap::new();
    while plans.changed().await.is_ok() {
        let wanted = plans.borrow_and_update().health_checks.clone();
        open.retain(|port, _| wanted.contains_key(port));
        for (port, (key, _)) in wanted {
            open.entry(port).or_insert_with(|| {
                let (plans, proxies) = (plans.clone(), proxies.clone());
                let (recorder, service) = (recorder.clone(), services.get(&key));
                let report = move |why: String| {
                    if let Some(service) = service {
                        recorder.warning(&*service, "FailedToStartServiceHealthcheck", why);
                    }
                };
                JoinSet::from_iter([
                    async move { accept(bind(port, report).await, port, plans, proxies).await },
                ])
            });
        }
    }
}

/// Binds a health check port. If it is unavailable, reports that once and waits for it.
async fn bind(port: u16, report: impl FnOnce(String)) -> TcpListener {
    let addresses = probes::wildcard_addresses(port);
    match TcpListener::bind(addresses.as_slice()).await {
        Ok(listener) => return listener,
        Err(error) => report(format!("cannot serve health checks on port {port}: {error}")),
    }
    probes::bind(&addresses).await
}

/// Serves health checks on one port, ignoring the request path.
async fn accept(listener: TcpListener, port: u16, plans: watch::Receiver<Plan>, proxies: Health) {
    let answer = move |_: &str| {
        let Some((service, pods)) = plans.borrow().health_checks.get(&port).cloned() else {
            return HealthResponse::not_found();
        };
        let is_healthy = proxies.has_rules() && proxies.is_healthy();
        let reasons = json!({
            "service": {"namespace": service.namespace, "name": service.name},
            "localEndpoints": pods,
            "serviceProxyHealthy": is_healthy,
        });
        HealthResponse::verdict(is_healthy && pods > 0, &reasons)
            .with("X-Load-Balancing-Endpoint-Weight", &pods.to_string())
    };
    probes::serve(listener, answer).await;
}

#[cfg(test)]
mod tests {
    use client::ObjectKey;

    use super::*;

    #[tokio::test]
    async fn a_port_in_use_is_reported_and_bound_later() {
        let other = TcpListener::bind("0.0.0.0:0").await.unwrap();
        let (port, mut reported) = (other.local_addr().unwrap().port(), String::new());
        let report = |why| {
            reported = why;
            drop(other);
        };
        assert_eq!(bind(port, report).await.local_addr().unwrap().port(), port);
        assert!(reported.contains(&format!("port {port}")), "{reported}");
    }

    #[tokio::test]
    async fn a_node_is_healthy_while_it_has_a_ready_pod() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (plans, current) = watch::channel(Plan::default());
        let proxies = Health::default();
        tokio::spawn(accept(listener, address.port(), current, proxies.clone()));
        for (has_rules, pods, status) in [(false, 2, "503"), (true, 2, "200"), (true, 0, "503")] {
            if has_rules {
                proxies.loaded(crate::Family::V4);
            }
            plans.send_modify(|plan| {
                plan.health_checks = [(address.port(), (ObjectKey::new("ns", "web"), pods))].into()
            });
            let answer = probes::http_get(address, "/healthz").await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{answer}");
            assert!(answer.contains(&format!("\"localEndpoints\":{pods}")), "{answer}");
        }
    }
}
