//! Audit events.
//!
//! Each event is an `audit.k8s.io/v1` `Event`, serialized as one line of JSON.

use std::collections::BTreeMap;

use api::{Reason, Status, status::Details};
use bytes::Bytes;
use serde::Serialize;
use serde_json::Value;

use super::policy::{Level, Stage};
use crate::{authn::Identity, authz::Decision, limits, request::Attributes};

/// Upstream's annotation for events whose objects were omitted because they were too large.
pub(super) const TRUNCATED: &str = "audit.k8s.io/truncated";
/// Upstream's annotations for the authorization decision and its reason.
const DECISION: &str = "authorization.k8s.io/decision";
const REASON: &str = "authorization.k8s.io/reason";
/// The prefix of the annotations that hold a webhook's patch, whose size admission does not limit.
const PATCH_PREFIX: &str = "patch.webhook.admission.k8s.io/";

/// An audit event.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Event {
    kind: &'static str,
    api_version: &'static str,
    /// The audit level of the event.
    pub level: Level,
    /// The audit ID, shared by all stages of a request.
    #[serde(rename = "auditID")]
    pub id: String,
    /// The stage of request handling that generated the event.
    pub stage: Stage,
    /// The request path and query.
    #[serde(rename = "requestURI")]
    pub uri: String,
    /// The Kubernetes verb, as used for authorization.
    pub verb: String,
    /// The authenticated user.
    pub user: User,
    /// The impersonated user, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub impersonated_user: Option<User>,
    /// The details of a constrained impersonation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub authentication_metadata: Option<AuthenticationMetadata>,
    /// The request's source IP addresses. All but the last come from client-supplied headers.
    #[serde(rename = "sourceIPs", skip_serializing_if = "Vec::is_empty")]
    pub source_ips: Vec<String>,
    /// The user agent reported by the client.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user_agent: String,
    /// The object or collection that the request targets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub object_ref: Option<ObjectRef>,
    /// The status of the response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub response_status: Option<ResponseStatus>,
    /// The request body.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_object: Option<Value>,
    /// The response body.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub response_object: Option<Value>,
    /// When the request was received, with microsecond precision.
    pub request_received_timestamp: String,
    /// When the request reached this stage.
    pub stage_timestamp: String,
    /// Annotations, such as those from authorization and admission.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

/// The details of a constrained impersonation in an audit event.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct AuthenticationMetadata {
    /// The verb that allowed the impersonation, such as `impersonate:user-info`.
    pub(super) impersonation_constraint: String,
}

/// User information in an audit event.
#[derive(Clone, Debug, Default, Serialize)]
pub struct User {
    #[serde(skip_serializing_if = "String::is_empty")]
    username: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    uid: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    groups: Vec<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    extra: BTreeMap<String, Vec<String>>,
}

impl User {
    /// Copies the user information from an authenticated identity.
    pub fn new(requester: &Identity) -> Self {
        let caller = &requester.caller;
        let (username, uid, groups) = (caller.user.clone(), caller.uid.clone(), caller.groups.clone());
        Self { username, uid, groups, extra: requester.caller.extra.clone() }
    }
}

/// The object or collection that a request targets.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ObjectRef {
    pub(super) resource: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) namespace: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) uid: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    api_group: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    api_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) resource_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) subresource: String,
}

impl ObjectRef {
    /// Returns `None` for non-resource requests.
    pub fn new(what: &Attributes) -> Option<Self> {
        what.is_resource().then(|| Self {
            resource: what.resource.clone(),
            namespace: what.namespace.clone(),
            name: what.name.clone(),
            api_group: what.group.clone(),
            api_version: what.version.clone(),
            subresource: what.subresource.clone(),
            ..Self::default()
        })
    }
}

/// The response status in an audit event.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ResponseStatus {
    metadata: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<&'static str>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<Reason>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) details: Option<Box<Details>>,
    pub(super) code: u16,
}

impl ResponseStatus {
    /// Creates a status with only an HTTP code.
    pub fn code(code: u16) -> Self {
        Self { code, ..Self::default() }
    }

    /// Creates a failure status with a message.
    pub fn failure(code: u16, message: &str) -> Self {
        Self { status: Some("Failure"), message: message.to_owned(), code, ..Self::default() }
    }

    /// Converts an API status, including its reason and details.
    pub fn of(status: &Status) -> Self {
        let outcome = Some(if status.status == "Success" { "Success" } else { "Failure" });
        let (reason, details) = (status.reason, status.details.clone());
        Self { status: outcome, reason, details, ..Self::failure(status.code, &status.message) }
    }
}

impl Event {
    /// Creates an event at the `RequestReceived` stage.
    pub fn new(level: Level, id: String, at: String) -> Self {
        Self {
            kind: "Event",
            api_version: "audit.k8s.io/v1",
            level,
            id,
            stage: Stage::RequestReceived,
            uri: String::new(),
            verb: String::new(),
            user: User::default(),
            impersonated_user: None,
            authentication_metadata: None,
            source_ips: Vec::new(),
            user_agent: String::new(),
            object_ref: None,
            response_status: None,
            request_object: None,
            response_object: None,
            stage_timestamp: at.clone(),
            request_received_timestamp: at,
            annotations: BTreeMap::new(),
        }
    }

    /// Adds the authorization annotations. The decision is omitted if an authorizer failed.
    pub(super) fn annotate_authorization(&mut self, decision: &Decision) {
        let (decided, reason) = match decision {
            Decision::Allow(why) => (Some("allow"), why.as_str()),
            Decision::NoOpinion(why) | Decision::Deny(why) | Decision::Departed(why) => {
                (Some("forbid"), why.as_str())
            }
            Decision::Failed(_) | Decision::DeniedOnError(_) => (None, "internal error"),
        };
        let reason = &reason[..reason.floor_char_boundary(limits::AUDIT_REASON_BYTES_MAX)];
        self.annotations.extend(decided.map(|decided| (DECISION.to_owned(), decided.to_owned())));
        self.annotations.insert(REASON.to_owned(), reason.to_owned());
    }

    /// Writes a summary to the server log, under the target `audit`. Client input is quoted to prevent log
    /// injection.
    pub fn trace(&self) {
        tracing::info!(
            target: "audit",
            user = ?self.user.username,
            impersonated = self.impersonated_user.as_ref().map(|user| tracing::field::debug(&user.username)),
            verb = ?self.verb,
            uri = ?self.uri,
            code = self.response_status.as_ref().map(|status| status.code),
        );
    }

    /// Serializes the event as one line, without a trailing newline. An oversized event omits its objects and
    /// patches.
    pub fn line(mut self) -> Bytes {
        let mut text =
            serde_json::to_string(&self).expect("strings, numbers and JSON values always serialize");
        if text.len() > limits::AUDIT_EVENT_BYTES_MAX {
            (self.request_object, self.response_object) = (None, None);
            self.response_status.iter_mut().for_each(|status| status.details = None);
            self.annotations.retain(|key, _| !key.starts_with(PATCH_PREFIX));
            self.annotations.insert(TRUNCATED.to_owned(), "true".to_owned());
            text = serde_json::to_string(&self).expect("strings and numbers always serialize");
        }
        printable(text).into()
    }
}

/// Escapes the control characters that JSON leaves unescaped but some parsers and terminals interpret. They
/// can only occur inside strings.
fn printable(text: String) -> String {
    let is_odd = |c: char| {
        c.is_control()
            || matches!(c, '\u{2028}' | '\u{2029}' | '\u{200e}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    };
    if !text.contains(is_odd) {
        return text;
    }
    text.chars().fold(String::with_capacity(text.len() + 16), |mut out, c| {
        match is_odd(c) {
            true => out.push_str(&format!("\\u{:04x}", u32::from(c))),
            false => out.push(c),
        }
        out
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        let name = "x\n{\"kind\":\"Event\"}\r\u{1b}[31m\u{85}\u{9b}2J\u{2028}\u{202e}jörg";
        let mut event = Event::new(Level::Metadata, "1".into(), "2026-12-21T00:00:00.000000Z".into());
        event.uri = name.to_owned();
        event.user.username = name.to_owned();
        event.user_agent = name.to_owned();
        let line = String::from_utf8(event.line().to_vec()).unwrap();
        assert!(!line.contains(|c: char| c.is_control() || c == '\u{2028}' || c == '\u{202e}'), "{line}");
        assert!(line.contains("jörg"));
        let read: Value = serde_json::from_str(&line).unwrap();
        assert_eq!((&read["requestURI"], &read["user"]["username"]), (&name.into(), &name.into()));
    }

    #[test]
    fn objects_that_are_too_large_are_left_out() {
        let mut event = Event::new(Level::Request, "1".into(), String::new());
        event.request_object = Some("x".repeat(limits::AUDIT_EVENT_BYTES_MAX).into());
        let read: Value = serde_json::from_slice(&event.line()).unwrap();
        assert_eq!((&read["annotations"][TRUNCATED], read.get("requestObject")), (&"true".into(), None));
    }

    #[test]
    fn patches_that_are_too_large_are_left_out() {
        let mut event = Event::new(Level::Request, "1".into(), String::new());
        let patch = "x".repeat(limits::AUDIT_EVENT_BYTES_MAX);
        event.annotations.insert(format!("{PATCH_PREFIX}round_0_index_0"), patch);
        assert!(event.line().len() < limits::AUDIT_EVENT_BYTES_MAX);
    }
}
