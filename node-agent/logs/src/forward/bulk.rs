//! The bulk API of Elasticsearch and OpenSearch.
//!
//! Each line is created with its own ID, which makes retries idempotent. Labels are a list of `key=value`
//! strings: as fields, `app` and `app.kubernetes.io/name` would conflict, and one tenant could exhaust the
//! index's field limit.

use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    batch::Entry,
    delivery::{Reply, Verdict},
};
use crate::limits;

/// The status for a line that is already stored.
const CONFLICT: u16 = 409;

#[derive(Deserialize)]
struct BulkResponse {
    items: Vec<Item>,
}

#[derive(Deserialize)]
struct Item {
    create: Outcome,
}

#[derive(Deserialize)]
struct Outcome {
    status: u16,
    #[serde(default)]
    error: Value,
}

pub fn request(node: &str, entries: &[Entry]) -> Vec<u8> {
    let mut body = String::new();
    for Entry { origin, time, id, stream, text } in entries {
        let pod = &origin.pod;
        let labels: Vec<String> = pod.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let document = json!({
            "@timestamp": time,
            "message": text,
            "stream": stream,
            "kubernetes": {
                "namespace": pod.namespace,
                "node": {"name": node},
                "pod": {"name": pod.name, "uid": pod.uid},
                "container": {"name": origin.container, "restart": origin.restart},
                "labels": labels,
                "owner": pod.owners.first(),
                "workload": pod.owners.last(),
            },
        });
        body += &format!("{}\n{document}\n", json!({"create": {"_id": id}}));
    }
    body.into_bytes()
}

/// Parses a bulk response. Returns `None` unless it has one result per line.
pub fn reply(body: &[u8], lines: usize) -> Option<Reply> {
    let items = api::json::from_slice::<BulkResponse>(body).ok()?.items;
    let verdict = |item: &Item| {
        if item.create.status == CONFLICT { Verdict::Accepted } else { Verdict::of(item.create.status) }
    };
    let failed = items.iter().find(|item| verdict(item) != Verdict::Accepted);
    let why = failed.map(|item| item.create.error.to_string()).unwrap_or_default();
    let why: String = why.chars().take(limits::ERROR_CHARS_MAX).collect();
    (items.len() == lines).then(|| Reply::Itemized(items.iter().map(verdict).collect(), why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_has_its_own_verdict() {
        let items = [201, 409, 400, 429].map(|status| json!({"create": {"status": status, "error": status}}));
        let body = json!({"items": items}).to_string();
        let verdicts = vec![Verdict::Accepted, Verdict::Accepted, Verdict::Refused, Verdict::Unavailable];
        assert_eq!(reply(body.as_bytes(), 4), Some(Reply::Itemized(verdicts, "400".into())));
        assert_eq!(reply(body.as_bytes(), 5), None);
        assert_eq!(reply(b"<html>", 0), None);
    }
}
