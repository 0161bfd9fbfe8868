//! CertificateSigningRequests.
//!
//! The spec is immutable. The outcome is written through the `approval` and `status` subresources.

use api::{certificates::SigningRequest as Asked, status::Cause};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use super::{
    Context, NameRule, Selectable, Strategy,
    rules::{items, name_faults, text},
};
use crate::tree::{copy, items_mut, set, set_default};

/// The CertificateSigningRequest strategy.
pub(crate) struct SigningRequest;

const SIGNER: &[Selectable] = &[Selectable::text("spec.signerName", &["spec", "signerName"])];
/// The legacy signer from the first version of the API.
const LEGACY_SIGNER: &str = "kubernetes.io/legacy-unknown";
/// Fits a domain, a namespace and an object name, with their separators.
const SIGNER_BYTES_MAX: usize = 253 + 1 + 63 + 1 + 253;
const LIFETIME_MIN_S: i64 = 600;
/// Condition types whose status must be `True` if present.
const FINAL: [&str; 3] = ["Approved", "Denied", "Failed"];
/// Condition types that can be set only through the `approval` subresource.
const DECISIONS: [&str; 2] = ["Approved", "Denied"];
const USAGES: [&str; 23] = [
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];

impl Strategy for SigningRequest {
    fn name_rule(&self) -> NameRule {
        NameRule::Path
    }

    fn selectable(&self) -> &'static [Selectable] {
        SIGNER
    }

    fn prepare_create(&self, context: Context<'_>, object: &mut Value) {
        // Record the authenticated requester, because approvers and signers trust these fields.
        let caller = context.caller;
        for field in ["username", "uid", "groups", "extra"] {
            crate::tree::take(object, &["spec", field]);
        }
        set(object, &["spec", "username"], caller.user.as_str());
        if !caller.uid.is_empty() {
            set(object, &["spec", "uid"], caller.uid.as_str());
        }
        if !caller.groups.is_empty() {
            set(object, &["spec", "groups"], json!(caller.groups));
        }
        if !caller.extra.is_empty() {
            set(object, &["spec", "extra"], json!(caller.extra));
        }
        set(object, &["status"], json!({}));
    }

    /// Mutating admission cannot change the spec either.
    fn prepare_update(&self, _: Context<'_>, old: &Value, new: &mut Value) {
        copy(old, new, &["spec"]);
    }

    fn prepare_status(&self, context: Context<'_>, old: &Value, new: &mut Value) {
        copy(old, new, &["spec"]);
        if context.subresource == "status" {
            keep_decisions(old, new);
        }
        for condition in items_mut(new, "/status/conditions") {
            set_default(condition, &["lastUpdateTime"], context.now);
            let same =
                |other: &&Value| ["type", "status"].iter().all(|key| other.get(key) == condition.get(key));
            let known = items(old.pointer("/status/conditions")).find(same);
            let since = known.and_then(|known| known.get("lastTransitionTime")).cloned();
            set_default(condition, &["lastTransitionTime"], since.unwrap_or_else(|| context.now.into()));
        }
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let request = text(object, "/spec/request");
        if let Err(why) = Asked::read(&STANDARD.decode(request).unwrap_or_default()) {
            causes.push(Cause::invalid("spec.request", &request.into(), &why.to_string()));
        }
        usages(object, causes);
        signer("spec.signerName", text(object, "/spec/signerName"), causes);
        let lifetime = object.pointer("/spec/expirationSeconds").filter(|value| !value.is_null());
        if let Some(value) = lifetime.filter(|value| value.as_i64().is_none_or(|s| s < LIFETIME_MIN_S)) {
            let why = "may not specify a duration less than 600 seconds (10 minutes)";
            causes.push(Cause::invalid("spec.expirationSeconds", value, why));
        }
    }

    fn validate_status(&self, context: Context<'_>, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        conditions(new, causes);
        let of = |object, kind: &str| -> Vec<Value> {
            items(Value::pointer(object, "/status/conditions"))
                .filter(|c| text(c, "/type") == kind)
                .cloned()
                .collect()
        };
        for kind in FINAL {
            let (before, after) = (of(old, kind), of(new, kind));
            let is_decision = context.subresource != "approval" && DECISIONS.contains(&kind);
            let what = if after.len() < before.len() {
                "remove"
            } else if is_decision && after.len() > before.len() {
                "add"
            } else if is_decision && after != before {
                "modify"
            } else {
                continue;
            };
            let why = format!("updates may not {what} a condition of type {kind:?}");
            causes.push(Cause::forbidden("status.conditions", &why));
        }
        let (before, after) = (text(old, "/status/certificate"), text(new, "/status/certificate"));
        if before == after {
            return;
        }
        if !before.is_empty() {
            let why = "updates may not modify existing certificate content";
            causes.push(Cause::forbidden("status.certificate", why));
        }
        let pem = STANDARD.decode(after).unwrap_or_default();
        if let Err(why) = api::certificates::check_chain(&pem) {
            causes.push(Cause::invalid("status.certificate", &"<certificate data>".into(), &why.to_string()));
        }
    }
}

/// Restores the stored `Approved` and `Denied` conditions in a status update, provided that their count is
/// unchanged.
fn keep_decisions(old: &Value, new: &mut Value) {
    for kind in DECISIONS {
        let is_kind = |condition: &&Value| text(condition, "/type") == kind;
        let before: Vec<Value> = items(old.pointer("/status/conditions")).filter(is_kind).cloned().collect();
        if items(new.pointer("/status/conditions")).filter(is_kind).count() == before.len() {
            let after =
                items_mut(new, "/status/conditions").filter(|condition| text(condition, "/type") == kind);
            after.zip(before).for_each(|(after, before)| *after = before);
        }
    }
}

fn usages(object: &Value, causes: &mut Vec<Cause>) {
    let list: Vec<&Value> = items(object.pointer("/spec/usages")).collect();
    if list.is_empty() {
        causes.push(Cause::required("spec.usages", ""));
    }
    for (at, usage) in list.iter().enumerate() {
        let path = format!("spec.usages[{at}]");
        if !USAGES.contains(&usage.as_str().unwrap_or_default()) {
            causes.push(Cause::not_supported(&path, usage, &USAGES));
        }
        if list[..at].contains(usage) {
            causes.push(Cause::duplicate(path, usage));
        }
    }
}

/// Validates a signer name of the form `domain/path`, where both parts are dot-separated labels.
pub(super) fn signer(path: &str, name: &str, causes: &mut Vec<Cause>) {
    let mut invalid = |value: &str, why: &str| causes.push(Cause::invalid(path, &value.into(), why));
    match (name, name.split_once('/')) {
        ("", _) => causes.push(Cause::required(path, "")),
        _ if name.len() > SIGNER_BYTES_MAX => causes.push(Cause::too_long(path, SIGNER_BYTES_MAX)),
        (_, Some((domain, _))) if domain.len() > 253 => causes.push(Cause::too_long(path, 253)),
        (LEGACY_SIGNER, _) => invalid(name, "the legacy signerName is not allowed via this API version"),
        (_, Some((domain, rest))) if !rest.contains('/') => {
            for (part, rule) in [(domain, NameRule::Label), (rest, NameRule::Subdomain)] {
                let fault =
                    part.split('.').find_map(|label| Some((label, *name_faults(rule, label).first()?)));
                if let Some((label, why)) = fault {
                    invalid(part, &format!("validating label {label:?}: {why}"));
                }
            }
            if !domain.contains('.') {
                invalid(domain, "should be a domain with at least two segments separated by dots");
            }
        }
        _ => invalid(name, "must be a fully qualified domain and path of the form 'example.com/signer-name'"),
    }
}

fn conditions(object: &Value, causes: &mut Vec<Cause>) {
    let list: Vec<&Value> = items(object.pointer("/status/conditions")).collect();
    for (at, condition) in list.iter().enumerate() {
        let (path, kind) = (format!("status.conditions[{at}]"), text(condition, "/type"));
        if kind.is_empty() {
            causes.push(Cause::required(format!("{path}.type"), ""));
        }
        let allowed: &[&str] = if FINAL.contains(&kind) { &["True"] } else { &["False", "True", "Unknown"] };
        match text(condition, "/status") {
            "" => causes.push(Cause::required(format!("{path}.status"), "")),
            status if !allowed.contains(&status) => {
                causes.push(Cause::not_supported(format!("{path}.status"), &status.into(), allowed));
            }
            _ => {}
        }
        let before = || list[..at].iter().map(|other| text(other, "/type"));
        if before().any(|other| other == kind) {
            causes.push(Cause::duplicate(format!("{path}.type"), &kind.into()));
        }
        if DECISIONS.contains(&kind) && before().any(|other| other != kind && DECISIONS.contains(&other)) {
            let why = "Approved and Denied conditions are mutually exclusive";
            causes.push(Cause::invalid("status.conditions", &kind.into(), why));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(check: impl Fn(&mut Vec<Cause>)) -> Vec<String> {
        let mut causes = Vec::new();
        check(&mut causes);
        causes.into_iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect()
    }

    #[test]
    fn signers_are_paths_below_a_domain() {
        for (name, expect) in [
            ("example.com/own", 0),
            ("example.com/ns.own", 0),
            ("", 1),
            ("own", 1),
            ("example/own", 1),
            ("example.com/a/b", 1),
            ("Example.com/own", 1),
            (LEGACY_SIGNER, 1),
            (format!("{}com/own", "a.".repeat(126)).as_str(), 1),
            (format!("example.com/{}a", "a.".repeat(280)).as_str(), 1),
        ] {
            assert_eq!(faults(|causes| signer("spec.signerName", name, causes)).len(), expect, "{name:?}");
        }
    }

    #[test]
    fn decisions_are_written_through_approval_only() {
        let object = |kinds: &[&str]| {
            let condition = |kind: &&str| json!({"type": kind, "status": "True"});
            json!({"status": {"conditions": kinds.iter().map(condition).collect::<Vec<_>>()}})
        };
        let options = crate::Options::default();
        let caller = crate::Caller::default();
        let check = |subresource: &str, before: &[&str], after: &[&str]| {
            let context = Context { options: &options, now: "", caller: &caller, subresource };
            faults(|causes| SigningRequest.validate_status(context, &object(before), &object(after), causes))
        };
        assert!(check("approval", &[], &["Approved"]).is_empty());
        assert!(check("status", &["Approved"], &["Approved", "Other"]).is_empty());
        let refused = check("status", &[], &["Approved"]);
        let why = "updates may not add a condition of type \"Approved\"";
        assert_eq!(refused, [format!("status.conditions: Forbidden: {why}")]);
        assert_eq!(check("approval", &["Approved"], &[]).len(), 1);
        assert_eq!(check("approval", &["Approved"], &["Approved", "Denied"]).len(), 1);
    }
}
