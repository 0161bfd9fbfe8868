//! `AdmissionReview` requests and responses.
//!
//! Reviews are built and validated as in k8s.io/apiserver `pkg/admission/plugin/webhook/request` (v1.36), for
//! `v1` and `v1beta1`.

use std::collections::BTreeMap;

use api::{GroupVersionKind, GroupVersionResource, Reason, Status, status::Details};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::contract::Caller;

const GROUP: &str = "admission.k8s.io";
const KIND: &str = "AdmissionReview";
const JSON_PATCH: &str = "JSONPatch";

/// The supported `AdmissionReview` versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    V1,
    V1Beta1,
}

impl Version {
    /// Returns the first supported version in the webhook's `admissionReviewVersions`.
    pub(super) fn choose<'a>(understood: impl IntoIterator<Item = &'a str>) -> Option<Self> {
        understood.into_iter().find_map(|version| match version {
            "v1" => Some(Self::V1),
            "v1beta1" => Some(Self::V1Beta1),
            _ => None,
        })
    }

    fn kind(self) -> GroupVersionKind {
        let version = match self {
            Self::V1 => "v1",
            Self::V1Beta1 => "v1beta1",
        };
        GroupVersionKind::new(GROUP, version, KIND)
    }
}

/// The inputs to an `AdmissionReview`. `kind` and `resource` are those matched by the webhook's rules; the
/// rest comes from the client's request.
pub(super) struct ReviewInput<'a> {
    pub(super) uid: &'a str,
    pub(super) kind: &'a GroupVersionKind,
    pub(super) resource: &'a GroupVersionResource,
    pub(super) request_kind: &'a GroupVersionKind,
    pub(super) request_resource: &'a GroupVersionResource,
    pub(super) subresource: &'a str,
    pub(super) name: &'a str,
    pub(super) namespace: &'a str,
    pub(super) operation: &'static str,
    pub(super) caller: &'a Caller,
    pub(super) object: Option<&'a Value>,
    pub(super) old: Option<&'a Value>,
    pub(super) dry_run: bool,
    pub(super) options: Option<&'a Value>,
}

#[derive(Serialize)]
struct Review<'a> {
    kind: &'static str,
    #[serde(rename = "apiVersion")]
    api_version: String,
    request: &'a Request<'a>,
}

/// The `request` field of an `AdmissionReview`, also used as the `request` CEL variable.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Request<'a> {
    uid: &'a str,
    kind: Kind<'a>,
    resource: Resource<'a>,
    #[serde(skip_serializing_if = "str::is_empty")]
    sub_resource: &'a str,
    request_kind: Kind<'a>,
    request_resource: Resource<'a>,
    #[serde(skip_serializing_if = "str::is_empty")]
    request_sub_resource: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    namespace: &'a str,
    operation: &'static str,
    user_info: User<'a>,
    object: Option<&'a Value>,
    old_object: Option<&'a Value>,
    dry_run: bool,
    options: Option<&'a Value>,
}

#[derive(Serialize)]
struct Kind<'a> {
    group: &'a str,
    version: &'a str,
    kind: &'a str,
}

#[derive(Serialize)]
struct Resource<'a> {
    group: &'a str,
    version: &'a str,
    resource: &'a str,
}

#[derive(Serialize)]
struct User<'a> {
    username: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    uid: &'a str,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    groups: &'a [String],
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    extra: &'a BTreeMap<String, Vec<String>>,
}

impl<'a> ReviewInput<'a> {
    /// Builds the review's `request` field.
    pub(super) fn request(&self) -> Request<'a> {
        let kind = |of: &'a GroupVersionKind| Kind { group: &of.group, version: &of.version, kind: &of.kind };
        let resource = |of: &'a GroupVersionResource| Resource {
            group: &of.group,
            version: &of.version,
            resource: &of.resource,
        };
        let Caller { user, uid, groups, extra, .. } = self.caller;
        Request {
            uid: self.uid,
            kind: kind(self.kind),
            resource: resource(self.resource),
            sub_resource: self.subresource,
            request_kind: kind(self.request_kind),
            request_resource: resource(self.request_resource),
            request_sub_resource: self.subresource,
            name: self.name,
            namespace: self.namespace,
            operation: self.operation,
            user_info: User { username: user, uid, groups, extra },
            object: self.object,
            old_object: self.old,
            dry_run: self.dry_run,
            options: self.options,
        }
    }

    /// Serializes the `AdmissionReview` request body.
    pub(super) fn body(&self, version: Version) -> Result<Bytes, serde_json::Error> {
        let review =
            Review { kind: KIND, api_version: version.kind().api_version(), request: &self.request() };
        serde_json::to_vec(&review).map(Bytes::from)
    }
}

/// A validated webhook response.
#[derive(Debug, Default, PartialEq)]
pub(super) struct WebhookResponse {
    pub(super) allowed: bool,
    /// The `status` that explains a denial.
    pub(super) result: Option<Value>,
    /// A JSON patch, as text.
    pub(super) patch: Option<Vec<u8>>,
    pub(super) warnings: Vec<String>,
    pub(super) audit: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ReviewResponse {
    kind: Option<String>,
    api_version: Option<String>,
    response: Option<Response>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Response {
    uid: Option<String>,
    allowed: Option<bool>,
    status: Option<Value>,
    patch: Option<String>,
    patch_type: Option<String>,
    audit_annotations: Option<BTreeMap<String, Option<String>>>,
    warnings: Option<Vec<Option<String>>>,
}

/// Parses and validates the response to the request with this `uid`.
pub(super) fn read(
    version: Version,
    uid: &str,
    mutating: bool,
    body: &[u8],
) -> Result<WebhookResponse, String> {
    let reply: ReviewResponse = api::json::from_slice(body).map_err(|why| why.to_string())?;
    let response = reply.response.ok_or("webhook response was absent")?;
    let patch = match response.patch.as_deref() {
        None | Some("") => None,
        Some(text) => {
            // Some encoders wrap lines, which Go's decoder accepts.
            let text = text.replace(['\r', '\n'], "");
            Some(STANDARD.decode(text).map_err(|why| format!("illegal base64 data in patch: {why}"))?)
        }
    };
    let allowed = response.allowed.unwrap_or_default();
    let patch = match version {
        Version::V1 => {
            let answered = response.uid.unwrap_or_default();
            if answered != uid {
                return Err(format!("expected response.uid={uid:?}, got {answered:?}"));
            }
            let (api_version, kind) = (reply.api_version.unwrap_or_default(), reply.kind.unwrap_or_default());
            let declared = GroupVersionKind::from_api_version(&api_version, &kind);
            let expected = version.kind();
            if declared != expected {
                return Err(format!(
                    "expected webhook response of {}, got {}",
                    format_kind(&expected),
                    format_kind(&declared)
                ));
            }
            check_patch(patch, response.patch_type.as_deref(), mutating, allowed)?
        }
        // `v1beta1` responses are not validated. A patch from a validating webhook is dropped.
        Version::V1Beta1 => patch.filter(|_| mutating),
    };
    let audit = response.audit_annotations.into_iter().flatten();
    Ok(WebhookResponse {
        allowed,
        result: response.status.filter(|status| !status.is_null()),
        patch,
        warnings: response.warnings.into_iter().flatten().flatten().collect(),
        audit: audit.map(|(key, value)| (key, value.unwrap_or_default())).collect(),
    })
}

fn check_patch(
    patch: Option<Vec<u8>>,
    patch_type: Option<&str>,
    mutating: bool,
    allowed: bool,
) -> Result<Option<Vec<u8>>, String> {
    let why = match (&patch, patch_type, mutating) {
        (Some(_), _, false) => "validating webhook may not return response.patch",
        (None, Some(_), false) => "validating webhook may not return response.patchType",
        (Some(_), None, true) => "webhook returned response.patch but not response.patchType",
        (None, Some(_), true) => "webhook returned response.patchType but not response.patch",
        (Some(_), Some(""), true) => "webhook returned invalid response.patchType of \"\"",
        (Some(_), Some(other), true) if allowed && other != JSON_PATCH => {
            return Err(format!("unsupported patch type {other:?}"));
        }
        (None, None, _) | (Some(_), Some(_), true) => return Ok(patch),
    };
    Err(why.into())
}

fn format_kind(kind: &GroupVersionKind) -> String {
    format!("{}/{}, Kind={}", kind.group, kind.version, kind.kind)
}

/// Converts a webhook's `status` to an error whose message names the webhook.
pub(super) fn refusal(webhook: &str, result: Option<&Value>) -> Status {
    let field = |name: &str| result.and_then(|result| result.get(name));
    let text = |name: &str| field(name).and_then(Value::as_str).unwrap_or_default();
    let denied = format!("admission webhook {webhook:?} denied the request");
    let message = match (text("message"), text("reason")) {
        ("", "") => format!("{denied} without explanation"),
        ("", why) | (why, _) => format!("{denied}: {why}"),
    };
    let mut status = Status::failure(Reason::Unknown, message);
    status.reason = field("reason").and_then(|reason| api::json::from_tree::<Reason>(reason).ok());
    let code = field("code").and_then(Value::as_u64).and_then(|code| u16::try_from(code).ok());
    status.code = code.filter(|code| (400..600).contains(code)).unwrap_or(400);
    status.details =
        field("details").and_then(|details| api::json::from_tree::<Details>(details).ok()).map(Box::new);
    status
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn review_input<'a>(
        caller: &'a Caller,
        names: &'a (GroupVersionKind, GroupVersionResource),
    ) -> ReviewInput<'a> {
        ReviewInput {
            uid: "u",
            kind: &names.0,
            resource: &names.1,
            request_kind: &names.0,
            request_resource: &names.1,
            subresource: "",
            name: "a",
            namespace: "d",
            operation: "CREATE",
            caller,
            object: None,
            old: None,
            dry_run: false,
            options: None,
        }
    }

    #[test]
    fn a_review_contains_all_request_attributes() {
        let caller = Caller {
            user: "ann".into(),
            groups: vec!["dev".into()],
            extra: BTreeMap::from([("scopes".into(), vec!["x".into()])]),
            ..Caller::default()
        };
        let names = (
            GroupVersionKind::new("apps", "v1", "Deployment"),
            GroupVersionResource::new("apps", "v1", "deployments"),
        );
        let object = json!({"kind": "Deployment"});
        let mut review_input = review_input(&caller, &names);
        review_input.object = Some(&object);
        let kind = json!({"group": "apps", "version": "v1", "kind": "Deployment"});
        let resource = json!({"group": "apps", "version": "v1", "resource": "deployments"});
        let body: Value = serde_json::from_slice(&review_input.body(Version::V1).unwrap()).unwrap();
        let expected = json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "request": {
            "uid": "u", "kind": kind, "resource": resource, "requestKind": kind, "requestResource": resource,
            "name": "a", "namespace": "d", "operation": "CREATE", "object": object, "oldObject": null,
            "userInfo": {"username": "ann", "groups": ["dev"], "extra": {"scopes": ["x"]}}, "dryRun": false, "options": null}});
        assert_eq!(body, expected);
    }

    #[test]
    fn invalid_responses_get_upstream_errors() {
        let review = |response: Value| json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "response": response});
        let patch = STANDARD.encode("[]");
        for (mutating, reply, fault) in [
            (
                true,
                review(json!({"uid": "u", "allowed": true, "patch": patch, "patchType": "JSONPatch"})),
                "",
            ),
            (false, review(json!({"uid": "u", "allowed": true})), ""),
            (false, review(json!({"uid": "u", "allowed": null, "warnings": [null]})), ""),
            (true, review(json!({"uid": "u", "patch": "W1\n0=\n", "patchType": "JSONPatch"})), ""),
            (true, review(json!({"uid": "u", "allowed": false, "patch": patch, "patchType": "Other"})), ""),
            (false, review(json!(null)), "webhook response was absent"),
            (false, review(json!({"uid": "v"})), "expected response.uid=\"u\", got \"v\""),
            (
                false,
                json!({"response": {"uid": "u"}}),
                "expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got /, Kind=",
            ),
            (
                true,
                review(json!({"uid": "u", "patch": patch})),
                "webhook returned response.patch but not response.patchType",
            ),
            (
                true,
                review(json!({"uid": "u", "patchType": "JSONPatch"})),
                "webhook returned response.patchType but not response.patch",
            ),
            (
                false,
                review(json!({"uid": "u", "patch": patch})),
                "validating webhook may not return response.patch",
            ),
        ] {
            let read = read(Version::V1, "u", mutating, reply.to_string().as_bytes());
            assert_eq!(read.err().unwrap_or_default(), fault, "{reply}");
        }
        let old = json!({"response": {"allowed": true, "patch": patch}}).to_string();
        let reply = read(Version::V1Beta1, "u", true, old.as_bytes()).unwrap();
        assert_eq!((reply.allowed, reply.patch.as_deref()), (true, Some(b"[]".as_slice())));
    }

    #[test]
    fn a_denial_includes_the_webhook_status() {
        for (result, code, reason, message) in [
            (None, 400, None, "admission webhook \"w\" denied the request without explanation"),
            (
                Some(json!({"code": 403, "reason": "Forbidden", "message": "no"})),
                403,
                Some(Reason::Forbidden),
                "admission webhook \"w\" denied the request: no",
            ),
            (
                Some(json!({"code": 200, "reason": "because"})),
                400,
                None,
                "admission webhook \"w\" denied the request: because",
            ),
        ] {
            let status = refusal("w", result.as_ref());
            assert_eq!((status.code, status.reason, status.message.as_str()), (code, reason, message));
        }
        let causes = json!({"details": {"causes": [{"message": "a"}, {"reason": "Custom", "message": "b"}]}});
        assert_eq!(refusal("w", Some(&causes)).details.unwrap().causes.len(), 2);
    }
}
