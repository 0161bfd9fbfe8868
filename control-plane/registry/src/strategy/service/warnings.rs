//! Upstream's warnings for Service fields that are deprecated or ignored for the Service's type.

use std::net::IpAddr;

use serde_json::Value;

use super::{NONE, TOPOLOGY_HINTS, TOPOLOGY_MODE};

pub(super) fn of(service: &Value) -> Vec<String> {
    let spec = &service["spec"];
    let has = |field: &str| spec.get(field).is_some();
    let (is_headless, is_alias) = (spec["clusterIP"] == NONE, spec["type"] == "ExternalName");
    let hints = format!("annotation {TOPOLOGY_HINTS} is deprecated, please use {TOPOLOGY_MODE} instead");
    let table = [
        (api::meta::annotation(service, TOPOLOGY_HINTS).is_some(), hints.as_str()),
        (is_headless && has("loadBalancerIP"), "spec.loadBalancerIP is ignored for headless services"),
        (
            spec["loadBalancerIP"].as_str().is_some_and(is_non_standard),
            "spec.loadBalancerIP: non-standard IP address: use IPv4 notation without leading zeros",
        ),
        (is_headless && has("externalIPs"), "spec.externalIPs is ignored for headless services"),
        (
            is_headless && spec["sessionAffinity"] != NONE,
            "spec.SessionAffinity is ignored for headless services",
        ),
        (
            !is_headless && !is_alias && has("externalIPs"),
            "spec.externalIPs is deprecated and may no longer be implemented in some clusters",
        ),
        (is_alias && has("externalIPs"), r#"spec.externalIPs is ignored when spec.type is "ExternalName""#),
        (
            !is_alias && has("externalName"),
            r#"spec.externalName is ignored when spec.type is not "ExternalName""#,
        ),
        (
            spec["trafficDistribution"] == "PreferClose",
            r#"spec.trafficDistribution: "PreferClose" is deprecated; use "PreferSameZone""#,
        ),
    ];
    let addresses =
        ["spec.clusterIPs.*", "spec.externalIPs.*", "spec.loadBalancerIP", "spec.loadBalancerSourceRanges.*"];
    let found = table.into_iter().filter(|(applies, _)| *applies).map(|(_, warning)| warning.to_owned());
    found.chain(crate::strategy::warnings::of_addresses(service, &addresses)).collect()
}

/// Whether an IPv4 address has leading zeros or is mapped into IPv6.
fn is_non_standard(address: &str) -> bool {
    if let Ok(ip) = address.parse::<IpAddr>() {
        return ip != ip.to_canonical();
    }
    let octets = address.trim_start_matches("::ffff:").split('.');
    octets.map(|octet| octet.parse::<u8>().is_ok()).eq([true; 4])
}
