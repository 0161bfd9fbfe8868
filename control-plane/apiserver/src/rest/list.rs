//! List responses. They are encoded in frames as the client reads, so a large list is never fully buffered.

use std::sync::Arc;

use api::{Status, protobuf};
use bytes::Bytes;
use futures::stream;
use registry::{CachedEncoding, Encoded, Listed, Resource};
use serde_json::{Map, Value};

use super::{
    cbor,
    form::Form,
    negotiate::{Encoding, Representation, Shape},
    object,
    protobuf_items::Items,
};
use crate::{
    audit,
    context::Context,
    execute::{Authorized, List, list_metadata},
    limits,
    reply::{self, BoxError, Reply, Response},
    tables,
};

/// Builds a list response in the negotiated representation.
pub(super) async fn respond(
    context: &Context,
    authorized: &Authorized<'_>,
    wanted: Representation,
    List { listed, warnings, memory }: List,
) -> Reply {
    let mut response = encode(context, authorized, wanted, listed).await?;
    reply::warn(&mut response, &warnings);
    Ok(match memory {
        Some(memory) => reply::holding(response, memory),
        None => response,
    })
}

async fn encode(
    context: &Context,
    authorized: &Authorized<'_>,
    wanted: Representation,
    mut listed: Listed,
) -> Reply {
    let row = authorized.row();
    if wanted.shape == Shape::Table {
        tables::sort_rows(row, &mut listed.items);
    }
    if wanted.shape != Shape::Object && authorized.audit().records_response() {
        let form = Form::of_items(context, row, wanted)?;
        let (head, items) = (head(row, &form, list_metadata(&listed)), listed.items.clone());
        record(authorized.audit(), JsonFrames { head, form, items, next: 0, is_done: false });
    }
    if wanted.encoding == Encoding::Protobuf {
        return in_protobuf(row, wanted, listed).await;
    }
    let form = Form::of_items(context, row, wanted)?;
    let head = head(row, &form, list_metadata(&listed));
    match wanted.encoding {
        Encoding::Yaml => return in_yaml(&head, form, listed.items),
        Encoding::Cbor => return in_cbor(&head, form, listed.items),
        Encoding::Json | Encoding::Protobuf => {}
    }
    let mut pieces = JsonFrames { head, form, items: listed.items, next: 0, is_done: false };
    let first = pieces.next_frame().unwrap_or_default();
    if pieces.is_done {
        return Ok(reply::bytes(200, reply::JSON, first));
    }
    let rest = std::iter::once(first).chain(std::iter::from_fn(move || pieces.next_frame()));
    Ok(reply::stream(reply::JSON, stream::iter(rest.map(Ok::<_, BoxError>))))
}

/// Audits a Table or a metadata list in place of the full objects.
fn record(audit: &audit::Objects, mut frames: JsonFrames) {
    let mut json = Vec::new();
    while let Some(frame) = frames.next_frame() {
        json.extend_from_slice(&frame);
        if json.len() > limits::AUDIT_EVENT_BYTES_MAX {
            return audit.omit_response();
        }
    }
    audit.record_response(&json.into());
}

/// Returns the JSON that precedes the first item.
fn head(row: &Resource, form: &Form, metadata: Value) -> Vec<u8> {
    let around = |kind: &str, api_version: &str| {
        format!(r#"{{"kind":"{kind}","apiVersion":"{api_version}","metadata":{metadata},"items":["#)
            .into_bytes()
    };
    match form {
        Form::Object | Form::Item(_) => around(&row.list_kind, &row.api_version()),
        Form::Metadata(version) => around("PartialObjectMetadataList", &format!("meta.k8s.io/{version}")),
        Form::Table(rows) => {
            let mut table = rows.printer.table(Vec::new(), metadata.clone(), rows.meta_version, true);
            table.as_object_mut().map(|table| table.remove("rows"));
            let mut text = table.to_string();
            // Remove the closing brace, which is written after the rows.
            text.pop();
            text.push_str(",\"rows\":[");
            text.into_bytes()
        }
    }
}

/// Encodes a JSON list in frames of bounded size.
struct JsonFrames {
    /// Empty after the first frame.
    head: Vec<u8>,
    form: Form,
    items: Vec<Arc<Encoded>>,
    next: usize,
    is_done: bool,
}

/// Estimates the buffer capacity for a frame that starts with `items`, so that the buffer rarely needs
/// reallocating.
fn frame_bytes(items: &[Arc<Encoded>]) -> usize {
    let mut bytes = 0;
    for item in items {
        if bytes >= limits::LIST_FRAME_CAPACITY_BYTES {
            break;
        }
        bytes += item.json.len();
    }
    bytes
}

impl JsonFrames {
    fn next_frame(&mut self) -> Option<Bytes> {
        if self.is_done {
            return None;
        }
        let now = jiff::Timestamp::now();
        let mut frame = Vec::with_capacity(self.head.len() + frame_bytes(&self.items[self.next..]));
        frame.append(&mut self.head);
        while frame.len() < limits::LIST_FRAME_BYTES {
            let Some(item) = self.items.get(self.next) else {
                frame.extend_from_slice(b"]}\n");
                self.is_done = true;
                break;
            };
            if self.next > 0 {
                frame.push(b',');
            }
            self.form.put_cached(&mut frame, &item.json, now).expect("the registry stores objects as JSON");
            self.next += 1;
        }
        Some(frame.into())
    }
}

/// Parses `head`, the JSON before the first item. Returns the list's other fields and the name of its items
/// field.
fn parse_list_head(head: &[u8], form: &Form) -> Result<(Map<String, Value>, &'static str), Status> {
    let mut around: Map<String, Value> =
        api::json::trusted::from_slice(&[head, b"]}"].concat()).map_err(Status::internal)?;
    let list = if matches!(form, Form::Table(_)) { "rows" } else { "items" };
    around.remove(list);
    Ok((around, list))
}

fn in_cbor(head: &[u8], form: Form, items: Vec<Arc<Encoded>>) -> Reply {
    let (around, list) = parse_list_head(head, &form)?;
    let begin = cbor::list_head(&around, list, items.len());
    Ok(stream_transcoded(cbor::MEDIA_TYPE, begin, form, items, |out, json| Ok(cbor::put_json(out, json)?)))
}

fn in_yaml(head: &[u8], form: Form, items: Vec<Arc<Encoded>>) -> Reply {
    if items.is_empty() {
        return object::write(200, Encoding::Yaml, &[head, b"]}"].concat());
    }
    let (around, list) = parse_list_head(head, &form)?;
    let mut text =
        serde_saphyr::to_string(&api::json::Canonical(&Value::Object(around))).map_err(Status::internal)?;
    text.push_str(&format!("{list}:\n"));
    Ok(stream_transcoded(reply::YAML, text.into_bytes(), form, items, put_yaml))
}

/// Streams a list in frames of bounded size, using `put` to transcode each item from JSON.
fn stream_transcoded(
    media: &'static str,
    mut begin: Vec<u8>,
    form: Form,
    items: Vec<Arc<Encoded>>,
    put: fn(&mut Vec<u8>, &[u8]) -> Result<(), BoxError>,
) -> Response {
    let mut items = items.into_iter();
    let mut next_frame = move || -> Result<Option<Bytes>, BoxError> {
        let mut frame = std::mem::take(&mut begin);
        while frame.len() < limits::LIST_FRAME_BYTES
            && let Some(item) = items.next()
        {
            let mut json = Vec::with_capacity(item.json.len());
            form.put_cached(&mut json, &item.json, jiff::Timestamp::now())
                .map_err(|status| status.message)?;
            put(&mut frame, &json)?;
        }
        Ok((!frame.is_empty()).then(|| frame.into()))
    };
    reply::stream(media, stream::iter(std::iter::from_fn(move || next_frame().transpose())))
}

/// Appends an object as an indented YAML block sequence item.
fn put_yaml(out: &mut Vec<u8>, json: &[u8]) -> Result<(), BoxError> {
    let item = serde_saphyr::to_string(&api::json::Canonical(&api::json::trusted::from_slice(json)?))?;
    for (at, line) in item.lines().enumerate() {
        match (at, line) {
            (0, _) => out.extend_from_slice(b"- "),
            (_, "") => {}
            _ => out.extend_from_slice(b"  "),
        }
        out.extend_from_slice(line.as_bytes());
        out.push(b'\n');
    }
    Ok(())
}

async fn in_protobuf(row: &Resource, wanted: Representation, listed: Listed) -> Reply {
    let metadata = list_metadata(&listed);
    let (encoder, encoding, api_version, kind) = match wanted.shape {
        Shape::PartialMetadata => {
            let api_version = format!("meta.k8s.io/{}", wanted.meta_version);
            (
                protobuf::Encoder::partial(wanted.meta_version),
                CachedEncoding::ProtobufMetadata,
                api_version,
                "PartialObjectMetadataList",
            )
        }
        Shape::Object | Shape::Table => {
            let encoder = protobuf::Encoder::new(&row.gvk()).map_err(Status::internal)?;
            (encoder, CachedEncoding::Protobuf, row.api_version(), row.list_kind.as_str())
        }
    };
    let mut items = Items::encode(encoder, encoding, listed.items).await.map_err(Status::internal)?;
    let length = items.bytes();
    let (head, tail) =
        protobuf::list_envelope(&api_version, kind, &metadata, length).map_err(Status::internal)?;
    if length <= limits::LIST_FRAME_BYTES {
        let frame = items.next_frame().map_err(Status::internal)?.unwrap_or_default();
        let whole = [head.as_slice(), &frame[..], tail].concat();
        return Ok(reply::bytes(200, protobuf::MEDIA_TYPE, whole));
    }
    let frames = std::iter::once(Ok(Bytes::from(head)))
        .chain(std::iter::from_fn(move || items.next_frame().map_err(BoxError::from).transpose()))
        .chain(std::iter::once(Ok(Bytes::from_static(tail))));
    Ok(reply::stream(protobuf::MEDIA_TYPE, stream::iter(frames)))
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn a_streamed_yaml_list_preserves_its_items() {
        let text = "first\n\n  second: [x]\n- third # no comment\n";
        let data = json!({"a": text, "b": "", "c": "yes", "d": {"e": [1, {"f": null}]}, "g": " x\n y"});
        let object = json!({"kind": "ConfigMap", "metadata": {"name": "a"}, "data": data});
        let item = Arc::new(Encoded { revision: 1, ..Encoded::unstored(object.to_string()) });
        let head =
            br#"{"kind":"ConfigMapList","apiVersion":"v1","metadata":{"resourceVersion":"7"},"items":["#;
        for count in [0, 1, 5000] {
            let response = in_yaml(head, Form::Object, vec![Arc::clone(&item); count]).unwrap();
            let mut frames = response.into_body().into_data_stream();
            let mut whole = Vec::new();
            while let Some(frame) = futures::StreamExt::next(&mut frames).await {
                let frame = frame.unwrap();
                assert!(frame.len() < 2 * limits::LIST_FRAME_BYTES);
                whole.extend_from_slice(&frame);
            }
            let read: Value = serde_saphyr::from_slice(&whole).unwrap();
            assert_eq!(read["metadata"]["resourceVersion"], "7");
            assert_eq!(read["items"].as_array().unwrap().len(), count);
            assert!(
                read["items"].as_array().unwrap().iter().all(|read| *read == object),
                "{:?}",
                read["items"][0]
            );
        }
    }
}
