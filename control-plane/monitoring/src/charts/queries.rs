//! Builds charts from Prometheus. Queries are generated from validated names, never supplied by the caller.

use futures::future::join_all;

use super::{
    limits,
    series::{COLUMNS, CPU, Chart, MEMORY, RECEIVE, RESTARTS, Sample, TRANSMIT},
    service::Subject,
};
use crate::Prometheus;

/// Queries a chart. Returns `None` if Prometheus is absent, does not respond or has no data for the subject.
pub async fn chart(
    prometheus: &Prometheus,
    subject: &Subject<'_>,
    start_s: i64,
    end_s: i64,
) -> Option<Chart> {
    if !prometheus.is_present() {
        return None;
    }
    let step_s = ((end_s - start_s) / limits::PROMETHEUS_POINTS_MAX / 60 + 1) * 60;
    // Align to the step, so that the points do not shift between requests.
    let start_s = start_s / step_s * step_s;
    let queries = queries(subject, step_s);
    let pending = join_all(queries.iter().map(|query| prometheus.query_range(query, start_s, end_s, step_s)));
    let responses = tokio::time::timeout(limits::PROMETHEUS_TIMEOUT, pending).await.ok()?;
    let mut rows: Vec<(i64, Sample)> =
        (0..=(end_s - start_s) / step_s).map(|at| (start_s + at * step_s, Sample::default())).collect();
    for (column, response) in responses.into_iter().enumerate() {
        for (time, value) in response?.ok()?.into_iter().flat_map(|series| series.points) {
            let at = usize::try_from(time.saturating_sub(start_s) / step_s).ok();
            if let Some((_, sample)) = at.and_then(|at| rows.get_mut(at)) {
                sample[column] = Some(if column == RESTARTS { value.round() } else { value });
            }
        }
    }
    let first = rows.iter().position(|(_, sample)| sample[MEMORY].is_some())?;
    Some(Chart::new("prometheus", step_s, &rows[first..]))
}

/// Returns one query per column.
fn queries(&Subject { resource, namespace, name, .. }: &Subject<'_>, step_s: i64) -> [String; COLUMNS] {
    let window = step_s.max(120);
    let scope = if resource == "nodes" {
        r#"namespace!="""#.to_owned()
    } else {
        format!(r#"namespace="{namespace}""#)
    };
    let owned = |kind: &str, suffix: &str| {
        let name = name.replace('.', "[.]");
        format!(r#"kube_pod_owner{{{scope},owner_kind="{kind}",owner_name=~"{name}{suffix}"}}"#)
    };
    let pods = match resource {
        "nodes" => format!(r#"kube_pod_info{{node="{name}"}}"#),
        "deployments" => owned("ReplicaSet", "-[a-z0-9]+"),
        "replicasets" => owned("ReplicaSet", ""),
        "statefulsets" => owned("StatefulSet", ""),
        "daemonsets" => owned("DaemonSet", ""),
        "cronjobs" => owned("Job", "-[0-9]{8,}"),
        "jobs" => owned("Job", ""),
        _ => format!(r#"kube_pod_info{{{scope},pod="{name}"}}"#),
    };
    // Use `max` because several servers may export the same series.
    let sum = |series: String| {
        format!(
            "sum(max by (namespace, pod, container, interface) ({series}) and on (namespace, pod) {pods})"
        )
    };
    let containers = format!(r#"{{{scope},container!="",image!=""}}"#);
    let traffic = |way: &str| sum(format!("rate(container_network_{way}_bytes_total{{{scope}}}[{window}s])"));
    let ended = format!(r#"(kube_pod_status_phase{{{scope},phase=~"Succeeded|Failed"}} == 1)"#);
    let request = |of: &str| {
        sum(format!(
            r#"kube_pod_container_resource_requests{{{scope},resource="{of}"}} unless on (namespace, pod) {ended}"#
        ))
    };
    let restarts = format!("kube_pod_container_status_restarts_total{{{scope}}}");
    let mut all = [
        sum(format!("rate(container_cpu_usage_seconds_total{containers}[{window}s])")),
        sum(format!("container_memory_working_set_bytes{containers}")),
        traffic("receive"),
        traffic("transmit"),
        sum(format!("clamp_min({restarts} - ({restarts} offset {step_s}s), 0)")),
        request("cpu"),
        request("memory"),
    ];
    if resource == "nodes" {
        let node = format!(r#"instance="{name}""#);
        let traffic = |way: &str| {
            format!(
                r#"sum(rate(node_network_{way}_bytes_total{{{node},device=~"(en|eth|wl).*"}}[{window}s]))"#
            )
        };
        all[CPU] = format!(r#"sum(rate(node_cpu_seconds_total{{{node},mode!~"idle|iowait"}}[{window}s]))"#);
        all[MEMORY] =
            format!("max(node_memory_MemTotal_bytes{{{node}}} - node_memory_MemAvailable_bytes{{{node}}})");
        (all[RECEIVE], all[TRANSMIT]) = (traffic("receive"), traffic("transmit"));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_selector_stays_within_the_namespace_that_was_authorized() {
        for resource in ["pods", "deployments", "cronjobs"] {
            let path = format!("namespaces/a/{resource}/web.1");
            for query in queries(&Subject::of(&path).unwrap(), 60) {
                let selectors = query.replace("{8,}", "").matches('{').count();
                assert_eq!(query.matches(r#"{namespace="a""#).count(), selectors, "{query}");
                assert!(query.contains(if resource == "pods" { "web.1" } else { "web[.]1-" }), "{query}");
            }
        }
    }
}
