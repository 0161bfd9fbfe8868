//! Endpoints and EndpointSlices.

use std::net::IpAddr;

use api::status::Cause;
use serde_json::Value;

use super::{
    Context, Strategy,
    rules::{self, ADDRESS, immutable, items, one_of, text},
};
use crate::tree::{items_mut, set_default, take};

/// The Endpoints strategy.
pub(crate) struct Endpoints;
/// The EndpointSlice strategy.
pub(crate) struct EndpointSlice;

/// Returns why a special-purpose IP cannot be an endpoint. Such addresses refer to the connecting client or
/// its host, so users who can write endpoints could reach host-local services.
fn special(ip: IpAddr) -> Option<&'static str> {
    let (link_local, link_local_multicast) = match ip {
        IpAddr::V4(ip) => (ip.is_link_local(), ip.octets()[..3] == [224, 0, 0]),
        IpAddr::V6(ip) => (ip.is_unicast_link_local(), ip.segments()[0] & 0xff0f == 0xff02),
    };
    let reasons = [
        (ip.is_unspecified(), "may not be unspecified (0.0.0.0 or ::)"),
        (ip.is_loopback(), "may not be in the loopback range (127.0.0.0/8, ::1/128)"),
        (link_local, "may not be in the link-local range (169.254.0.0/16, fe80::/10)"),
        (link_local_multicast, "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)"),
    ];
    reasons.into_iter().find_map(|(applies, why)| applies.then_some(why))
}

/// Returns an error message if the address is not a valid IP or is a special-purpose IP.
pub(super) fn address_error(address: &str) -> Option<&'static str> {
    address.parse().map_or(Some(ADDRESS), |ip: IpAddr| special(ip.to_canonical()))
}

impl Strategy for Endpoints {
    fn warnings(&self, _: Option<&Value>, new: &Value) -> Vec<String> {
        super::warnings::of_addresses(new, &["subsets.*.addresses.*.ip", "subsets.*.notReadyAddresses.*.ip"])
    }

    fn defaults(&self, object: &mut Value) {
        for subset in items_mut(object, "/subsets") {
            for port in items_mut(subset, "/ports") {
                set_default(port, &["protocol"], "TCP");
            }
        }
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        for (at, subset) in items(object.get("subsets")).enumerate() {
            for list in ["addresses", "notReadyAddresses"] {
                for (index, address) in items(subset.get(list)).enumerate() {
                    if let Some(why) = address_error(text(address, "/ip")) {
                        let path = format!("subsets[{at}].{list}[{index}].ip");
                        causes.push(Cause::invalid(path, &text(address, "/ip").into(), why));
                    }
                }
            }
        }
    }
}

impl Strategy for EndpointSlice {
    fn defaults(&self, object: &mut Value) {
        // Upstream stores protobuf, which has no empty lists, and so serves these as null.
        for list in ["endpoints", "ports"] {
            if object[list].as_array().is_some_and(Vec::is_empty) {
                take(object, &[list]);
            }
        }
        for port in items_mut(object, "/ports") {
            set_default(port, &["name"], "");
            set_default(port, &["protocol"], "TCP");
        }
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        if object.get("addressType").is_none() {
            causes.push(Cause::required("addressType", ""));
        }
        one_of("addressType", object.get("addressType"), &["FQDN", "IPv4", "IPv6"], causes);
        let kind = text(object, "/addressType");
        for (at, endpoint) in items(object.get("endpoints")).enumerate() {
            let addresses: Vec<_> = items(endpoint.get("addresses")).collect();
            if addresses.is_empty() {
                causes.push(Cause::required(
                    format!("endpoints[{at}].addresses"),
                    "must contain at least 1 address",
                ));
            }
            for (index, address) in addresses.into_iter().enumerate() {
                if kind == "FQDN" {
                    domain_name(&format!("endpoints[{at}].addresses[{index}]"), text(address, ""), causes);
                }
                let ip = address.as_str().and_then(|a| a.parse::<IpAddr>().ok());
                let fits = match kind {
                    "IPv4" => ip.is_some_and(|ip| ip.is_ipv4()),
                    "IPv6" => ip.is_some_and(|ip| ip.to_canonical().is_ipv6() && *address == ip.to_string()),
                    _ => true,
                };
                let why = match ip.filter(|_| fits && kind != "FQDN") {
                    Some(ip) => special(ip.to_canonical()).map(str::to_owned),
                    None => (!fits).then(|| format!("must be a valid {kind} address")),
                };
                if let Some(why) = why {
                    causes.push(Cause::invalid(format!("endpoints[{at}].addresses[{index}]"), address, &why));
                }
            }
        }
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        immutable("addressType", "/addressType", old, new, causes);
    }

    fn prepare_create(&self, _: Context<'_>, object: &mut Value) {
        drop_topology(object);
    }

    fn prepare_update(&self, _: Context<'_>, _: &Value, new: &mut Value) {
        drop_topology(new);
    }

    fn warnings(&self, old: Option<&Value>, new: &Value) -> Vec<String> {
        let is_deprecated = old.is_none() && new["addressType"] == "FQDN";
        is_deprecated
            .then(|| "spec.addressType: FQDN endpoints are deprecated".to_owned())
            .into_iter()
            .collect()
    }
}

/// Drops `deprecatedTopology`, which only a removed API version could write.
fn drop_topology(slice: &mut Value) {
    items_mut(slice, "/endpoints").for_each(|endpoint| _ = take(endpoint, &["deprecatedTopology"]));
}

fn domain_name(path: &str, name: &str, causes: &mut Vec<Cause>) {
    let name = name.strip_suffix('.').unwrap_or(name);
    rules::dns_subdomain(path, &name.into(), causes);
    if !name.contains('.') || name.split('.').any(|label| label.len() > 63) {
        let why =
            "should be a domain with at least two segments separated by dots, each of at most 63 characters";
        causes.push(Cause::invalid(path, &name.into(), why));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn special_addresses_are_rejected() {
        let faults = |kind: &str, address: &str| {
            let slice = json!({"addressType": kind, "endpoints": [{"addresses": [address]}]});
            let mut causes = Vec::new();
            EndpointSlice.validate(&slice, &mut causes);
            causes.len()
        };
        for (kind, address, expect) in [
            ("IPv4", "10.0.0.1", 0),
            ("IPv6", "fd00::1", 0),
            ("FQDN", "example.com", 0),
            ("IPv4", "127.0.0.1", 1),
            ("IPv4", "169.254.169.254", 1),
            ("IPv4", "0.0.0.0", 1),
            ("IPv6", "::1", 1),
            ("IPv6", "::ffff:127.0.0.1", 1),
            ("IPv4", "fd00::1", 1),
        ] {
            assert_eq!(faults(kind, address), expect, "{kind} {address}");
        }
    }
}
