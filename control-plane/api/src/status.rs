//! The Kubernetes `Status` type, which represents every API error.
//!
//! Codes, reasons and wording follow k8s.io/apimachinery `pkg/api/errors`, because clients match on them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::resource::GroupResource;

/// The machine-readable reason for a failure. Variant names match upstream's `StatusReason`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants are upstream's self-explanatory names")]
#[non_exhaustive]
pub enum Reason {
    Unknown,
    Unauthorized,
    Forbidden,
    NotFound,
    AlreadyExists,
    Conflict,
    Gone,
    Invalid,
    ServerTimeout,
    StoreReadError,
    Timeout,
    TooManyRequests,
    BadRequest,
    MethodNotAllowed,
    NotAcceptable,
    RequestEntityTooLarge,
    UnsupportedMediaType,
    InternalError,
    Expired,
    ServiceUnavailable,
}

impl Reason {
    /// The HTTP status code that goes with the reason.
    pub fn code(self) -> u16 {
        match self {
            Self::Unknown | Self::InternalError | Self::StoreReadError => 500,
            Self::Unauthorized => 401,
            Self::Forbidden => 403,
            Self::NotFound => 404,
            Self::AlreadyExists | Self::Conflict => 409,
            Self::Gone | Self::Expired => 410,
            Self::Invalid => 422,
            Self::ServerTimeout => 500,
            Self::Timeout => 504,
            Self::TooManyRequests => 429,
            Self::BadRequest => 400,
            Self::MethodNotAllowed => 405,
            Self::NotAcceptable => 406,
            Self::RequestEntityTooLarge => 413,
            Self::UnsupportedMediaType => 415,
            Self::ServiceUnavailable => 503,
        }
    }
}

/// Machine-readable type of a cause. The names match upstream's `CauseType`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants are upstream's self-explanatory names")]
#[non_exhaustive]
pub enum CauseType {
    FieldValueNotFound,
    FieldValueRequired,
    FieldValueDuplicate,
    FieldValueInvalid,
    FieldValueNotSupported,
    FieldValueForbidden,
    FieldValueTooLong,
    FieldValueTooMany,
    FieldValueTypeInvalid,
    InternalError,
    UnexpectedServerResponse,
    FieldManagerConflict,
    ResourceVersionTooLarge,
    DisruptionBudget,
    NodeCapacity,
    NamespaceTerminating,
    UnsupportedPlatform,
    /// Kontiki extension: the request came from a node that has left the cluster.
    NodeDeparted,
    /// The cause has no type, as in a policy's denial, or a type that a webhook defines.
    #[default]
    #[serde(rename = "", other)]
    Unspecified,
}

/// One cause of a failure: which field, and what is wrong with it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Cause {
    /// The type of error.
    #[serde(default, rename = "reason")]
    pub kind: CauseType,
    /// A human-readable description.
    #[serde(default)]
    pub message: String,
    /// Path of the field, such as `spec.containers[0].name`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub field: String,
}

impl Cause {
    /// `Required value: detail`.
    pub fn required(field: impl Into<String>, detail: &str) -> Self {
        Self {
            kind: CauseType::FieldValueRequired,
            message: with_detail("Required value", detail),
            field: field.into(),
        }
    }

    /// `Invalid value: <value>: detail`; the value is shown as upstream shows it (strings quoted).
    pub fn invalid(field: impl Into<String>, value: &serde_json::Value, detail: &str) -> Self {
        let message = with_detail(&format!("Invalid value: {}", display_value(value)), detail);
        Self { kind: CauseType::FieldValueInvalid, message, field: field.into() }
    }

    /// `Forbidden: detail`.
    pub fn forbidden(field: impl Into<String>, detail: &str) -> Self {
        Self {
            kind: CauseType::FieldValueForbidden,
            message: with_detail("Forbidden", detail),
            field: field.into(),
        }
    }

    /// `Duplicate value: <value>`.
    pub fn duplicate(field: impl Into<String>, value: &serde_json::Value) -> Self {
        let message = format!("Duplicate value: {}", display_value(value));
        Self { kind: CauseType::FieldValueDuplicate, message, field: field.into() }
    }

    /// `Not found: <value>`.
    pub fn not_found(field: impl Into<String>, value: &serde_json::Value) -> Self {
        let message = format!("Not found: {}", display_value(value));
        Self { kind: CauseType::FieldValueNotFound, message, field: field.into() }
    }

    /// `Unsupported value: <value>: supported values: "A", "B"`.
    pub fn not_supported(field: impl Into<String>, value: &serde_json::Value, supported: &[&str]) -> Self {
        let list = supported.iter().map(|s| format!("{s:?}")).collect::<Vec<_>>().join(", ");
        let message = format!("Unsupported value: {}: supported values: {list}", display_value(value));
        Self { kind: CauseType::FieldValueNotSupported, message, field: field.into() }
    }

    /// `Too long: may not be more than <max> bytes`.
    pub fn too_long(field: impl Into<String>, max: usize) -> Self {
        let message = format!("Too long: may not be more than {max} byte{}", plural(max));
        Self { kind: CauseType::FieldValueTooLong, message, field: field.into() }
    }

    /// `Too many: <n>: must have at most <max> items`.
    pub fn too_many(field: impl Into<String>, n: usize, max: usize) -> Self {
        let message = format!("Too many: {n}: must have at most {max} item{}", plural(max));
        Self { kind: CauseType::FieldValueTooMany, message, field: field.into() }
    }
}

fn plural(n: usize) -> &'static str {
    if n == 1 { "" } else { "s" }
}

fn with_detail(what: &str, detail: &str) -> String {
    if detail.is_empty() { what.to_owned() } else { format!("{what}: {detail}") }
}

/// Maximum length in bytes of a value quoted in a status cause. Without this limit, a validation rule could
/// repeat the same large value for every item of a long list.
const SHOWN_BYTES_MAX: usize = 1024;

/// Formats and truncates a value for a message. The cost does not depend on the size of the omitted part.
fn display_value(value: &serde_json::Value) -> String {
    if let serde_json::Value::String(text) = value {
        let start = &text[..text.floor_char_boundary(SHOWN_BYTES_MAX)];
        return format!("{start:?}{}", if start.len() < text.len() { "..." } else { "" });
    }
    let mut buffer = [0; SHOWN_BYTES_MAX];
    let mut free = &mut buffer[..];
    let is_cut = serde_json::to_writer(&mut free, value).is_err();
    let length = SHOWN_BYTES_MAX - free.len();
    format!("{}{}", String::from_utf8_lossy(&buffer[..length]), if is_cut { "..." } else { "" })
}

/// Additional details of a [`Status`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Details {
    /// Name of the object.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// API group of the object.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub group: String,
    /// The object's resource, or its kind for `Invalid` errors.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub kind: String,
    /// UID of the object.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uid: String,
    /// The individual errors.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<Cause>,
    /// Seconds that the client should wait before retrying.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_after_seconds: Option<u32>,
}

/// A Kubernetes `Status`. It usually describes a failure, but can also report a success that returns no
/// object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Status {
    kind: String,
    #[serde(rename = "apiVersion")]
    api_version: String,
    #[serde(default)]
    metadata: serde_json::Map<String, serde_json::Value>,
    /// `Success` or `Failure`.
    #[serde(default)]
    pub status: String,
    /// A human-readable description.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// The machine-readable reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Reason>,
    /// The affected object and the causes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub details: Option<Box<Details>>,
    /// HTTP status code.
    #[serde(default)]
    pub code: u16,
}

impl Status {
    /// A failure without details.
    pub fn failure(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            kind: "Status".into(),
            api_version: "v1".into(),
            metadata: serde_json::Map::new(),
            status: "Failure".into(),
            message: message.into(),
            reason: Some(reason),
            details: None,
            code: reason.code(),
        }
    }

    /// A success response without an object, such as for a completed deletion.
    #[doc(hidden)]
    pub fn success(resource: &GroupResource, name: &str, uid: &str) -> Self {
        let mut status = Self::failure(Reason::Unknown, "").about(resource, name);
        status.details.get_or_insert_default().uid = uid.into();
        Self { status: "Success".into(), reason: None, code: 200, ..status }
    }

    fn about(mut self, resource: &GroupResource, name: &str) -> Self {
        self.details = Some(Box::new(Details {
            name: name.into(),
            group: resource.group.clone(),
            kind: resource.resource.clone(),
            ..Details::default()
        }));
        self
    }

    /// 404: no such object.
    #[doc(hidden)]
    pub fn not_found(resource: &GroupResource, name: &str) -> Self {
        Self::failure(Reason::NotFound, format!("{resource} {name:?} not found")).about(resource, name)
    }

    /// 404: no such path.
    #[doc(hidden)]
    pub fn no_such_resource() -> Self {
        Self::failure(Reason::NotFound, "the server could not find the requested resource")
    }

    /// 409: the name is taken.
    #[doc(hidden)]
    pub fn already_exists(resource: &GroupResource, name: &str) -> Self {
        Self::failure(Reason::AlreadyExists, format!("{resource} {name:?} already exists"))
            .about(resource, name)
    }

    /// 409: a concurrent write won, or a precondition failed.
    #[doc(hidden)]
    pub fn conflict(resource: &GroupResource, name: &str, why: &str) -> Self {
        let message = format!("Operation cannot be fulfilled on {resource} {name:?}: {why}");
        Self::failure(Reason::Conflict, message).about(resource, name)
    }

    /// 409 with upstream's wording for a stale resource version.
    #[doc(hidden)]
    pub fn modified(resource: &GroupResource, name: &str) -> Self {
        Self::conflict(
            resource,
            name,
            "the object has been modified; please apply your changes to the latest version and try again",
        )
    }

    /// 403: the request is not allowed.
    #[doc(hidden)]
    pub fn forbidden(resource: &GroupResource, name: &str, why: &str) -> Self {
        let message = if name.is_empty() {
            format!("{resource} is forbidden: {why}")
        } else {
            format!("{resource} {name:?} is forbidden: {why}")
        };
        Self::failure(Reason::Forbidden, message).about(resource, name)
    }

    /// Creates a 422 error with one cause per invalid field. As in Kubernetes, the error names the kind
    /// instead of the resource.
    pub fn invalid(group: &str, kind: &str, name: &str, mut causes: Vec<Cause>) -> Self {
        // Keep the response from being many times larger than the request.
        causes.truncate(crate::schema::CAUSES_MAX);
        // Show each distinct cause once in the message, but keep duplicates in the `causes` list.
        let mut seen = BTreeSet::new();
        let shown = causes.iter().map(|c| format!("{}: {}", c.field, c.message));
        let shown: Vec<String> = shown.filter(|fault| seen.insert(fault.clone())).collect();
        let list = match shown.as_slice() {
            [one] => one.clone(),
            many => format!("[{}]", many.join(", ")),
        };
        let qualified = if group.is_empty() { kind.to_owned() } else { format!("{kind}.{group}") };
        let mut status = Self::failure(Reason::Invalid, format!("{qualified} {name:?} is invalid: {list}"));
        status.details = Some(Box::new(Details {
            name: name.into(),
            group: group.into(),
            kind: kind.into(),
            causes,
            ..Details::default()
        }));
        status
    }

    /// 400: the request is malformed.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::failure(Reason::BadRequest, message)
    }

    /// 405: the resource does not support the verb.
    #[doc(hidden)]
    pub fn method_not_allowed(resource: &GroupResource, verb: &str) -> Self {
        let message = format!("{verb} is not supported on resources of kind {:?}", resource.to_string());
        Self::failure(Reason::MethodNotAllowed, message).about(resource, "")
    }

    /// 410: the resource version or continue token is too old.
    #[doc(hidden)]
    pub fn expired(message: impl Into<String>) -> Self {
        Self::failure(Reason::Expired, message)
    }

    /// Adds a continue token with which an expired list can resume from the current state.
    #[doc(hidden)]
    pub fn with_continue(mut self, token: &str) -> Self {
        self.metadata.insert("continue".into(), token.into());
        self
    }

    /// 500: an internal error.
    pub fn internal(message: impl std::fmt::Display) -> Self {
        Self::failure(Reason::InternalError, format!("Internal error occurred: {message}"))
    }

    /// 503: the service is unavailable.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::failure(Reason::ServiceUnavailable, message)
    }

    /// 504: the request timed out. A write may still have been applied.
    pub fn timeout(message: impl Into<String>) -> Self {
        Self::failure(Reason::Timeout, message)
    }

    /// 429 with a retry delay in seconds.
    pub fn too_many_requests(message: impl Into<String>, retry_after_s: u32) -> Self {
        let mut status = Self::failure(Reason::TooManyRequests, message);
        status.details =
            Some(Box::new(Details { retry_after_seconds: Some(retry_after_s), ..Details::default() }));
        status
    }

    /// Returns the error for creating an object in a terminating namespace. `forbid` builds the status from
    /// the message.
    #[doc(hidden)]
    pub fn namespace_terminating(namespace: &str, forbid: impl FnOnce(&str) -> Self) -> Self {
        let mut status = forbid(&format!(
            "unable to create new content in namespace {namespace} because it is being terminated"
        ));
        status.details.get_or_insert_default().causes.push(Cause {
            kind: CauseType::NamespaceTerminating,
            message: format!("namespace {namespace} is being terminated"),
            field: "metadata.namespace".into(),
        });
        status
    }

    /// Whether the status has the given reason.
    pub fn is(&self, reason: Reason) -> bool {
        self.reason == Some(reason)
    }

    /// Whether the details list a cause of this type.
    pub fn has_cause(&self, kind: CauseType) -> bool {
        self.details.iter().flat_map(|details| &details.causes).any(|cause| cause.kind == kind)
    }

    /// Whether a webhook denied the request or could not be called. Such errors can be recognized only by
    /// their message: Kubernetes defines no reason or cause for them, and a webhook chooses its own status
    /// code.
    #[doc(hidden)]
    pub fn is_from_webhook(&self) -> bool {
        self.message.contains("webhook")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_shows_only_the_start_of_a_large_value() {
        let message = |value| Cause::invalid("a", &value, "why").message;
        assert_eq!(message(serde_json::json!(["é", 1])), r#"Invalid value: ["é",1]: why"#);
        for large in [serde_json::json!("€".repeat(9_000)), serde_json::json!(vec!["€"; 9_000])] {
            let message = message(large);
            assert!(message.len() < SHOWN_BYTES_MAX + 50 && message.ends_with("...: why"), "{message}");
        }
    }

    #[test]
    fn duplicate_causes_appear_once_in_the_message() {
        let fault = || Cause::too_many("a", 2, 1);
        let status = Status::invalid("", "Pod", "x", vec![fault(), fault()]);
        assert_eq!(status.message, "Pod \"x\" is invalid: a: Too many: 2: must have at most 1 item");
        assert_eq!(status.details.unwrap().causes.len(), 2);
    }
}
