//! DenyServiceExternalIPs: prevents users who can write Services from intercepting traffic to any IP address
//! (CVE-2020-8554).

use std::collections::BTreeSet;

use api::Status;
use serde_json::Value;

use super::Request;
use crate::strategy::rules::items;

/// Rejects newly added external IPs.
pub(super) fn check(request: &Request<'_>, service: &Value) -> Result<(), Status> {
    let applies = request.is_for("", "services") && request.subresource().is_empty();
    if !applies || !adds(request.old_object(), service) {
        return Ok(());
    }
    Err(request.forbid("Use of external IPs is denied by admission control"))
}

fn adds(old: Option<&Value>, new: &Value) -> bool {
    fn addresses(service: &Value) -> BTreeSet<&str> {
        items(service.pointer("/spec/externalIPs")).filter_map(Value::as_str).collect()
    }
    !addresses(new).is_subset(&old.map(addresses).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn existing_external_ips_are_allowed() {
        let service = |addresses: &[&str]| json!({"spec": {"externalIPs": addresses}});
        for (old, new, adds_one) in [
            (None, service(&[]), false),
            (None, service(&["1.1.1.1"]), true),
            (Some(service(&["1.1.1.1", "2.2.2.2"])), service(&["2.2.2.2"]), false),
            (Some(service(&["1.1.1.1"])), service(&["1.1.1.1", "2.2.2.2"]), true),
        ] {
            assert_eq!(adds(old.as_ref(), &new), adds_one, "{old:?} {new}");
        }
    }
}
