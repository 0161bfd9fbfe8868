//! The Kubernetes `Status`: every failure of the API is one of these, whoever answers.
//!
//! Codes, reasons and wording follow k8s.io/apimachinery `pkg/api/errors`, because clients match on them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::resource::GroupResource;

/// Machine-readable reason of a failure. Names are upstream's `StatusReason`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are the documentation, and upstream's")]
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

/// Why one field was refused. Names are upstream's `CauseType`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are the documentation, and upstream's")]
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
    /// Not upstream's: the caller is a node that has left the cluster.
    NodeDeparted,
}

/// One cause of a failure: which field, and what is wrong with it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Cause {
    /// What kind of fault.
    #[serde(rename = "reason")]
    pub kind: CauseType,
    /// For people.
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
        let message = with_detail(&format!("Invalid value: {}", shown(value)), detail);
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
        let message = format!("Duplicate value: {}", shown(value));
        Self { kind: CauseType::FieldValueDuplicate, message, field: field.into() }
    }

    /// `Not found: <value>`.
    pub fn not_found(field: impl Into<String>, value: &serde_json::Value) -> Self {
        let message = format!("Not found: {}", shown(value));
        Self { kind: CauseType::FieldValueNotFound, message, field: field.into() }
    }

    /// `Unsupported value: <value>: supported values: "A", "B"`.
    pub fn not_supported(field: impl Into<String>, value: &serde_json::Value, supported: &[&str]) -> Self {
        let list = supported.iter().map(|s| format!("{s:?}")).collect::<Vec<_>>().join(", ");
        let message = format!("Unsupported value: {}: supported values: {list}", shown(value));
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

/// Bytes of a value that a cause shows. A rule may name one large value once for each item of a long list.
const SHOWN_BYTES_MAX: usize = 1024;

/// A value as a message shows it. The time this takes does not depend on how much of it is left out.
fn shown(value: &serde_json::Value) -> String {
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

/// What the failure is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Details {
    /// Name of the object.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Its API group.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub group: String,
    /// Its resource, or its kind for invalid objects.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub kind: String,
    /// Its UID.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uid: String,
    /// The faults, field by field.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<Cause>,
    /// When to try again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_after_seconds: Option<u32>,
}

/// A failure (or, rarely, a success without an object) as the API reports it.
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
    /// For people.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// For programs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Reason>,
    /// What it is about.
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

    /// A success that has no object to show, such as a finished deletion.
    pub fn success(resource: &GroupResource, name: &str, uid: &str) -> Self {
        let details = Details {
            name: name.into(),
            group: resource.group.clone(),
            kind: resource.resource.clone(),
            uid: uid.into(),
            ..Details::default()
        };
        Self {
            status: "Success".into(),
            reason: None,
            code: 200,
            details: Some(Box::new(details)),
            ..Self::failure(Reason::Unknown, "")
        }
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
    pub fn not_found(resource: &GroupResource, name: &str) -> Self {
        Self::failure(Reason::NotFound, format!("{resource} {name:?} not found")).about(resource, name)
    }

    /// 404: no such path.
    pub fn no_such_resource() -> Self {
        Self::failure(Reason::NotFound, "the server could not find the requested resource")
    }

    /// 409: the name is taken.
    pub fn already_exists(resource: &GroupResource, name: &str) -> Self {
        Self::failure(Reason::AlreadyExists, format!("{resource} {name:?} already exists"))
            .about(resource, name)
    }

    /// 409: somebody was faster, or a precondition failed.
    pub fn conflict(resource: &GroupResource, name: &str, why: &str) -> Self {
        let message = format!("Operation cannot be fulfilled on {resource} {name:?}: {why}");
        Self::failure(Reason::Conflict, message).about(resource, name)
    }

    /// 409 with upstream's wording for a stale resource version.
    pub fn modified(resource: &GroupResource, name: &str) -> Self {
        Self::conflict(
            resource,
            name,
            "the object has been modified; please apply your changes to the latest version and try again",
        )
    }

    /// 403.
    pub fn forbidden(resource: &GroupResource, name: &str, why: &str) -> Self {
        let message = if name.is_empty() {
            format!("{resource} is forbidden: {why}")
        } else {
            format!("{resource} {name:?} is forbidden: {why}")
        };
        Self::failure(Reason::Forbidden, message).about(resource, name)
    }

    /// 422 with one cause per faulty field. `kind` is the kind, not the resource, as upstream has it.
    pub fn invalid(group: &str, kind: &str, name: &str, mut causes: Vec<Cause>) -> Self {
        /// Nobody reads more, and an answer must not be many times larger than its request.
        const CAUSES_MAX: usize = 1_000;
        causes.truncate(CAUSES_MAX);
        // The causes keep what is said twice; the message does not.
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

    /// 400.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::failure(Reason::BadRequest, message)
    }

    /// 405.
    pub fn method_not_allowed(resource: &GroupResource, verb: &str) -> Self {
        let message = format!("{verb} is not supported on resources of kind {:?}", resource.to_string());
        Self::failure(Reason::MethodNotAllowed, message).about(resource, "")
    }

    /// 410: the resource version or continue token is too old.
    pub fn expired(message: impl Into<String>) -> Self {
        Self::failure(Reason::Expired, message)
    }

    /// The same with a token, by which a list that cannot go on as it was can go on as it is.
    pub fn with_continue(mut self, token: &str) -> Self {
        self.metadata.insert("continue".into(), token.into());
        self
    }

    /// 500.
    pub fn internal(message: impl std::fmt::Display) -> Self {
        Self::failure(Reason::InternalError, format!("Internal error occurred: {message}"))
    }

    /// 503.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::failure(Reason::ServiceUnavailable, message)
    }

    /// 504: gave up waiting; a write may have happened.
    pub fn timeout(message: impl Into<String>) -> Self {
        Self::failure(Reason::Timeout, message)
    }

    /// 429 with a hint when to come back.
    pub fn too_many_requests(message: impl Into<String>, retry_after_s: u32) -> Self {
        let mut status = Self::failure(Reason::TooManyRequests, message);
        status.details =
            Some(Box::new(Details { retry_after_seconds: Some(retry_after_s), ..Details::default() }));
        status
    }

    /// Refuses to create an object in a namespace that is being deleted. `forbid` builds the status from the explanation.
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

    /// Whether the reason is this one.
    pub fn is(&self, reason: Reason) -> bool {
        self.reason == Some(reason)
    }

    /// Whether the details list a cause of this type.
    pub fn has_cause(&self, kind: CauseType) -> bool {
        self.details.iter().flat_map(|details| &details.causes).any(|cause| cause.kind == kind)
    }

    /// Whether a webhook denied the request or could not be called. Kubernetes defines no reason or cause for this, and a webhook chooses its
    /// own code, so only the message identifies it.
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
    fn a_fault_that_is_found_twice_is_told_once_and_kept_twice() {
        let fault = || Cause::too_many("a", 2, 1);
        let status = Status::invalid("", "Pod", "x", vec![fault(), fault()]);
        assert_eq!(status.message, "Pod \"x\" is invalid: a: Too many: 2: must have at most 1 item");
        assert_eq!(status.details.unwrap().causes.len(), 2);
    }
}
