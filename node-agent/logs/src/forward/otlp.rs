//! OTLP: the fields of `opentelemetry.proto.collector.logs.v1` that are used, with the attributes of the semantic conventions.

use std::sync::Arc;

use prost::Message;

use super::{
    batch::{Entry, Origin},
    delivery::Reply,
};

/// The owners for which the conventions have an attribute.
const WORKLOADS: [&str; 6] = ["Deployment", "ReplicaSet", "StatefulSet", "DaemonSet", "Job", "CronJob"];

#[derive(Message)]
struct ExportRequest {
    #[prost(message, repeated, tag = "1")]
    resource_logs: Vec<ResourceLogs>,
}

#[derive(Message)]
struct ResourceLogs {
    #[prost(message, optional, tag = "1")]
    resource: Option<Resource>,
    #[prost(message, repeated, tag = "2")]
    scope_logs: Vec<ScopeLogs>,
}

#[derive(Message)]
struct Resource {
    #[prost(message, repeated, tag = "1")]
    attributes: Vec<KeyValue>,
}

#[derive(Message)]
struct ScopeLogs {
    #[prost(message, repeated, tag = "2")]
    log_records: Vec<LogRecord>,
}

#[derive(Message)]
struct LogRecord {
    #[prost(fixed64, tag = "1")]
    time_unix_nano: u64,
    #[prost(message, optional, tag = "5")]
    body: Option<AnyValue>,
    #[prost(message, repeated, tag = "6")]
    attributes: Vec<KeyValue>,
}

#[derive(Message)]
struct KeyValue {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(message, optional, tag = "2")]
    value: Option<AnyValue>,
}

/// One of its fields is set.
#[derive(Message)]
struct AnyValue {
    #[prost(string, optional, tag = "1")]
    string_value: Option<String>,
    #[prost(int64, optional, tag = "3")]
    int_value: Option<i64>,
}

#[derive(Message)]
struct ExportResponse {
    #[prost(message, optional, tag = "1")]
    partial_success: Option<PartialSuccess>,
}

#[derive(Message)]
struct PartialSuccess {
    #[prost(uint64, tag = "1")]
    rejected_log_records: u64,
}

pub fn request(node: &str, entries: &[Entry]) -> Vec<u8> {
    let runs = entries.chunk_by(|one, next| Arc::ptr_eq(&one.origin, &next.origin));
    let resource_logs = runs.map(|run| ResourceLogs {
        resource: run.first().map(|entry| resource(node, &entry.origin)),
        scope_logs: vec![ScopeLogs { log_records: run.iter().map(record).collect() }],
    });
    ExportRequest { resource_logs: resource_logs.collect() }.encode_to_vec()
}

/// `None` for what is no answer of a collector, such as the page of a proxy that wants a login.
pub fn reply(body: &[u8]) -> Option<Reply> {
    // Some receivers answer in JSON whatever they are sent.
    let is_json = || serde_json::from_slice::<serde_json::Value>(body).is_ok();
    let answer = ExportResponse::decode(body).ok().or_else(|| is_json().then(ExportResponse::default))?;
    Some(Reply::Taken { rejected: answer.partial_success.map_or(0, |partial| partial.rejected_log_records) })
}

fn resource(node: &str, Origin { pod, container, restart }: &Origin) -> Resource {
    let restarts = AnyValue { string_value: None, int_value: Some((*restart).into()) };
    let mut attributes = vec![
        attribute("service.name", pod.owners.last().map_or(container.as_str(), |owner| owner.name.as_str())),
        attribute("k8s.node.name", node),
        attribute("k8s.namespace.name", &pod.namespace),
        attribute("k8s.pod.name", &pod.name),
        attribute("k8s.pod.uid", &pod.uid),
        attribute("k8s.container.name", container),
        KeyValue { key: "k8s.container.restart_count".to_owned(), value: Some(restarts) },
    ];
    if let Some(owner) = pod.owners.first() {
        attributes.push(attribute("kontiki.owner", &format!("{}/{}", owner.kind, owner.name)));
    }
    for owner in pod.owners.iter().filter(|owner| WORKLOADS.contains(&owner.kind.as_str())) {
        attributes.push(attribute(&format!("k8s.{}.name", owner.kind.to_lowercase()), &owner.name));
    }
    attributes
        .extend(pod.labels.iter().map(|(key, value)| attribute(&format!("k8s.pod.label.{key}"), value)));
    Resource { attributes }
}

fn record(entry: &Entry) -> LogRecord {
    LogRecord {
        time_unix_nano: u64::try_from(entry.time.as_nanosecond()).unwrap_or(0),
        body: Some(string(&entry.text)),
        attributes: vec![attribute("log.iostream", entry.stream), attribute("log.record.uid", &entry.id)],
    }
}

fn attribute(key: &str, value: &str) -> KeyValue {
    KeyValue { key: key.to_owned(), value: Some(string(value)) }
}

fn string(text: &str) -> AnyValue {
    AnyValue { string_value: Some(text.to_owned()), int_value: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_collectors_answer_is_a_success() {
        assert_eq!(reply(b""), Some(Reply::Taken { rejected: 0 }));
        assert_eq!(reply(&[0x0A, 2, 0x08, 3]), Some(Reply::Taken { rejected: 3 }));
        assert_eq!(reply(b"<html>"), None);
    }
}
