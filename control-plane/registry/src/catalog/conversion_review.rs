//! Conversion webhooks.
//!
//! Converts custom resources between versions by calling the webhook configured in their CRD.
//!
//! The response is validated as in k8s.io/apiextensions-apiserver
//! `pkg/apiserver/conversion/webhook_converter.go` (v1.36): it must contain the same objects in the same
//! order, in the requested version. Metadata changes other than labels and annotations are discarded.

use api::{GroupVersionKind, Reason, Status, meta, status::Cause};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::{
    clock, limits,
    outbound::Webhooks,
    strategy::rules::{self, items, text},
    tree::take,
};

const GROUP: &str = "apiextensions.k8s.io";
const KIND: &str = "ConversionReview";

/// Converts objects to the API version `wanted`, such as `example.com/v2`. `webhook` is the CRD's
/// `spec.conversion.webhook`.
pub(crate) async fn by_webhook(
    webhooks: &dyn Webhooks,
    webhook: &Value,
    objects: Vec<Value>,
    wanted: &str,
) -> Result<Vec<Value>, Status> {
    let Some(first) = objects.first() else { return Ok(objects) };
    let kind = GroupVersionKind::from_api_version(text(first, "/apiVersion"), text(first, "/kind"));
    // Upstream returns a plain error here, so the status has no reason.
    let failed = |why: String| {
        let mut status =
            Status::failure(Reason::Unknown, format!("conversion webhook for {} {why}", format_kind(&kind)));
        status.reason = None;
        status
    };
    let mut versions = items(webhook.get("conversionReviewVersions")).filter_map(Value::as_str);
    let version = versions.find(|version| matches!(*version, "v1" | "v1beta1"));
    let version = version.ok_or_else(|| failed("failed: no supported conversion review versions".into()))?;
    let uid = clock::uid();
    let mut review = json!({"kind": KIND, "apiVersion": format!("{GROUP}/{version}"),
        "request": {"uid": uid, "desiredAPIVersion": wanted}});
    review["request"]["objects"] = Value::Array(objects);
    let body = Bytes::from(review.to_string());
    let objects = review["request"]["objects"].take();
    let client = webhook.get("clientConfig").unwrap_or(&Value::Null);
    let reply = webhooks.call(client, body, limits::CONVERSION_TIMEOUT).await;
    let reply = reply.map_err(|why| failed(format!("failed: {why}")))?;
    let converted = read(version, &uid, &reply).map_err(|why| failed(format!("failed: {why}")))?;
    let sent = items(Some(&objects)).count();
    if converted.len() != sent {
        return Err(failed(format!("returned {} objects, expected {sent}", converted.len())));
    }
    let checked = items(Some(&objects)).zip(converted).enumerate().map(|(at, (original, converted))| {
        accept(original, converted, wanted)
            .map_err(|why| failed(format!("returned invalid converted object at index {at}: {why}")))
    });
    checked.collect()
}

fn format_kind(kind: &GroupVersionKind) -> String {
    format!("{}/{}, Kind={}", kind.group, kind.version, kind.kind)
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ReviewResponse {
    kind: String,
    api_version: String,
    response: Option<Response>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Response {
    uid: String,
    converted_objects: Option<Vec<Value>>,
    result: Value,
}

/// Parses a `ConversionReview` response and returns the converted objects.
fn read(version: &str, uid: &str, body: &[u8]) -> Result<Vec<Value>, String> {
    let reply: ReviewResponse = api::json::from_slice(body).map_err(|why| why.to_string())?;
    let declared = GroupVersionKind::from_api_version(&reply.api_version, &reply.kind);
    let expected = GroupVersionKind::new(GROUP, version, KIND);
    // The kind and UID of `v1beta1` responses are not validated.
    let is_strict = version == "v1";
    if is_strict && declared != expected {
        return Err(format!(
            "expected webhook response of {}, got {}",
            format_kind(&expected),
            format_kind(&declared)
        ));
    }
    let response = reply.response.ok_or("no response provided")?;
    if is_strict && response.uid != uid {
        return Err(format!("expected response.uid={uid:?}, got {:?}", response.uid));
    }
    match (text(&response.result, "/status"), text(&response.result, "/message")) {
        ("Success", _) => Ok(response.converted_objects.unwrap_or_default()),
        (status, "") => Err(format!("response.result.status was '{status}', not 'Success'")),
        (_, message) => Err(message.to_owned()),
    }
}

/// Validates a converted object and restores the original metadata, except for labels and annotations.
pub(super) fn accept(original: &Value, mut converted: Value, wanted: &str) -> Result<Value, String> {
    let version = text(&converted, "/apiVersion");
    if version != wanted {
        return Err(format!("invalid groupVersion (expected {wanted}, received {version})"));
    }
    let (kind, expected) = (text(&converted, "/kind"), text(original, "/kind"));
    if kind != expected {
        return Err(format!("invalid kind (expected {expected}, received {kind})"));
    }
    type Of = fn(&Value) -> &str;
    for (what, of) in [("name", meta::name as Of), ("namespace", meta::namespace), ("UID", meta::uid)] {
        if of(original) != of(&converted) {
            return Err(format!("must have the same {what}: {} != {}", of(original), of(&converted)));
        }
    }
    let Some(Value::Object(mut reply)) = take(&mut converted, &["metadata"]) else {
        return Err("missing metadata in converted object".into());
    };
    let mut metadata = original.get("metadata").and_then(Value::as_object).cloned().unwrap_or_default();
    for field in ["labels", "annotations"] {
        replace(field, &mut metadata, reply.remove(field))?;
    }
    api::schema::check_custom_bounds(&converted).map_err(|why| why.message)?;
    converted["metadata"] = Value::Object(metadata);
    Ok(converted)
}

fn replace(field: &str, metadata: &mut Map<String, Value>, new: Option<Value>) -> Result<(), String> {
    let new = match new {
        None | Some(Value::Null) => {
            metadata.remove(field);
            return Ok(());
        }
        Some(new @ Value::Object(_)) => new,
        Some(_) => return Err(format!("invalid metadata.{field} in converted object")),
    };
    if let Some((key, _)) = rules::entries(Some(&new)).find(|(_, value)| !value.is_string()) {
        return Err(format!("metadata.{field}[{key}] must be a string in converted object"));
    }
    if metadata.get(field) != Some(&new) {
        let mut causes: Vec<Cause> = Vec::new();
        match field {
            "labels" => rules::labels("metadata.labels", Some(&new), &mut causes),
            _ => rules::annotations("metadata.annotations", Some(&new), &mut causes),
        }
        if let Some(cause) = causes.first() {
            return Err(format!("{}: {}", cause.field, cause.message));
        }
    }
    metadata.insert(field.to_owned(), new);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use async_trait::async_trait;

    use super::*;
    use crate::outbound::CallError;

    /// A fake webhook that computes its response with the given function.
    struct Fake(fn(&Value) -> Value);

    #[async_trait]
    impl Webhooks for Fake {
        async fn call(&self, _: &Value, body: Bytes, _: Duration) -> Result<Bytes, CallError> {
            let review: Value = serde_json::from_slice(&body).unwrap();
            let mut response = (self.0)(&review["request"]);
            response["uid"] = review["request"]["uid"].clone();
            let responder = json!({"kind": KIND, "apiVersion": review["apiVersion"], "response": response});
            Ok(Bytes::from(responder.to_string()))
        }
    }

    async fn convert(fake: fn(&Value) -> Value) -> Result<Vec<Value>, Status> {
        let object = |name: &str| {
            json!({"apiVersion": "x.io/v1", "kind": "A", "host": name,
                "metadata": {"name": name, "uid": "u", "labels": {"a": "1"}, "generation": 3}})
        };
        let webhook = json!({"conversionReviewVersions": ["v2", "v1"]});
        by_webhook(&Fake(fake), &webhook, vec![object("a"), object("b")], "x.io/v2").await
    }

    fn succeed(request: &Value, change: fn(&mut Value)) -> Value {
        let mut objects = request["objects"].as_array().unwrap().clone();
        for object in &mut objects {
            object["apiVersion"] = request["desiredAPIVersion"].clone();
            change(object);
        }
        json!({"convertedObjects": objects, "result": {"status": "Success"}})
    }

    #[tokio::test]
    async fn a_converted_object_keeps_its_metadata_but_for_labels_and_annotations() {
        let converted = convert(|request| {
            succeed(request, |object| {
                object["spec"] = object["host"].take();
                object["metadata"]["labels"] = json!({"b": "2"});
                object["metadata"]["generation"] = json!(7);
            })
        });
        let converted = converted.await.unwrap();
        assert_eq!(
            converted[1],
            json!({"apiVersion": "x.io/v2", "kind": "A", "host": null, "spec": "b",
                "metadata": {"name": "b", "uid": "u", "labels": {"b": "2"}, "generation": 3}})
        );
    }

    /// Maps a conversion request to the webhook's response.
    type Responder = fn(&Value) -> Value;

    #[tokio::test]
    async fn an_invalid_response_is_rejected() {
        let cases: [(Responder, &str); 5] = [
            (|_| json!({"result": {"status": "Failed", "message": "cannot"}}), "failed: cannot"),
            (|_| json!({"result": {"status": "Success"}}), "returned 0 objects, expected 2"),
            (
                |request| succeed(request, |object| object["apiVersion"] = json!("x.io/v3")),
                "returned invalid converted object at index 0: invalid groupVersion (expected x.io/v2, received x.io/v3)",
            ),
            (
                |request| succeed(request, |object| object["metadata"]["name"] = json!("c")),
                "returned invalid converted object at index 0: must have the same name: a != c",
            ),
            (
                |request| succeed(request, |object| object["metadata"]["labels"] = json!({"a": 1})),
                "returned invalid converted object at index 0: metadata.labels[a] must be a string in converted object",
            ),
        ];
        for (fake, why) in cases {
            let status = convert(fake).await.unwrap_err();
            assert_eq!(status.message, format!("conversion webhook for x.io/v1, Kind=A {why}"));
        }
    }
}
