//! Handlers for `/kontiki/v1/charts` and `/kontiki/v1/usage`.

use std::collections::BTreeMap;

use api::{Status, names};
use apiserver::endpoint::{Access, Action, Call, Query, Service, ServiceResponse};
use async_trait::async_trait;
use http::Method;
use jiff::Timestamp;

use super::{Charts, Usage, day::key, limits, queries};
use crate::{Prometheus, logs::namespace_created};

/// The namespaced resources that have charts, with their API groups.
const RESOURCES: [(&str, &str); 7] = [
    ("pods", ""),
    ("deployments", "apps"),
    ("replicasets", "apps"),
    ("statefulsets", "apps"),
    ("daemonsets", "apps"),
    ("jobs", "batch"),
    ("cronjobs", "batch"),
];

/// The object that a chart describes. Its names are safe to embed in PromQL strings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subject<'a> {
    pub group: &'a str,
    pub resource: &'a str,
    pub namespace: &'a str,
    pub name: &'a str,
}

impl<'a> Subject<'a> {
    /// Parses `nodes/NAME` or `namespaces/NAMESPACE/RESOURCE/NAME`.
    pub fn of(path: &'a str) -> Option<Self> {
        let subject = match path.split('/').collect::<Vec<_>>()[..] {
            ["nodes", name] => Self { group: "", resource: "nodes", namespace: "", name },
            ["namespaces", namespace, resource, name] if names::is_dns_label(namespace) => {
                let (resource, group) = RESOURCES.into_iter().find(|(known, _)| *known == resource)?;
                Self { group, resource, namespace, name }
            }
            _ => return None,
        };
        names::is_dns_subdomain(subject.name).then_some(subject)
    }
}

/// Serves an object's chart to callers that may `get` the object.
pub struct ChartService {
    pub charts: Charts,
    pub access: Access,
    pub prometheus: Prometheus,
}

#[async_trait]
impl Service for ChartService {
    async fn serve(&self, call: Call) -> Result<ServiceResponse, Status> {
        let subject = Subject::of(&call.path).filter(|_| call.method == Method::GET);
        let subject = subject.ok_or_else(Status::no_such_resource)?;
        let Subject { group, resource, namespace, name } = subject;
        let action = Action { verb: "get", group, resource, namespace, name, ..Action::default() };
        self.access.require(&call.caller, action).await?;
        let (start_s, end_s) = range(&call.query, Timestamp::now().as_second())?;
        let mut queried = queries::chart(&self.prometheus, &subject, start_s, end_s).await;
        let series = self.charts.0.day.lock().get(&key(resource, namespace, name)).cloned();
        let mut builtin = series.unwrap_or_default().chart(start_s, end_s);
        // An earlier namespace of the same name may have belonged to another tenant.
        let anywhere = Action { verb: "get", group, resource, name, ..Action::default() };
        if !self.access.may(&call.caller, anywhere).await {
            let created_s = namespace_created(&self.access, namespace).map_or(i64::MAX, Timestamp::as_second);
            builtin.hide_before(created_s);
            if let Some(queried) = &mut queried {
                queried.hide_before(created_s);
            }
        }
        ServiceResponse::json(&queried.map(|queried| queried.filled_from(&builtin)).unwrap_or(builtin))
    }
}

/// Returns the requested start and end in Unix seconds.
fn range(query: &Query, now_s: i64) -> Result<(i64, i64), Status> {
    let number = |name: &str, default: i64| match query.get(name).map(str::parse::<i64>) {
        None => Ok(default),
        Some(Ok(number)) if number > 0 => Ok(number),
        Some(_) => Err(Status::bad_request(format!("{name} must be a positive whole number of seconds"))),
    };
    let end_s = number("end", now_s)?.min(now_s);
    let seconds = number("seconds", i64::from(limits::DAY_MINUTES) * 60)?.min(limits::RANGE_S_MAX);
    Ok(((end_s - seconds).max(0), end_s))
}

/// Serves the latest usage of the nodes and volumes that the caller may list.
pub struct UsageService {
    pub charts: Charts,
    pub access: Access,
}

#[async_trait]
impl Service for UsageService {
    async fn serve(&self, call: Call) -> Result<ServiceResponse, Status> {
        if !call.path.is_empty() || call.method != Method::GET {
            return Err(Status::no_such_resource());
        }
        let all = self.charts.usage();
        let list = Action { verb: "list", ..Action::default() };
        let mut visible = Usage { time: all.time, ..Usage::default() };
        if self.access.may(&call.caller, Action { resource: "nodes", ..list }).await {
            visible.nodes.clone_from(&all.nodes);
        }
        let mut allowed = BTreeMap::new();
        for volume in &all.volumes {
            let namespace = volume.namespace.as_str();
            let may = match allowed.get(namespace) {
                Some(may) => *may,
                None => {
                    let claims = Action { resource: "persistentvolumeclaims", namespace, ..list };
                    self.access.may(&call.caller, claims).await
                }
            };
            allowed.insert(namespace, may);
            visible.volumes.extend(may.then(|| volume.clone()));
        }
        ServiceResponse::json(&visible)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_names_of_known_resources_are_subjects() {
        let web = Subject { group: "apps", resource: "deployments", namespace: "a", name: "web" };
        assert_eq!(Subject::of("namespaces/a/deployments/web"), Some(web));
        assert_eq!(Subject::of("nodes/n1.example").map(|node| node.namespace), Some(""));
        for path in [
            "",
            "nodes/",
            "nodes/n1/more",
            "namespaces//pods/p",
            "namespaces/a/nodes/n1",
            "namespaces/a/secrets/s",
            r#"namespaces/a/pods/p"}or{a=""#,
            "namespaces/a/pods/p%22",
        ] {
            assert_eq!(Subject::of(path), None, "{path}");
        }
    }
}
