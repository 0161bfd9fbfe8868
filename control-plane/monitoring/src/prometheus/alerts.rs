//! `GET /kontiki/v1/alerts`: Prometheus alerts, filtered by the caller's permissions.

use std::collections::BTreeMap;

use api::{Reason, Status};
use apiserver::endpoint::{Action, Call, Service, ServiceResponse};
use async_trait::async_trait;
use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Prometheus, limits};

/// Serves alerts. An alert with a `namespace` label requires permission to list pods in that namespace; any
/// other alert requires permission to list nodes.
pub struct Alerts(pub Prometheus);

#[derive(Deserialize)]
struct All {
    alerts: Vec<Alert>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Alert {
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
    state: String,
    active_at: String,
}

impl Alert {
    fn label(&self, name: &str) -> &str {
        self.labels.get(name).map_or("", String::as_str)
    }

    fn to_json(&self) -> Value {
        let annotation = |name: &str| self.annotations.get(name).cloned().unwrap_or_default();
        json!({
            "name": self.label("alertname"), "state": self.state, "severity": self.label("severity"),
            "namespace": self.label("namespace"), "summary": annotation("summary"),
            "description": annotation("description"), "since": self.active_at, "labels": self.labels,
        })
    }
}

#[async_trait]
impl Service for Alerts {
    async fn serve(&self, call: Call) -> Result<ServiceResponse, Status> {
        if !call.path.is_empty() {
            return Err(Status::no_such_resource());
        }
        if call.method != Method::GET {
            return Err(Status::failure(Reason::MethodNotAllowed, "only GET is allowed"));
        }
        let Some(all) = self.0.get::<All>("/api/v1/alerts").await else {
            return ServiceResponse::json(&json!({"prometheus": false, "alerts": []}));
        };
        let mut all = all?.alerts;
        all.sort_by_key(|alert| (alert.state != "firing", alert.label("severity") != "critical"));
        let (mut allowed, mut shown) = (BTreeMap::<&str, bool>::new(), Vec::new());
        for alert in &all {
            let namespace = alert.label("namespace");
            if !allowed.contains_key(namespace) {
                let resource = if namespace.is_empty() { "nodes" } else { "pods" };
                let action = Action { verb: "list", resource, namespace, ..Action::default() };
                let may = self.0.0.access.may(&call.caller, action).await;
                allowed.insert(namespace, may);
            }
            if allowed[namespace] {
                shown.push(alert.to_json());
            }
            if shown.len() == limits::ALERTS_MAX {
                break;
            }
        }
        ServiceResponse::json(&json!({"prometheus": true, "alerts": shown}))
    }
}
