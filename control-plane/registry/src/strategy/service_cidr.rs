//! ServiceCIDRs: the ranges that Services get their addresses from.
//!
//! Rules and messages follow `pkg/apis/networking/validation` (v1.36).

use api::{meta, status::Cause};
use ipnet::IpNet;
use serde_json::Value;

use super::{
    Strategy,
    rules::{self, items, text},
};

/// The name of the default ServiceCIDR, which servers create from their options.
pub(crate) const DEFAULT: &str = "kubernetes";

const PATH: &str = "spec.cidrs";

/// The ServiceCIDR strategy.
pub(crate) struct ServiceCidr;

impl Strategy for ServiceCidr {
    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let (cidrs, bad_value) = (cidrs(object), &object["spec"]["cidrs"]);
        match cidrs.len() {
            0 => causes.push(Cause::required(PATH, "at least one CIDR required")),
            1 | 2 => {
                for (at, cidr) in cidrs.iter().enumerate() {
                    canonical(&format!("{PATH}[{at}]"), cidr, causes);
                }
            }
            _ => causes.push(Cause::invalid(PATH, bad_value, "may only hold up to 2 values")),
        }
        let families: Vec<bool> = ranges(object).map(|range| range.addr().is_ipv4()).collect();
        if cidrs.len() == 2 && matches!(families[..], [first, second] if first == second) {
            let why =
                "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64";
            causes.push(Cause::invalid(PATH, bad_value, why));
        }
    }

    /// The only allowed change is adding a CIDR of the other IP family.
    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        const IMMUTABLE: &str = "field is immutable";
        let (before, after) = (cidrs(old), cidrs(new));
        if after.len() < before.len() {
            return causes.push(Cause::invalid(PATH, &new["spec"]["cidrs"], IMMUTABLE));
        }
        for (at, (_, changed)) in before.iter().zip(&after).enumerate().filter(|(_, (was, is))| was != is) {
            causes.push(Cause::invalid(format!("{PATH}[{at}]"), changed, IMMUTABLE));
        }
    }
}

/// The ranges of one ServiceCIDR.
pub(crate) fn ranges(object: &Value) -> impl Iterator<Item = IpNet> {
    items(object.pointer("/spec/cidrs")).filter_map(|cidr| cidr.as_str()?.parse().ok())
}

/// Returns the CIDRs to allocate from, in order: those of the default ServiceCIDR, and then those of the
/// other ready ones. The configured CIDRs stand in for the default ServiceCIDR while it is missing.
pub(crate) fn allocatable(configured: &[IpNet], all: &[Value]) -> Vec<IpNet> {
    let default = all.iter().find(|object| meta::name(object) == DEFAULT);
    let mut usable = if default.is_some() { Vec::new() } else { configured.to_vec() };
    for range in default.into_iter().chain(all).filter(|object| is_ready(object)).flat_map(ranges) {
        if !usable.contains(&range) {
            usable.push(range);
        }
    }
    usable
}

/// A ServiceCIDR without a `Ready` condition counts as ready, so that Services can be created while no
/// controller is running.
fn is_ready(object: &Value) -> bool {
    let mut conditions = items(object.pointer("/status/conditions"));
    !meta::is_terminating(object)
        && !conditions
            .any(|condition| text(condition, "/type") == "Ready" && text(condition, "/status") != "True")
}

fn cidrs(object: &Value) -> Vec<&Value> {
    items(object.pointer("/spec/cidrs")).collect()
}

fn canonical(path: &str, cidr: &Value, causes: &mut Vec<Cause>) {
    let Some(range) = cidr.as_str().and_then(|text| text.parse::<IpNet>().ok()) else {
        return rules::network(path, cidr, causes);
    };
    let why = match range {
        IpNet::V6(range) if range.addr().to_ipv4_mapped().is_some() => {
            "must not have an IPv4-mapped IPv6 address".to_owned()
        }
        _ if range != range.trunc() => "must not have bits set beyond the prefix length".to_owned(),
        _ if cidr.as_str() != Some(range.to_string().as_str()) => {
            format!("must be in canonical form (\"{range}\")")
        }
        _ => return,
    };
    causes.push(Cause::invalid(path, cidr, &why));
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn cidr(name: &str, cidrs: &[&str]) -> Value {
        json!({"metadata": {"name": name}, "spec": {"cidrs": cidrs}})
    }

    #[test]
    fn cidrs_are_canonical_immutable_and_one_per_family() {
        let (four, six) = ("10.0.0.0/24", "fd00::/112");
        let cases: [(&[&str], &[&str], &str); 11] = [
            (&[], &[six, four], ""),
            (&[], &[], "at least one CIDR required"),
            (&[], &[four, six, four], "may only hold up to 2 values"),
            (&[], &[four, "10.1.0.0/24"], "no more than one IP for each IP family"),
            (&[], &["10.0.0.0"], "must be a valid CIDR value"),
            (&[], &["10.0.0.1/24"], "must not have bits set beyond the prefix length"),
            (&[], &["FD00:0::/112"], "must be in canonical form"),
            (&[], &["::ffff:10.0.0.0/120"], "must not have an IPv4-mapped IPv6 address"),
            (&[four], &[four, six], ""),
            (&[four], &["10.0.0.0/16"], "field is immutable"),
            (&[four, six], &[four], "field is immutable"),
        ];
        for (old, new, expect) in cases {
            let mut causes = Vec::new();
            ServiceCidr.validate(&cidr("a", new), &mut causes);
            ServiceCidr.validate_update(&cidr("a", old), &cidr("a", new), &mut causes);
            assert_eq!(causes.len(), usize::from(!expect.is_empty()), "{new:?}: {causes:?}");
            assert!(format!("{causes:?}").contains(expect), "{new:?}: {causes:?}");
        }
    }

    #[test]
    fn addresses_come_from_the_options_and_from_ranges_that_are_ready() {
        let check = |all: &[Value], expect: &[&str]| {
            let ranges = allocatable(&["10.96.0.0/16".parse().unwrap()], all);
            assert_eq!(ranges.iter().map(ToString::to_string).collect::<Vec<_>>(), expect);
        };
        let (mut default, mut added) = (cidr(DEFAULT, &["10.96.0.0/16"]), cidr("a", &["10.1.0.0/24"]));
        check(&[], &["10.96.0.0/16"]);
        check(&[cidr(DEFAULT, &["10.2.0.0/24"])], &["10.2.0.0/24"]);
        check(&[added.clone(), default.clone()], &["10.96.0.0/16", "10.1.0.0/24"]);
        default["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        check(&[added.clone(), default], &["10.1.0.0/24"]);
        added["status"] = json!({"conditions": [{"type": "Ready", "status": "False"}]});
        check(&[added], &["10.96.0.0/16"]);
    }
}
