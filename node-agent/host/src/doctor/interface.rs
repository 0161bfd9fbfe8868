//! Checks the interface, address and routes through which this machine reaches the others.

use std::net::{IpAddr, SocketAddr};

use operations::join::address::{detect, source_towards};
use serde::Deserialize;

use super::{Fault, Finding, Skip, Subject, Verdict, probe};

/// A network interface, as `ip address` describes it.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Interface {
    #[serde(rename = "ifname")]
    pub(super) name: String,
    pub(super) mtu: usize,
    flags: Vec<String>,
    addr_info: Vec<Assigned>,
}

#[derive(Deserialize)]
struct Assigned {
    local: Option<IpAddr>,
}

impl Interface {
    fn has(&self, address: IpAddr) -> bool {
        self.addr_info.iter().any(|assigned| assigned.local == Some(address))
    }
}

pub(super) fn list() -> Result<Vec<Interface>, Skip> {
    Ok(api::json::from_str(&probe::run(&["ip", "-json", "address"])?).unwrap_or_default())
}

/// Returns the interface that has `address`.
pub(super) fn with(all: &[Interface], address: IpAddr) -> Option<&Interface> {
    all.iter().find(|interface| interface.has(address))
}

pub(super) fn check(subject: &Subject) -> Result<Verdict, Skip> {
    subject.installed()?;
    let (address, all) = (subject.address().ok_or(Skip::NoAddress)?, list()?);
    let interface = with(&all, address);
    let name = interface.map_or("", |interface| interface.name.as_str());
    let duplicate = || {
        let other = probe::claimants(name, address).into_iter().next()?;
        let problem = format!("The machine with the MAC address {other} also uses the address {address}");
        Some(Finding::new(problem, format!("ip address delete {address} dev INTERFACE   # on that machine")))
    };
    let unrouted = || {
        let urls = subject.node.iter().flat_map(|node| &node.servers);
        let servers = urls.filter_map(|url| url.trim_start_matches("https://").parse::<SocketAddr>().ok());
        let server = servers.map(|server| server.ip()).find(|server| source_towards(*server).is_none())?;
        let remedy = format!("ip route add default via GATEWAY dev {name}");
        Some(Finding::new(format!("This machine has no route to the server {server}"), remedy))
    };
    let finding = link_finding(address, interface).or_else(duplicate).or_else(unrouted);
    let mut verdict = Verdict::new(format!("{name} has {address}"), finding.map(|it| it.of(Fault::Link)));
    if detect(address.is_ipv6()).is_none() {
        verdict.warnings.push("There is no default route, so other networks are unreachable".to_owned());
    }
    Ok(verdict)
}

fn link_finding(address: IpAddr, interface: Option<&Interface>) -> Option<Finding> {
    let Some(Interface { name, flags, .. }) = interface else {
        return Some(Finding::new(
            format!(
                "This machine no longer has its address {address}. Kontiki switches to a new one within about \
                 20 s, unless `address` or `advertise` is set"
            ),
            "ip address   # restore the address, or assign a new one and a default route",
        ));
    };
    let has = |wanted: &str| flags.iter().any(|flag| flag == wanted);
    if !has("UP") {
        let problem = format!("The interface {name}, which has the address {address}, is down");
        return Some(Finding::new(problem, format!("ip link set dev {name} up")));
    }
    has("NO-CARRIER").then(|| {
        let problem = format!("The interface {name} has no carrier: check its cable and switch port");
        Finding::new(problem, format!("ip link show dev {name}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_address_and_a_dead_link_are_told_apart() {
        let address = [192, 0, 2, 1].into();
        for (flags, local, expected) in [
            (&["UP", "LOWER_UP"][..], "192.0.2.1", ""),
            (&["UP", "LOWER_UP"], "192.0.2.9", "no longer has its address 192.0.2.1"),
            (&["BROADCAST"], "192.0.2.1", "eth0, which has the address 192.0.2.1, is down"),
            (&["NO-CARRIER", "UP"], "192.0.2.1", "eth0 has no carrier"),
        ] {
            let all =
                serde_json::json!([{"ifname": "eth0", "flags": flags, "addr_info": [{}, {"local": local}]}]);
            let all: Vec<Interface> = serde_json::from_value(all).unwrap();
            let problem = link_finding(address, with(&all, address)).map(|it| it.problem).unwrap_or_default();
            assert!(problem.contains(expected) && problem.is_empty() == expected.is_empty(), "{problem}");
        }
    }
}
