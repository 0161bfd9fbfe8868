//! The rules that link a Service's cluster IPs, IP families and IP family policy.
//!
//! An update may add a secondary address, and may release it by setting the policy to `SingleStack`. It can
//! never change an address. Behavior and messages follow k8s.io/kubernetes
//! `pkg/registry/core/service/storage` (v1.36).

use api::status::Cause;
use serde_json::{Value, json};

use super::NONE;
use crate::{
    strategy::rules::{entries, text},
    tree::{copy, set},
};

pub(super) const SINGLE_STACK: &str = "SingleStack";
pub(super) const PREFER_DUAL_STACK: &str = "PreferDualStack";
pub(super) const REQUIRE_DUAL_STACK: &str = "RequireDualStack";

/// The fields with one item per IP family, and what error messages call an item and several items.
const LISTS: [(&str, &str, &str); 2] =
    [("clusterIPs", "cluster IP", "cluster IPs"), ("ipFamilies", "IP family", "IP families")];

/// Whether the Service is headless and has no selector. Its endpoints are managed externally, so they may use
/// any IP family.
pub(super) fn has_foreign_endpoints(service: &Value) -> bool {
    is_headless(service) && entries(service.pointer("/spec/selector")).next().is_none()
}

/// Returns `ipFamilyPolicy` or its default.
pub(super) fn policy(service: &Value) -> &str {
    match text(service, "/spec/ipFamilyPolicy") {
        "" if has_foreign_endpoints(service) => REQUIRE_DUAL_STACK,
        "" => SINGLE_STACK,
        given => given,
    }
}

/// Whether an update keeps the cluster IPs, the IP families and the policy.
pub(super) fn is_unchanged(old: &Value, new: &Value) -> bool {
    policy(old) == policy(new) && LISTS.iter().all(|(field, ..)| list(old, field) == list(new, field))
}

/// Preserves the fields that an update omits, and releases the secondary address and family of a Service that
/// becomes `SingleStack`. Neither Service is of type ExternalName.
pub(super) fn prepare_update(old: &Value, new: &mut Value) {
    for field in ["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
        if new["spec"][field].as_str().is_none_or(str::is_empty) && list(new, field).is_empty() {
            copy(old, new, &["spec", field]);
        }
    }
    let primary = new["spec"]["clusterIP"].clone();
    if primary != old["spec"]["clusterIP"] && list(old, "clusterIPs") == list(new, "clusterIPs") {
        // The client uses only the singular field, but validation compares the lists.
        set(new, &["spec", "clusterIPs"], json!([primary]));
    }
    // Version 0.1.0 could store a `SingleStack` Service with two addresses. An unrelated update keeps both.
    if policy(new) != SINGLE_STACK || is_unchanged(old, new) {
        return;
    }
    for (field, ..) in LISTS {
        if let before @ [first, _] = list(old, field)
            && before == list(new, field)
        {
            set(new, &["spec", field], json!([first]));
        }
    }
}

/// Requires a dual-stack policy for two addresses or families.
pub(super) fn validate(service: &Value, causes: &mut Vec<Cause>) {
    for (field, _, several) in LISTS {
        if policy(service) == SINGLE_STACK && list(service, field).len() == 2 {
            let why = format!(
                "must be '{REQUIRE_DUAL_STACK}' or '{PREFER_DUAL_STACK}' when multiple {several} are specified"
            );
            causes.push(wrong_policy(service, &why));
        }
    }
}

/// Rejects a changed address or family, and the release of one without `SingleStack`. Neither Service is of
/// type ExternalName.
pub(super) fn validate_update(old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    const IMMUTABLE: &str = "may not change once set";
    for (field, one, _) in LISTS {
        if policy(new) != SINGLE_STACK && list(new, field).len() < list(old, field).len() {
            causes
                .push(wrong_policy(new, &format!("must be '{SINGLE_STACK}' to release the secondary {one}")));
        }
    }
    let changed = |field: &str| -> Vec<usize> {
        let pairs = list(old, field).iter().zip(list(new, field)).enumerate();
        pairs.filter(|(_, (before, after))| before != after).map(|(at, _)| at).collect()
    };
    for at in changed("clusterIPs") {
        causes.push(Cause::invalid(format!("spec.clusterIPs[{at}]"), &new["spec"]["clusterIPs"], IMMUTABLE));
    }
    if !is_headless(old) && !is_headless(new) && !changed("ipFamilies").is_empty() {
        causes.push(Cause::invalid("spec.ipFamilies[0]", &new["spec"]["ipFamilies"], IMMUTABLE));
    }
}

fn is_headless(service: &Value) -> bool {
    text(service, "/spec/clusterIP") == NONE
}

fn list<'a>(service: &'a Value, field: &str) -> &'a [Value] {
    service["spec"][field].as_array().map_or(&[], Vec::as_slice)
}

fn wrong_policy(service: &Value, why: &str) -> Cause {
    Cause::invalid("spec.ipFamilyPolicy", &policy(service).into(), why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_single_stack_service_with_two_addresses_keeps_them_until_one_is_removed() {
        let old = json!({"spec": {"clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1", "fd00::1"],
            "ipFamilies": ["IPv4", "IPv6"], "ipFamilyPolicy": SINGLE_STACK}});
        let mut new = old.clone();
        prepare_update(&old, &mut new);
        assert_eq!(new, old);
        new["spec"]["clusterIPs"] = json!(["10.0.0.1"]);
        prepare_update(&old, &mut new);
        assert_eq!(new["spec"]["ipFamilies"], json!(["IPv4"]));
    }
}
