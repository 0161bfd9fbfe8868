//! Formats KV and Watch responses.

use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::response_op::Response;
use proto::etcd::mvccpb;
use serde_json::{Value, json};

use super::fields::Fields;
use super::{Output, header, key_value, response_json};
use crate::go_strings::hex_escaped;

/// How keys and values are printed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Style {
    /// Print keys and values as hexadecimal escapes.
    pub hex: bool,
    /// Print only values in the `simple` format.
    pub values_only: bool,
    /// Print only the key count in the `simple` format.
    pub count_only: bool,
}

impl Style {
    fn lines(self, kv: &mvccpb::KeyValue) -> Vec<u8> {
        let render = |bytes: &[u8]| if self.hex { hex_escaped(bytes).into_bytes() } else { bytes.to_vec() };
        let mut lines = Vec::new();
        if !self.values_only {
            lines.extend(render(&kv.key));
            lines.push(b'\n');
        }
        lines.extend(render(&kv.value));
        lines.push(b'\n');
        lines
    }
}

/// Formats a `get` response.
pub fn get(reply: &pb::RangeResponse, style: Style) -> Output {
    let kvs: Value = reply.kvs.iter().map(key_value).collect();
    let optional = json!({ "kvs": kvs, "more": reply.more, "count": reply.count });
    let message = response_json(reply.header.as_ref(), optional);
    let mut fields = Fields::of(reply.header.as_ref(), style.hex);
    reply.kvs.iter().for_each(|kv| fields.key_value("", kv));
    fields.value("More", reply.more);
    fields.value("Count", reply.count);
    let simple = match style.count_only {
        true => format!("{}\n", reply.count).into_bytes(),
        false => reply.kvs.iter().flat_map(|kv| style.lines(kv)).collect(),
    };
    Output::new(simple, message, fields).with_protobuf(reply)
}

/// Formats a `put` response.
pub fn put(reply: &pb::PutResponse, style: Style) -> Output {
    let mut message = json!({ "header": header(reply.header.as_ref()) });
    let mut simple = b"OK\n".to_vec();
    let mut fields = Fields::of(reply.header.as_ref(), style.hex);
    if let Some(before) = &reply.prev_kv {
        message["prev_kv"] = key_value(before);
        simple.extend(style.lines(before));
        fields.key_value("Prev", before);
    }
    Output::new(simple, message, fields).with_protobuf(reply)
}

/// Formats a `del` response.
pub fn delete(reply: &pb::DeleteRangeResponse, style: Style) -> Output {
    let before: Value = reply.prev_kvs.iter().map(key_value).collect();
    let optional = json!({ "deleted": reply.deleted, "prev_kvs": before });
    let message = response_json(reply.header.as_ref(), optional);
    let mut simple = format!("{}\n", reply.deleted).into_bytes();
    let mut fields = Fields::of(reply.header.as_ref(), style.hex);
    fields.value("Deleted", reply.deleted);
    for kv in &reply.prev_kvs {
        simple.extend(style.lines(kv));
        fields.key_value("Prev", kv);
    }
    Output::new(simple, message, fields).with_protobuf(reply)
}

/// Formats a `txn` response. Each operation's response is formatted as usual, after an empty line.
pub fn txn(reply: &pb::TxnResponse, style: Style) -> Output {
    let mut simple = if reply.succeeded { b"SUCCESS\n".to_vec() } else { b"FAILURE\n".to_vec() };
    let mut fields = Fields::of(reply.header.as_ref(), style.hex);
    fields.value("Succeeded", reply.succeeded);
    let mut responses = Vec::new();
    for response in &reply.responses {
        let (name, one) = match &response.response {
            Some(Response::ResponseRange(range)) => ("response_range", get(range, style)),
            Some(Response::ResponsePut(written)) => ("response_put", put(written, style)),
            Some(Response::ResponseDeleteRange(deleted)) => ("response_delete_range", delete(deleted, style)),
            Some(Response::ResponseTxn(nested)) => ("response_txn", txn(nested, style)),
            None => continue,
        };
        let (lines, message, more) = one.parts();
        simple.push(b'\n');
        simple.extend(lines);
        fields.append(&more);
        responses.push(json!({ "Response": { name: message } }));
    }
    let optional = json!({ "succeeded": reply.succeeded, "responses": responses });
    let message = response_json(reply.header.as_ref(), optional);
    Output::new(simple, message, fields).with_protobuf(reply)
}

/// Returns whether an event is a deletion, and its type name.
pub fn kind(event: &mvccpb::Event) -> (bool, &'static str) {
    let deleted = event.r#type == i32::from(mvccpb::event::EventType::Delete);
    (deleted, if deleted { "DELETE" } else { "PUT" })
}

/// Formats the events of a watch response.
pub fn watch(reply: &pb::WatchResponse, style: Style) -> Output {
    let mut simple = Vec::new();
    let mut events = Vec::new();
    let mut fields = Fields::of(reply.header.as_ref(), style.hex);
    for event in &reply.events {
        let (deleted, kind) = kind(event);
        simple.extend(format!("{kind}\n").bytes());
        fields.value("Type", kind);
        let mut message = json!({});
        if deleted {
            message["type"] = 1.into();
        }
        if let Some(before) = &event.prev_kv {
            simple.extend(style.lines(before));
            fields.key_value("Prev", before);
            message["prev_kv"] = key_value(before);
        }
        if let Some(kv) = &event.kv {
            simple.extend(style.lines(kv));
            fields.key_value("", kv);
            message["kv"] = key_value(kv);
        }
        events.push(message);
    }
    let message = json!({
        "Header": header(reply.header.as_ref()),
        "Events": events,
        "CompactRevision": reply.compact_revision,
        "Canceled": reply.canceled,
        "Created": reply.created,
    });
    // Clear the watch ID, which this client assigns only to multiplex watches in interactive mode (`-i`).
    let reply = &pb::WatchResponse { watch_id: 0, ..reply.clone() };
    Output::new(simple, message, fields).with_protobuf(reply)
}
