//! Allocation of cluster IPs and node ports.
//!
//! A Service can request specific values or have free ones picked for it.

use std::{collections::BTreeSet, net::IpAddr};

use api::{Status, status::Cause};
use ipnet::IpNet;
use serde_json::{Value, json};

use super::{
    NONE, allocates_node_ports,
    dual_stack::{self, PREFER_DUAL_STACK, REQUIRE_DUAL_STACK, SINGLE_STACK},
    has_health_check, is_external, node_port,
};
use crate::{
    Options, clock,
    strategy::{
        claims::{Allocations, Claim, Claims},
        rules::{items, text},
    },
    tree::set,
};

/// Allocates the cluster IPs and node ports of Services.
pub(super) struct ServiceClaims;

impl Claims for ServiceClaims {
    fn of(&self, object: &Value) -> BTreeSet<Claim> {
        let addresses = items(object.pointer("/spec/clusterIPs")).filter_map(Value::as_str);
        let addresses = addresses.filter_map(|ip| ip.parse().ok()).map(Claim::Address);
        // An ExternalName Service may have node ports, but they have no effect.
        let ports = object.pointer("/spec/ports").filter(|_| is_external(object));
        let ports = items(ports).filter_map(|p| p.get("nodePort")?.as_u64());
        let ports = ports.chain(object.pointer("/spec/healthCheckNodePort").and_then(Value::as_u64));
        let ports = ports.filter_map(|n| u16::try_from(n).ok()).filter(|n| *n != 0).map(Claim::Port);
        addresses.chain(ports).collect()
    }

    fn choose(
        &self,
        options: &Options,
        allocations: &Allocations,
        old: Option<&Value>,
        object: &mut Value,
    ) -> Result<(), Status> {
        if text(object, "/spec/type") == "ExternalName" {
            return Ok(());
        }
        let own = old.map(|old| self.of(old)).unwrap_or_default();
        // A `PreferDualStack` Service keeps its families in an unrelated update.
        let keeps_families = dual_stack::policy(object) == PREFER_DUAL_STACK
            && old.is_some_and(|old| {
                old["spec"]["type"] == object["spec"]["type"] && dual_stack::is_unchanged(old, object)
            });
        if !keeps_families {
            families(options, object)?;
        }
        if text(object, "/spec/clusterIP") != NONE {
            addresses(allocations, &own, object)?;
        }
        if is_external(object) {
            check_node_ports(options, &own, object)?;
        }
        if allocates_node_ports(object) {
            node_ports(options, allocations, &own, old.is_none(), object)?;
        }
        health_check_port(options, &|number| allocations.has(&Claim::Port(number)), old, object)
    }

    fn taken(&self, object: &Value, claim: &Claim) -> Status {
        let cause = match claim {
            Claim::Address(ip) => {
                let bad_value = Value::from(ip.to_string());
                let why = format!("failed to allocate IP {ip}: provided IP is already allocated");
                Cause::invalid("spec.clusterIPs", &json!([bad_value]), &why)
            }
            Claim::Port(number) => {
                let at = items(object.pointer("/spec/ports"))
                    .position(|p| p.get("nodePort").and_then(Value::as_u64) == Some(u64::from(*number)));
                let path = at.map_or_else(
                    || "spec.healthCheckNodePort".to_owned(),
                    |at| format!("spec.ports[{at}].nodePort"),
                );
                Cause::invalid(path, &(*number).into(), "provided port is already allocated")
            }
        };
        invalid(object, cause)
    }
}

fn invalid(object: &Value, cause: Cause) -> Status {
    Status::invalid("", "Service", api::meta::name(object), vec![cause])
}

fn family(cidr: &IpNet) -> &'static str {
    if cidr.addr().is_ipv4() { "IPv4" } else { "IPv6" }
}

/// Defaults `ipFamilies` and `ipFamilyPolicy` from the Service's fields and the cluster's IP families.
pub(super) fn families(options: &Options, object: &mut Value) -> Result<(), Status> {
    let available: Vec<_> = options.service_cidrs.iter().map(family).collect();
    let mut wanted: Vec<String> =
        items(object.pointer("/spec/ipFamilies")).filter_map(Value::as_str).map(str::to_owned).collect();
    let given = items(object.pointer("/spec/clusterIPs")).skip(wanted.len());
    let given = given.filter_map(|ip| ip.as_str()?.parse::<IpAddr>().ok());
    wanted.extend(given.map(|ip| if ip.is_ipv4() { "IPv4" } else { "IPv6" }.to_owned()));
    let is_foreign = dual_stack::has_foreign_endpoints(object);
    let policy = dual_stack::policy(object).to_owned();
    if !is_foreign {
        are_available(&policy, &wanted, &available).map_err(|cause| invalid(object, cause))?;
    }
    let possible = if is_foreign { both_families(available.first().copied()).to_vec() } else { available };
    let count = if policy == SINGLE_STACK { 1 } else { possible.len() };
    for family in possible {
        if wanted.len() < count && !wanted.iter().any(|w| w == family) {
            wanted.push(family.to_owned());
        }
    }
    set(object, &["spec", "ipFamilies"], json!(wanted));
    set(object, &["spec", "ipFamilyPolicy"], policy);
    Ok(())
}

/// Returns both IP families, primary first.
fn both_families(first: Option<&str>) -> [&'static str; 2] {
    if first == Some("IPv6") { ["IPv6", "IPv4"] } else { ["IPv4", "IPv6"] }
}

fn are_available(policy: &str, wanted: &[String], available: &[&str]) -> Result<(), Cause> {
    if policy == REQUIRE_DUAL_STACK && available.len() < 2 {
        let why = "this cluster is not configured for dual-stack services";
        return Err(Cause::invalid("spec.ipFamilyPolicy", &policy.into(), why));
    }
    match wanted.iter().position(|family| !available.contains(&family.as_str())) {
        Some(at) => {
            let family = wanted[at].as_str().into();
            Err(Cause::invalid(format!("spec.ipFamilies[{at}]"), &family, "not configured on this cluster"))
        }
        None => Ok(()),
    }
}

fn addresses(allocations: &Allocations, own: &BTreeSet<Claim>, object: &mut Value) -> Result<(), Status> {
    let wanted: Vec<String> =
        items(object.pointer("/spec/ipFamilies")).filter_map(Value::as_str).map(str::to_owned).collect();
    let mut chosen: Vec<String> =
        items(object.pointer("/spec/clusterIPs")).filter_map(Value::as_str).map(str::to_owned).collect();
    for given in &chosen {
        let Ok(ip) = given.parse::<IpAddr>() else { continue };
        // A Service keeps its existing address, even in a ServiceCIDR that is being deleted.
        if !own.contains(&Claim::Address(ip)) && !allocations.ranges.iter().any(|cidr| is_usable(cidr, ip)) {
            let why =
                format!("failed to allocate IP {ip}: the provided network does not match the current range");
            return Err(invalid(object, Cause::invalid("spec.clusterIPs", &json!(chosen), &why)));
        }
    }
    for family_wanted in wanted.iter().skip(chosen.len()) {
        let mut ranges = allocations.ranges.iter().filter(|cidr| family(cidr) == family_wanted);
        let Some(ip) = ranges.find_map(|cidr| free_address(cidr, allocations, own)) else {
            return Err(Status::internal("failed to allocate a serviceIP: range is full"));
        };
        chosen.push(ip.to_string());
    }
    set(object, &["spec", "clusterIP"], chosen.first().cloned().unwrap_or_default());
    set(object, &["spec", "clusterIPs"], json!(chosen));
    Ok(())
}

/// Whether `ip` is in the CIDR and is neither its network address nor its IPv4 broadcast address.
fn is_usable(cidr: &IpNet, ip: IpAddr) -> bool {
    cidr.contains(&ip) && ip != cidr.network() && !(ip.is_ipv4() && ip == cidr.broadcast())
}

/// Returns the offsets of a range of `size` values in the order of dynamic allocation. The first `reserved`
/// values are meant for static assignment, so they come last. The others start at a random one.
fn candidates(size: u64, reserved: u64) -> impl Iterator<Item = u64> {
    let start = reserved + clock::pick(size - reserved);
    (start..size).chain(reserved..start).chain(0..reserved)
}

/// Returns the node ports in the order of dynamic allocation (KEP-3668).
fn port_candidates(options: &Options) -> impl Iterator<Item = u16> + use<> {
    let first = u64::from(options.node_port_min);
    let size = u64::from(options.node_port_max) - first + 1;
    let reserved = if size <= 16 { 0 } else { (size / 32).clamp(16, 128) };
    candidates(size, reserved).filter_map(move |offset| u16::try_from(first + offset).ok())
}

/// Picks a free address, avoiding the band for static assignment that follows the network address (KEP-3070).
fn free_address(cidr: &IpNet, allocations: &Allocations, own: &BTreeSet<Claim>) -> Option<IpAddr> {
    let bits = u32::from(cidr.max_prefix_len() - cidr.prefix_len()).min(20);
    let size = 1u64 << bits;
    let reserved = if size <= 16 { 0 } else { (size / 16).clamp(16, 256) };
    candidates(size - 1, reserved).find_map(|offset| {
        let ip = nth(cidr, offset + 1)?;
        let claim = Claim::Address(ip);
        (is_usable(cidr, ip) && (!allocations.has(&claim) || own.contains(&claim))).then_some(ip)
    })
}

fn nth(cidr: &IpNet, offset: u64) -> Option<IpAddr> {
    match cidr.network() {
        IpAddr::V4(base) => {
            Some(IpAddr::V4(u32::from(base).checked_add(u32::try_from(offset).ok()?)?.into()))
        }
        IpAddr::V6(base) => Some(IpAddr::V6(u128::from(base).checked_add(u128::from(offset))?.into())),
    }
}

/// Requires new node ports to be in the range. A Service keeps the ports that it got from an earlier range.
fn check_node_ports(options: &Options, own: &BTreeSet<Claim>, object: &Value) -> Result<(), Status> {
    for (at, exposed) in items(object.pointer("/spec/ports")).enumerate() {
        let Some(number) = exposed.get("nodePort").and_then(Value::as_i64).filter(|n| *n != 0) else {
            continue;
        };
        let is_own = u16::try_from(number).is_ok_and(|number| own.contains(&Claim::Port(number)));
        if !is_own && !(i64::from(options.node_port_min)..=i64::from(options.node_port_max)).contains(&number)
        {
            let why = format!(
                "provided port is not in the valid range. The range of valid ports is {}-{}",
                options.node_port_min, options.node_port_max
            );
            return Err(invalid(
                object,
                Cause::invalid(format!("spec.ports[{at}].nodePort"), &number.into(), &why),
            ));
        }
    }
    Ok(())
}

/// Allocates the missing node ports. As upstream, ports with the same number share one only in a new Service.
fn node_ports(
    options: &Options,
    allocations: &Allocations,
    own: &BTreeSet<Claim>,
    is_new: bool,
    object: &mut Value,
) -> Result<(), Status> {
    let mut here = ServiceClaims.of(object);
    let Some(ports) = object.pointer_mut("/spec/ports").and_then(Value::as_array_mut) else { return Ok(()) };
    for at in 0..ports.len() {
        if node_port(&ports[at]).is_some() {
            continue;
        }
        if is_new && let Some(number) = shared_node_port(ports, &ports[at]) {
            set(&mut ports[at], &["nodePort"], number);
            continue;
        }
        let number = port_candidates(options).find(|number| {
            let claim = Claim::Port(*number);
            !here.contains(&claim) && (!allocations.has(&claim) || own.contains(&claim))
        });
        let number =
            number.ok_or_else(|| Status::internal("failed to allocate a nodePort: range is full"))?;
        here.insert(Claim::Port(number));
        set(&mut ports[at], &["nodePort"], number);
    }
    Ok(())
}

/// Returns the node port of another protocol on the same port, unless it is in use for this protocol.
fn shared_node_port(ports: &[Value], exposed: &Value) -> Option<i64> {
    let number = ports.iter().filter(|other| other["port"] == exposed["port"]).find_map(node_port)?;
    let conflicts =
        |other: &Value| other["protocol"] == exposed["protocol"] && node_port(other) == Some(number);
    (!ports.iter().any(conflicts)).then_some(number)
}

/// Allocates `healthCheckNodePort` for a LoadBalancer with `externalTrafficPolicy: Local`. An update that
/// omits it keeps the old port.
fn health_check_port(
    options: &Options,
    is_allocated: &dyn Fn(u16) -> bool,
    old: Option<&Value>,
    object: &mut Value,
) -> Result<(), Status> {
    let given = |service: &Value| {
        service.pointer("/spec/healthCheckNodePort")?.as_u64().filter(|number| *number != 0)
    };
    if !has_health_check(object) {
        return Ok(());
    }
    let (low, high) = (u64::from(options.node_port_min), u64::from(options.node_port_max));
    let here: BTreeSet<u64> =
        items(object.pointer("/spec/ports")).filter_map(|p| p.get("nodePort")?.as_u64()).collect();
    let is_free = |number: &u16| !here.contains(&u64::from(*number)) && !is_allocated(*number);
    let before = old.and_then(given);
    let Some(number) =
        given(object).or(before).or_else(|| port_candidates(options).find(is_free).map(u64::from))
    else {
        return Err(Status::internal("failed to allocate a HealthCheck NodePort: range is full"));
    };
    // Nodes listen on this port, so restrict it to the node port range to avoid conflicts with services on
    // the host.
    if Some(number) != before && !(low..=high).contains(&number) {
        let why =
            format!("provided port is not in the valid range. The range of valid ports is {low}-{high}");
        return Err(invalid(object, Cause::invalid("spec.healthCheckNodePort", &number.into(), &why)));
    }
    // The proxy would forward the health checks to the endpoints. Stored Services can still be updated.
    let was_shared = items(old.and_then(|old| old.pointer("/spec/ports"))).any(|p| p["nodePort"] == number);
    if here.contains(&number) && !(was_shared && Some(number) == before) {
        let why = "provided port is already allocated";
        return Err(invalid(object, Cause::invalid("spec.healthCheckNodePort", &number.into(), why)));
    }
    set(object, &["spec", "healthCheckNodePort"], number);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_load_balancer_gets_a_port_for_health_checks_and_keeps_it() {
        let options = Options { node_port_min: 30_000, node_port_max: 30_002, ..Options::default() };
        let service = |policy: &str, port: u16| json!({"spec": {"type": "LoadBalancer", "externalTrafficPolicy": policy, "ports": [{"nodePort": 30_000}], "healthCheckNodePort": port}});
        let chosen = |old: Option<Value>, mut new: Value| {
            health_check_port(&options, &|number| number == 30_002, old.as_ref(), &mut new).ok()?;
            new["spec"]["healthCheckNodePort"].as_u64()
        };
        assert_eq!(chosen(None, service("Local", 0)), Some(30_001));
        assert_eq!(chosen(None, service("Cluster", 0)), Some(0));
        assert_eq!(chosen(Some(service("Local", 31_000)), service("Local", 0)), Some(31_000));
        assert_eq!(chosen(None, service("Local", 22)), None);
        assert_eq!(chosen(None, service("Local", 30_000)), None);
    }

    #[test]
    fn families_follow_the_cluster_but_for_foreign_endpoints() {
        let chosen = |cidrs: &[&str], spec: Value| {
            let service_cidrs = cidrs.iter().map(|cidr| cidr.parse().unwrap()).collect();
            let options = Options { service_cidrs, ..Options::default() };
            let mut object = json!({"metadata": {"name": "s"}, "spec": spec});
            families(&options, &mut object).map_err(|status| status.message)?;
            Ok::<_, String>((object["spec"]["ipFamilies"].clone(), object["spec"]["ipFamilyPolicy"].clone()))
        };
        let (single, dual) = (&["10.0.0.0/16"][..], &["fd00::/112", "10.0.0.0/16"][..]);
        let selector = json!({"a": "b"});
        for (cidrs, spec, families, policy) in [
            (single, json!({}), json!(["IPv4"]), SINGLE_STACK),
            (single, json!({"ipFamilyPolicy": "PreferDualStack"}), json!(["IPv4"]), "PreferDualStack"),
            (single, json!({"clusterIP": "None"}), json!(["IPv4", "IPv6"]), REQUIRE_DUAL_STACK),
            (single, json!({"clusterIP": "None", "selector": selector}), json!(["IPv4"]), SINGLE_STACK),
            (
                single,
                json!({"clusterIP": "None", "ipFamilyPolicy": SINGLE_STACK}),
                json!(["IPv4"]),
                SINGLE_STACK,
            ),
            (dual, json!({"clusterIP": "None"}), json!(["IPv6", "IPv4"]), REQUIRE_DUAL_STACK),
            (dual, json!({"ipFamilyPolicy": "PreferDualStack"}), json!(["IPv6", "IPv4"]), "PreferDualStack"),
        ] {
            assert_eq!(chosen(cidrs, spec.clone()), Ok((families, json!(policy))), "{cidrs:?} {spec}");
        }
        let refused = chosen(single, json!({"ipFamilyPolicy": REQUIRE_DUAL_STACK})).unwrap_err();
        assert!(refused.contains("this cluster is not configured for dual-stack services"), "{refused}");
        let both = json!({"ipFamilyPolicy": PREFER_DUAL_STACK, "ipFamilies": ["IPv4"], "clusterIPs": ["10.0.0.5", "fd00::5"]});
        assert!(chosen(single, both).unwrap_err().contains("not configured"));
        let refused = chosen(single, json!({"ipFamilies": ["IPv6"]})).unwrap_err();
        assert!(refused.contains("spec.ipFamilies[0]: Invalid value: \"IPv6\": not configured"), "{refused}");
    }
}
