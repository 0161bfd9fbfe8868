//! Collects request and response objects from handlers, as required by the audit level.

use std::sync::Arc;

use api::{meta, schema::parse_json};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use registry::AuditAnnotations;
use serde_json::Value;

use super::{
    event::{Event, ResponseStatus, TRUNCATED},
    policy::Level,
};
use crate::reply::{Reply, Response};

/// Records the objects of a request, or does nothing if the request is not audited. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Objects(Option<Arc<Recorded>>);

#[derive(Debug, Default)]
struct Recorded {
    level: Level,
    objects: Mutex<Pair>,
    annotations: AuditAnnotations,
}

#[derive(Debug, Default)]
struct Pair {
    /// The namespace, name, UID and resource version of the request object.
    named: [String; 4],
    sent: Option<Value>,
    response: Option<Value>,
    /// The `Status` with which a successful request responded.
    success: Option<api::Status>,
    is_cut: bool,
}

impl Objects {
    pub(super) fn new(level: Level) -> Self {
        let state = || {
            let annotations = AuditAnnotations::recorded(level >= Level::Request);
            Arc::new(Recorded { level, annotations, objects: Mutex::default() })
        };
        Self((level > Level::None).then(state))
    }

    /// Returns the handle through which admission adds audit annotations.
    pub fn annotations(&self) -> AuditAnnotations {
        self.0.as_ref().map(|state| state.annotations.clone()).unwrap_or_default()
    }

    /// Records the request object or options. At [`Level::Metadata`], only the identifying metadata is kept.
    pub fn record_request(&self, object: &Value) {
        let Some(state) = self.0.as_ref().filter(|_| !object.is_null()) else { return };
        let text = |path: &str| object.pointer(path).and_then(Value::as_str).unwrap_or_default().to_owned();
        let mut objects = state.objects.lock();
        objects.named = [
            meta::namespace(object).to_owned(),
            meta::name(object).to_owned(),
            text("/metadata/uid"),
            text("/metadata/resourceVersion"),
        ];
        if state.level >= Level::Request {
            objects.sent = Some(object.clone());
        }
    }

    /// Records the body of a patch request.
    pub fn record_patch(&self, patch: &Value) {
        if let Some(state) = self.0.as_ref().filter(|state| state.level >= Level::Request) {
            state.objects.lock().sent = Some(patch.clone());
        }
    }

    /// Records the response object from JSON.
    pub fn record_response(&self, object: &Bytes) {
        if self.records_response() {
            self.record_response_value(parse_json(object).map(|decoded| decoded.value).unwrap_or_default());
        }
    }

    /// Records the body of a small response if it is JSON.
    pub async fn record_body(&self, response: Response) -> Reply {
        let (parts, body) = response.into_parts();
        let body = body.collect().await.map_err(api::Status::internal)?.to_bytes();
        if let Ok(decoded) = parse_json(&body) {
            self.record_response_value(decoded.value);
        }
        Ok(Response::from_parts(parts, http_client::full(body)))
    }

    /// Records the `Status` with which a successful request responds.
    pub fn record_success(&self, status: &api::Status) {
        if let Some(state) = &self.0 {
            state.objects.lock().success = Some(status.clone());
        }
    }

    /// Whether response objects are recorded.
    pub fn records_response(&self) -> bool {
        self.0.as_ref().is_some_and(|state| state.level >= Level::RequestResponse)
    }

    /// Records or replaces the response object, if the level requires it.
    pub fn record_response_value(&self, object: Value) {
        if let Some(state) = self.0.as_ref().filter(|_| self.records_response()) {
            let mut objects = state.objects.lock();
            (objects.response, objects.is_cut) = (Some(object), false);
        }
    }

    /// Marks the response as too large to record.
    pub fn omit_response(&self) {
        if let Some(state) = &self.0 {
            let mut objects = state.objects.lock();
            (objects.response, objects.is_cut) = (None, true);
        }
    }

    /// Adds the collected objects and annotations to an event.
    pub(super) fn complete(&self, event: &mut Event, omit_managed_fields: bool) {
        let Some(state) = &self.0 else { return };
        let objects = state.objects.lock();
        if let Some(of) = &mut event.object_ref {
            let places = [&mut of.namespace, &mut of.name, &mut of.uid, &mut of.resource_version];
            for (permit, known) in
                places.into_iter().zip(&objects.named).filter(|(permit, _)| permit.is_empty())
            {
                permit.clone_from(known);
            }
        }
        if let (Some(outcome), Some(success)) = (&mut event.response_status, &objects.success) {
            let code = outcome.code;
            *outcome = ResponseStatus::of(success);
            outcome.code = code;
        }
        event.request_object.clone_from(&objects.sent);
        event.response_object.clone_from(&objects.response);
        // Go by the resource, because a client may omit the kind.
        if event
            .object_ref
            .as_ref()
            .is_some_and(|of| of.resource == "tokenreviews" || of.subresource == "token")
        {
            event.request_object.iter_mut().chain(&mut event.response_object).for_each(redact);
        }
        if omit_managed_fields {
            event.request_object.iter_mut().chain(&mut event.response_object).for_each(strip);
        }
        event.annotations.extend(state.annotations.all());
        if objects.is_cut {
            event.annotations.insert(TRUNCATED.to_owned(), "true".to_owned());
        }
    }
}

/// Redacts tokens, which any reader of the log could use and which have no audit value.
fn redact(object: &mut Value) {
    for path in ["/spec/token", "/status/token"] {
        if let Some(token) = object.pointer_mut(path) {
            *token = "REDACTED".into();
        }
    }
}

/// Removes managed fields from an object, from the items of a list, or from the rows of a Table.
fn strip(object: &mut Value) {
    let items = object.get_mut("items").and_then(Value::as_array_mut);
    items.into_iter().flatten().for_each(strip);
    let rows = object.get_mut("rows").and_then(Value::as_array_mut);
    rows.into_iter().flatten().filter_map(|row| row.get_mut("object")).for_each(strip);
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
}
