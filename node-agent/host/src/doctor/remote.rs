//! Finds the cause of a fault on another machine, by asking its agent or by probing it.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use client::error::chain;
use operations::http::Error::Refused;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    Fault, Finding, Skip, Subject, Verdict,
    probe::{self, Contact, PING_BYTES, TARGETS_MAX},
};
use crate::{config::Role, status::Node};

/// Timeout for the checks that an agent runs for a server. It leaves the server time for its own probes.
pub(super) const CHECK_TIMEOUT: Duration = Duration::from_secs(22);
/// Timeout for an agent's response, which includes starting the command.
const RESPONSE_TIMEOUT: Duration = CHECK_TIMEOUT.saturating_add(Duration::from_secs(3));
/// Maximum number of findings that are accepted from one machine.
const FINDINGS_MAX: usize = 8;

/// A finding that an agent sends to a server. It has no remedy, because a node must not be able to suggest
/// commands to the cluster's administrator.
#[derive(Serialize, Deserialize)]
pub(super) struct Relayed {
    pub(super) problem: String,
    pub(super) fault: Fault,
}

/// Reports what the other nodes find wrong with their own machines. Unhealthy nodes are asked first.
pub(super) fn machines(subject: &Subject) -> Result<Verdict, Skip> {
    subject.installed().and(subject.has(Role::Server))?;
    let (api, access) = (subject.api()?, subject.access()?);
    let nodes = subject.status()?.nodes.iter().flatten();
    let mut nodes: Vec<&Node> = nodes.filter(|node| subject.other(&node.name).is_some()).collect();
    let total = nodes.len();
    nodes.sort_by_key(|node| node.ready && node.pressures.is_empty());
    nodes.truncate(TARGETS_MAX);
    let responses = probe::each(&nodes, |node| {
        // Do not wait for a machine that is off.
        if !node.ready && node.agent().is_none_or(|agent| probe::contact(agent) != Contact::Open) {
            return None;
        }
        let path = format!("/api/v1/nodes/{}/proxy/diagnosis", node.name);
        Some(probe::within(RESPONSE_TIMEOUT, access.get_slowly::<Vec<Value>>(api, &path)))
    });
    let (mut verdict, mut count) = (Verdict::new("", None), 0);
    for (Node { name, .. }, response) in nodes.iter().zip(responses) {
        let mut warn = |why: String| verdict.warnings.push(format!("{name} did not check itself: {why}"));
        match response {
            Some(Ok(Ok(relayed))) => {
                count += 1;
                verdict.findings.extend(findings(name, relayed));
            }
            // Earlier versions and kubelets do not have this endpoint.
            None | Some(Ok(Err(Refused { code: 404, .. }))) => {}
            Some(Ok(Err(why))) => warn(chain(&why)),
            Some(Err(why)) => warn(chain(&why)),
        }
    }
    Ok(Verdict { observed: format!("{count} of {total} other nodes checked themselves"), ..verdict })
}

/// Skips the faults that only a later version knows.
fn findings(name: &str, relayed: Vec<Value>) -> impl Iterator<Item = Finding> {
    let known = relayed.into_iter().filter_map(|it| api::json::from_value::<Relayed>(it).ok());
    known.take(FINDINGS_MAX).map(move |Relayed { problem, fault }| {
        let finding = Finding::new(format!("On {name}: {problem}"), format!("kontiki doctor   # on {name}"));
        finding.of(fault).on(Some(name))
    })
}

/// Probes a machine that does not serve at `address`, and returns the likely cause as a clause.
pub(super) fn cause(address: SocketAddr) -> String {
    let ip = address.ip();
    let (contact, responds_to_ping) =
        probe::both(|| probe::contact(address), || probe::ping(ip, ip, PING_BYTES).unwrap_or(false));
    let route = probe::ip(&["route", "get", &ip.to_string()]).unwrap_or_default();
    let claimants = probe::claimants(route["dev"].as_str().unwrap_or_default(), ip);
    explain(ip, address.port(), contact, responds_to_ping, &claimants)
}

fn explain(ip: IpAddr, port: u16, contact: Contact, responds_to_ping: bool, claimants: &[String]) -> String {
    match contact {
        _ if claimants.len() > 1 => format!("the MAC addresses {} all claim {ip}", claimants.join(" and ")),
        Contact::Open => {
            format!(
                "port {port} accepts connections, so the service is paused, hung or cut off from the servers"
            )
        }
        Contact::Refused => {
            format!(
                "the machine is up but refuses port {port}, so the service is stopped or keeps exiting, or a \
                 firewall rejects the port"
            )
        }
        Contact::Silent if responds_to_ping || !claimants.is_empty() => {
            format!("the machine is up, but a firewall drops port {port}")
        }
        Contact::Silent => format!(
            "the machine is down, a broken link or a firewall cuts it off, or it no longer has the address {ip}"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_way_a_machine_is_silent_names_the_cause() {
        let macs = ["a".to_owned(), "b".to_owned()];
        for (contact, responds_to_ping, claimants, expected) in [
            (Contact::Open, true, 1, "paused"),
            (Contact::Refused, true, 1, "stopped"),
            (Contact::Refused, true, 2, "a and b all claim 192.0.2.1"),
            (Contact::Silent, true, 0, "a firewall drops port 6443"),
            (Contact::Silent, false, 1, "a firewall drops port 6443"),
            (Contact::Silent, false, 0, "the machine is down"),
        ] {
            let cause = explain([192, 0, 2, 1].into(), 6443, contact, responds_to_ping, &macs[..claimants]);
            assert!(cause.contains(expected), "{cause}");
        }
    }

    #[test]
    fn a_node_reports_only_on_itself_and_suggests_no_command() {
        let relayed = vec![
            serde_json::json!({"problem": "new", "fault": "Unknown"}),
            serde_json::json!({"problem": "Full\n$ rm", "fault": "Disk", "machine": "s1", "remedy": "rm"}),
        ];
        let found: Vec<_> = findings("n1", relayed).map(|it| (it.problem, it.remedy, it.machine)).collect();
        assert_eq!(
            found,
            [("On n1: Full; $ rm".into(), "kontiki doctor   # on n1".into(), Some("n1".into()))]
        );
    }
}
