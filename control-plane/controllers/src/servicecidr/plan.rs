//! Decides whether a ServiceCIDR is still needed, and computes its condition. Performs no I/O.

use std::{net::IpAddr, sync::Arc};

use client::refs;
use ipnet::IpNet;
use k8s_openapi::{
    api::networking::v1::ServiceCIDR,
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
};

const READY: &str = "Ready";

/// Returns whether any address is covered only by this ServiceCIDR. Other terminating ServiceCIDRs are
/// ignored. Otherwise, two overlapping ServiceCIDRs could both be deleted, each relying on the other to cover
/// the address.
pub(super) fn is_needed(
    cidr: &ServiceCIDR,
    all: &[Arc<ServiceCIDR>],
    mut addresses: impl Iterator<Item = IpAddr>,
) -> bool {
    let own: Vec<IpNet> = ranges(cidr).collect();
    let staying = all.iter().map(Arc::as_ref).filter(|other| !refs::is_terminating(*other));
    let staying: Vec<IpNet> = staying.flat_map(ranges).collect();
    addresses.any(|address| covers(&own, address) && !covers(&staying, address))
}

/// Returns the ServiceCIDR with an updated `Ready` condition, or `None` if unchanged. Pass a terminating
/// ServiceCIDR only if Services still depend on it.
pub(super) fn with_condition(cidr: &ServiceCIDR, now: Time) -> Option<ServiceCIDR> {
    let (status, reason, message) = match refs::is_terminating(cidr) {
        false => ("True", "", "Kubernetes Service CIDR is ready"),
        true => (
            "False",
            "Terminating",
            "There are still IPAddresses referencing the ServiceCIDR, please remove them or create a new ServiceCIDR",
        ),
    };
    let mut changed = cidr.clone();
    let conditions = changed.status.get_or_insert_default().conditions.get_or_insert_default();
    if conditions.iter().any(|has| has.type_ == READY && has.status == status && has.reason == reason) {
        return None;
    }
    conditions.retain(|has| has.type_ != READY);
    conditions.push(Condition {
        type_: READY.into(),
        status: status.into(),
        reason: reason.into(),
        message: message.into(),
        last_transition_time: now,
        observed_generation: None,
    });
    Some(changed)
}

fn ranges(cidr: &ServiceCIDR) -> impl Iterator<Item = IpNet> {
    cidr.spec.iter().flat_map(|spec| spec.cidrs.iter().flatten()).filter_map(|text| text.parse().ok())
}

/// Returns whether a range can allocate the address. Network and IPv4 broadcast addresses are excluded.
fn covers(ranges: &[IpNet], address: IpAddr) -> bool {
    let is_edge =
        |range: &IpNet| address == range.network() || address.is_ipv4() && address == range.broadcast();
    ranges.iter().any(|range| range.contains(&address) && !is_edge(range))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn cidr(cidrs: &[&str], is_deleted: bool) -> Arc<ServiceCIDR> {
        let metadata = json!({"deletionTimestamp": is_deleted.then_some("2026-01-01T00:00:00Z")});
        Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": {"cidrs": cidrs}})).unwrap())
    }

    #[test]
    fn a_range_is_needed_for_addresses_that_no_other_one_covers() {
        let deleted = cidr(&["10.0.0.0/24", "fd00::/112"], true);
        for (address, other, is_other_deleted, expect) in [
            ("10.0.0.5", "10.1.0.0/24", false, true),
            ("fd00::5", "10.0.0.0/16", false, true),
            ("10.2.0.5", "10.1.0.0/24", false, false),
            ("10.0.0.5", "10.0.0.0/16", false, false),
            ("10.0.0.5", "10.0.0.0/28", false, false),
            ("10.0.0.15", "10.0.0.0/28", false, true),
            ("10.0.0.16", "10.0.0.16/28", false, true),
            ("10.0.0.5", "10.0.0.0/16", true, true),
        ] {
            let all = [deleted.clone(), cidr(&[other], is_other_deleted)];
            let addresses = [address.parse().unwrap()].into_iter();
            assert_eq!(is_needed(&deleted, &all, addresses), expect, "{address} {other}");
        }
    }

    #[test]
    fn the_condition_is_written_once() {
        let now = || Time(jiff::Timestamp::UNIX_EPOCH);
        let ready = with_condition(&cidr(&["10.0.0.0/24"], false), now()).unwrap();
        assert_eq!(with_condition(&ready, now()), None);
    }
}
