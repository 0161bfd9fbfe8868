//! Validates join requests. Each rejection explains how to fix the problem.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::{
    Cluster,
    limits::{MEMBERS_MAX, NAME_LENGTH_MAX, PREFIX_LENGTH_MIN},
    names::is_member_name,
    request::Request,
};

/// Ranges that cannot be pod CIDRs. A member that claimed them would receive other members' host-local or
/// link-local traffic, such as cloud instance metadata requests.
const RESERVED: [&str; 7] =
    ["0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/4", "::/8", "fe80::/10", "ff00::/8"];

/// Validates a join request against the other members and the hub's server addresses.
pub(super) fn check(request: &Request, others: &[Cluster], hub: &[IpAddr]) -> Result<(), String> {
    let Request { name, pod_cidrs, service_cidrs, secret, .. } = request;
    if !is_member_name(name) {
        return Err(format!("the name must be a DNS label of at most {NAME_LENGTH_MAX} characters"));
    }
    if api::bootstrap_token::split(&format!("000000.{secret}")).is_none() {
        return Err("the credential is not in bootstrap token format".to_owned());
    }
    if others.iter().any(|other| other.name == *name) {
        return Err(format!(
            "member {name} already exists: choose another --name. Only if this cluster replaces that member, \
             remove it with `kontiki clusterset remove {name}` at the hub"
        ));
    }
    if others.len() >= MEMBERS_MAX {
        return Err(format!("the set already has the maximum of {MEMBERS_MAX} members"));
    }
    let shortest =
        |cidr: &IpNet| if cidr.addr().is_ipv4() { PREFIX_LENGTH_MIN.0 } else { PREFIX_LENGTH_MIN.1 };
    if let Some(wide) =
        pod_cidrs.iter().chain(service_cidrs.iter()).find(|cidr| cidr.prefix_len() < shortest(cidr))
    {
        return Err(format!("the CIDR {wide} is too wide: a member may have a /{} at most", shortest(&wide)));
    }
    let mut reserved = RESERVED.iter().filter_map(|range| range.parse::<IpNet>().ok());
    if let Some(range) = reserved.find(|range| pod_cidrs.iter().any(|own| overlap(own, *range))) {
        return Err(format!("the pod CIDR overlaps with the reserved range {range}"));
    }
    let advice = |flag: &str| {
        let taken: Vec<IpNet> =
            others.iter().flat_map(|one| [&one.pod_cidrs, &one.service_cidrs]).flatten().copied().collect();
        let taken = [
            taken,
            hub.iter().copied().map(IpNet::from).collect(),
            pod_cidrs.iter().chain(service_cidrs.iter()).collect(),
        ];
        let example =
            free_cidr(&taken.concat()).map(|free| format!(", for IPv4 such as {free}")).unwrap_or_default();
        format!("A cluster's CIDRs cannot be changed: create it again with another {flag}{example}")
    };
    for other in others {
        for (own, what, flag, theirs, their_what) in [
            (pod_cidrs, "pod", "--cluster-cidr", &other.pod_cidrs, "pod"),
            (pod_cidrs, "pod", "--cluster-cidr", &other.service_cidrs, "service"),
            (service_cidrs, "service", "--service-cidr", &other.pod_cidrs, "pod"),
        ] {
            let mut pairs = own.iter().flat_map(|own| theirs.iter().map(move |theirs| (own, *theirs)));
            if let Some((own, theirs)) = pairs.find(|(own, theirs)| overlap(*own, *theirs)) {
                return Err(format!(
                    "the {what} CIDR {own} overlaps with the {their_what} CIDR {theirs} of the member {}. {}",
                    other.name,
                    advice(flag)
                ));
            }
        }
    }
    match hub.iter().find(|address| pod_cidrs.iter().any(|cidr| cidr.contains(*address))) {
        Some(address) => {
            Err(format!("the pod CIDR contains the hub's address {address}. {}", advice("--cluster-cidr")))
        }
        None => Ok(()),
    }
}

/// Rejects a pod CIDR that contains the address of a member's node. Other clusters would route that node's
/// traffic to the new member.
pub(super) fn check_nodes(request: &Request, nodes: &[(String, IpAddr)]) -> Result<(), String> {
    let is_claimed =
        |address: IpAddr| request.pod_cidrs.iter().any(|cidr| cidr.contains(&address.to_canonical()));
    match nodes.iter().find(|(_, address)| is_claimed(*address)) {
        Some((member, address)) => Err(format!(
            "the pod CIDR contains the address {address} of a node of the member {member}. \
             A cluster's CIDRs cannot be changed: create it again with another --cluster-cidr"
        )),
        None => Ok(()),
    }
}

fn overlap(one: IpNet, other: IpNet) -> bool {
    one.contains(&other) || other.contains(&one)
}

/// Suggests a free /16 in 10.128.0.0/9. Host networks more often use the lower half of 10.0.0.0/8.
fn free_cidr(taken: &[IpNet]) -> Option<IpNet> {
    let mut candidates =
        (128..=255).rev().filter_map(|second| IpNet::new([10, second, 0, 0].into(), 16).ok());
    candidates.find(|candidate| !taken.iter().any(|one| overlap(*one, *candidate)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(name: &str, pods: &str, services: &str, members: usize) -> String {
        let member = Cluster {
            name: "a".to_owned(),
            pod_cidrs: vec!["10.255.0.0/16".parse().unwrap(), "fd00:1::/56".parse().unwrap()],
            service_cidrs: vec!["10.96.0.0/16".parse().unwrap()],
            ..Cluster::default()
        };
        let (pod_cidrs, service_cidrs) = (pods.parse().unwrap(), services.parse().unwrap());
        let request = Request {
            name: name.to_owned(),
            pod_cidrs,
            service_cidrs,
            secret: "a".repeat(16),
            is_member: false,
        };
        check(&request, &vec![member; members], &[[192, 168, 0, 1].into()]).err().unwrap_or_default()
    }

    #[test]
    fn service_cidrs_may_be_equal() {
        assert_eq!(verdict("b", "10.2.0.0/16", "10.96.0.0/16", MEMBERS_MAX - 1), "");
    }

    #[test]
    fn a_pod_cidr_may_not_contain_a_node() {
        let (pod_cidrs, service_cidrs) = ("10.2.0.0/16".parse().unwrap(), "10.96.0.0/16".parse().unwrap());
        let request = Request {
            name: "c".to_owned(),
            pod_cidrs,
            service_cidrs,
            secret: String::new(),
            is_member: false,
        };
        for (address, is_refused) in [("10.2.0.7", true), ("::ffff:10.2.0.7", true), ("10.3.0.7", false)] {
            let result = check_nodes(&request, &[("b".to_owned(), address.parse().unwrap())]);
            assert_eq!(result.is_err_and(|why| why.contains("the member b")), is_refused, "{address}");
        }
    }

    #[test]
    fn a_rejection_includes_the_reason_and_remedy() {
        for (name, pods, services, members, expected) in [
            ("a", "10.2.0.0/16", "10.96.0.0/16", 1, "clusterset remove a"),
            ("B,c", "10.2.0.0/16", "10.96.0.0/16", 1, "DNS label"),
            ("b", "10.2.0.0/16", "10.96.0.0/16", MEMBERS_MAX, "has the maximum"),
            ("b", "10.255.4.0/24", "10.96.0.0/16", 1, "--cluster-cidr, for IPv4 such as 10.254.0.0/16"),
            ("b", "10.252.0.0/14", "10.96.0.0/16", 1, "such as 10.251.0.0/16"),
            ("b", "10.2.0.0/16,fd00:1::/48", "10.96.0.0/16", 1, "pod CIDR fd00:1::/56 of the member a"),
            ("b", "10.96.0.0/20", "10.97.0.0/16", 1, "with the service CIDR 10.96.0.0/16"),
            ("b", "10.2.0.0/16", "10.255.0.0/20", 1, "another --service-cidr"),
            ("b", "128.0.0.0/2", "10.96.0.0/16", 1, "too wide"),
            ("b", "169.0.0.0/8", "10.96.0.0/16", 1, "reserved range 169.254.0.0/16"),
            ("b", "10.2.0.0/16,fe80::/64", "10.96.0.0/16", 1, "reserved range fe80::/10"),
            ("b", "192.168.0.0/16", "10.96.0.0/16", 1, "the hub's address"),
        ] {
            let result = verdict(name, pods, services, members);
            assert!(result.contains(expected), "{name} {pods} {services}: {result}");
        }
    }
}
