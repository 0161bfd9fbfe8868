//! What handlers tell about the objects of a request, as far as its level wants them.

use std::sync::Arc;

use api::{meta, schema::Tree};
use bytes::Bytes;
use parking_lot::Mutex;
use registry::AuditAnnotations;
use serde::Deserialize;
use serde_json::Value;

use super::{
    event::{Event, TRUNCATED},
    policy::Level,
};

/// Takes objects, or ignores them at no cost. Cheap to clone.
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
    /// Namespace, name, uid and resource version of what was sent.
    named: [String; 4],
    sent: Option<Value>,
    answered: Option<Value>,
    is_cut: bool,
}

/// An object of which only the names are read.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Named {
    metadata: Names,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Names {
    namespace: Option<String>,
    name: Option<String>,
    uid: Option<String>,
    resource_version: Option<String>,
}

impl Objects {
    pub(super) fn new(level: Level) -> Self {
        let told = || {
            let annotations = AuditAnnotations::recorded(level >= Level::Request);
            Arc::new(Recorded { level, annotations, objects: Mutex::default() })
        };
        Self((level > Level::None).then(told))
    }

    /// Takes what admission has to say about the request.
    pub fn annotations(&self) -> AuditAnnotations {
        self.0.as_ref().map(|told| told.annotations.clone()).unwrap_or_default()
    }

    /// What was sent: an object, or options. From [`Level::Metadata`] on, only its name is kept.
    pub fn sent(&self, object: &Value) {
        let Some(told) = &self.0 else { return };
        let text = |path: &str| object.pointer(path).and_then(Value::as_str).unwrap_or_default().to_owned();
        let mut objects = told.objects.lock();
        objects.named = [
            meta::namespace(object).to_owned(),
            meta::name(object).to_owned(),
            text("/metadata/uid"),
            text("/metadata/resourceVersion"),
        ];
        if told.level >= Level::Request {
            objects.sent = Some(object.clone());
        }
    }

    /// The same, as JSON. Nothing when there was none.
    pub fn sent_bytes(&self, object: &Bytes) {
        let Some(told) = self.0.as_ref().filter(|_| !object.is_empty()) else { return };
        // What cannot be read is refused, and that is recorded.
        if told.level >= Level::Request {
            return self.sent(&serde_json::from_slice::<Tree>(object).unwrap_or_default().0);
        }
        let Named { metadata } = serde_json::from_slice(object).unwrap_or_default();
        let Names { namespace, name, uid, resource_version } = metadata;
        told.objects.lock().named =
            [namespace, name, uid, resource_version].map(|name: Option<String>| name.unwrap_or_default());
    }

    /// A patch that was sent, as bytes.
    pub fn patched(&self, patch: &[u8]) {
        let Some(told) = self.0.as_ref().filter(|told| told.level >= Level::Request) else { return };
        // A patch that is applied may be YAML.
        let read = serde_json::from_slice(patch).or_else(|_| serde_saphyr::from_slice(patch));
        told.objects.lock().sent =
            read.ok().map(|Tree(patch)| patch).or_else(|| Some(String::from_utf8_lossy(patch).into()));
    }

    /// What was answered, as JSON.
    pub fn answered(&self, object: &Bytes) {
        if self.wants_answer() {
            self.answered_value(serde_json::from_slice::<Tree>(object).unwrap_or_default().0);
        }
    }

    /// Whether answers are recorded.
    pub fn wants_answer(&self) -> bool {
        self.0.as_ref().is_some_and(|told| told.level >= Level::RequestResponse)
    }

    /// What was answered, if it is wanted.
    pub fn answered_value(&self, object: Value) {
        if let Some(told) = self.0.as_ref().filter(|_| self.wants_answer()) {
            told.objects.lock().answered = Some(object);
        }
    }

    /// The answer is too large to be recorded.
    pub fn answer_left_out(&self) {
        if let Some(told) = &self.0 {
            told.objects.lock().is_cut = true;
        }
    }

    /// Puts into a record what was told.
    pub(super) fn complete(&self, event: &mut Event, omit_managed_fields: bool) {
        let Some(told) = &self.0 else { return };
        let objects = told.objects.lock();
        if let Some(of) = &mut event.object_ref {
            let places = [&mut of.namespace, &mut of.name, &mut of.uid, &mut of.resource_version];
            for (place, known) in places.into_iter().zip(&objects.named).filter(|(place, _)| place.is_empty())
            {
                place.clone_from(known);
            }
        }
        event.request_object.clone_from(&objects.sent);
        event.response_object.clone_from(&objects.answered);
        event.request_object.iter_mut().chain(&mut event.response_object).for_each(redact);
        if omit_managed_fields {
            event.request_object.iter_mut().chain(&mut event.response_object).for_each(strip);
        }
        event.annotations.extend(told.annotations.all());
        if objects.is_cut {
            event.annotations.insert(TRUNCATED.to_owned(), "true".to_owned());
        }
    }
}

/// Tokens are good for whoever reads them, and say nothing to who reads a log.
fn redact(object: &mut Value) {
    if matches!(object.get("kind").and_then(Value::as_str), Some("TokenRequest" | "TokenReview")) {
        for path in ["/spec/token", "/status/token"] {
            if let Some(token) = object.pointer_mut(path) {
                *token = "REDACTED".into();
            }
        }
    }
}

/// Removes managed fields from an object, or from those of a list.
fn strip(object: &mut Value) {
    let items = object.get_mut("items").and_then(Value::as_array_mut);
    items.into_iter().flatten().for_each(strip);
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
}
