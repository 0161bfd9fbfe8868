//! Encodes log lines as OTLP, with attributes that follow the OpenTelemetry semantic conventions.

use std::sync::Arc;

use opentelemetry_proto::tonic::{
    collector::logs::v1::{ExportLogsServiceRequest, ExportLogsServiceResponse},
    common::v1::{AnyValue, KeyValue, any_value::Value},
    logs::v1::{LogRecord, ResourceLogs, ScopeLogs},
    resource::v1::Resource,
};
use prost::Message;

use super::{
    batch::{Entry, Origin},
    delivery::Reply,
};

/// The owner kinds that have an attribute in the semantic conventions.
const WORKLOADS: [&str; 6] = ["Deployment", "ReplicaSet", "StatefulSet", "DaemonSet", "Job", "CronJob"];

pub fn request(node: &str, entries: &[Entry]) -> Vec<u8> {
    let runs = entries.chunk_by(|one, next| Arc::ptr_eq(&one.origin, &next.origin));
    let resource_logs = runs.map(|run| ResourceLogs {
        resource: run.first().map(|entry| resource(node, &entry.origin)),
        scope_logs: vec![ScopeLogs { log_records: run.iter().map(record).collect(), ..ScopeLogs::default() }],
        ..ResourceLogs::default()
    });
    ExportLogsServiceRequest { resource_logs: resource_logs.collect() }.encode_to_vec()
}

/// Parses a collector's response. Returns `None` for anything else, such as a proxy's login page.
pub fn reply(body: &[u8]) -> Option<Reply> {
    // Some receivers respond with JSON regardless of the request's content type.
    let is_json = || api::json::from_slice::<serde_json::Value>(body).is_ok();
    let response = ExportLogsServiceResponse::decode(body)
        .ok()
        .or_else(|| is_json().then(ExportLogsServiceResponse::default))?;
    let rejected = response.partial_success.map_or(0, |partial| partial.rejected_log_records);
    Some(Reply::Accepted { rejected: u64::try_from(rejected).unwrap_or(0) })
}

fn resource(node: &str, Origin { pod, container, restart }: &Origin) -> Resource {
    let restarts = AnyValue { value: Some(Value::IntValue((*restart).into())) };
    let mut attributes = vec![
        attribute("service.name", pod.owners.last().map_or(container.as_str(), |owner| owner.name.as_str())),
        attribute("k8s.node.name", node),
        attribute("k8s.namespace.name", &pod.namespace),
        attribute("k8s.pod.name", &pod.name),
        attribute("k8s.pod.uid", &pod.uid),
        attribute("k8s.container.name", container),
        KeyValue {
            key: "k8s.container.restart_count".to_owned(),
            value: Some(restarts),
            ..KeyValue::default()
        },
    ];
    if let Some(owner) = pod.owners.first() {
        attributes.push(attribute("kontiki.owner", &format!("{}/{}", owner.kind, owner.name)));
    }
    for owner in pod.owners.iter().filter(|owner| WORKLOADS.contains(&owner.kind.as_str())) {
        attributes.push(attribute(&format!("k8s.{}.name", owner.kind.to_lowercase()), &owner.name));
    }
    attributes
        .extend(pod.labels.iter().map(|(key, value)| attribute(&format!("k8s.pod.label.{key}"), value)));
    Resource { attributes, ..Resource::default() }
}

fn record(entry: &Entry) -> LogRecord {
    LogRecord {
        time_unix_nano: u64::try_from(entry.time.as_nanosecond()).unwrap_or(0),
        body: Some(string(&entry.text)),
        attributes: vec![attribute("log.iostream", entry.stream), attribute("log.record.uid", &entry.id)],
        ..LogRecord::default()
    }
}

fn attribute(key: &str, value: &str) -> KeyValue {
    KeyValue { key: key.to_owned(), value: Some(string(value)), ..KeyValue::default() }
}

fn string(text: &str) -> AnyValue {
    AnyValue { value: Some(Value::StringValue(text.to_owned())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_collector_response_counts_as_success() {
        assert_eq!(reply(b""), Some(Reply::Accepted { rejected: 0 }));
        assert_eq!(reply(&[0x0A, 2, 0x08, 3]), Some(Reply::Accepted { rejected: 3 }));
        assert_eq!(reply(b"<html>"), None);
    }
}
