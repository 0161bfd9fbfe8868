//! Cluster health checks, from this machine's point of view.

use std::{collections::BTreeMap, net::SocketAddr};

use client::{error::chain, timers::PRESSURE_TRANSITION};
use kontiki::store::clock::now_unix_ms;
use operations::{
    http::Error::Refused,
    rotation::{Key, Overview, Request},
    upgrade::Phase,
};
use serde::Deserialize;
use serde_json::Value;

use super::{
    Fault, Finding, JOURNAL, Skip, Subject, Verdict,
    probe::{self, Contact},
    remote,
};
use crate::{
    config::Role,
    service::settings,
    status::{self, Node, Server, State},
};

/// Maximum number of nodes that are reported individually.
const NODE_FINDINGS_MAX: usize = 10;

const REJOIN_QUORUM: &str = "kontiki doctor   # on those servers: start them or, if they run, repair the network. \
    Only if a majority is permanently lost and powered off, see the book's page on disaster recovery";
const FIND_SERVER: &str =
    "kontiki doctor   # on that server; if it has moved, here: kontiki install --join ADDRESS";

pub(super) fn servers(subject: &Subject) -> Result<Verdict, Skip> {
    let status = subject.status()?;
    if status.servers.is_empty() {
        return Err(Skip::Status { errors: status.errors.clone() });
    }
    let is_own = |server: &&Server| machine(subject, status.name_of(server), &server.address).is_none();
    let (own, others): (Vec<&Server>, Vec<&Server>) = status.servers.iter().partition(is_own);
    if let Some(finding) = isolation(own.first().map(|own| &own.state), &others, probe::contact) {
        return Ok(Verdict::new("", [finding]));
    }
    let findings =
        probe::each(&status.servers, |server| server_finding(subject, status.name_of(server), server));
    let mut findings: Vec<Finding> = findings.into_iter().flatten().collect();
    if let Some(address) = status.virtual_ip.filter(|_| !status.virtual_ip_answers) {
        let leader = status.servers.iter().find_map(|server| server.member.as_ref().filter(|it| it.leads));
        let name = leader.map(|leader| leader.name.as_str());
        let remedy = format!("{JOURNAL}   # on the leader, {}", name.unwrap_or("see `kontiki status`"));
        let finding = Finding::new(format!("No server responds at the virtual IP {address}"), remedy);
        findings.push(finding.of(Fault::Server).on(name.and_then(|name| subject.other(name))));
    }
    Ok(Verdict::new(format!("{0} of {0} ready", status.servers.len()), findings))
}

/// Returns the name of a server's machine, unless it is this one.
fn machine<'a>(subject: &Subject, name: &'a str, address: &str) -> Option<&'a str> {
    subject.other(name).filter(|_| !address.starts_with("127.0.0.1:"))
}

/// Reports one cause if several servers are silent and none responds, instead of blaming each of them. `own`
/// is the state of this machine's server, if it has one.
fn isolation(own: Option<&State>, others: &[&Server], contact: fn(SocketAddr) -> Contact) -> Option<Finding> {
    let is_silent = |server: &&Server| server.address.parse().is_ok_and(|at| contact(at) == Contact::Silent);
    let is_isolated = others.len() > 1
        && !own.is_some_and(State::is_serving)
        && others.iter().all(|server| matches!(server.state, State::Unreachable(_)))
        && !probe::each(others, is_silent).contains(&false);
    let addresses: Vec<&str> = others.iter().map(|server| server.address.as_str()).collect();
    let (effect, remedy) = match own {
        Some(_) => ("This machine's server has no quorum, because it reaches no other", REJOIN_QUORUM),
        None => ("This machine reaches no server", FIND_SERVER),
    };
    let problem = format!(
        "{effect} ({}): they are down, or a firewall or a broken link cuts this machine off",
        addresses.join(", ")
    );
    is_isolated.then(|| Finding::new(problem, remedy).of(Fault::Quorum).on(addresses.first().copied()))
}

fn server_finding(
    subject: &Subject,
    name: &str,
    Server { member, address, state }: &Server,
) -> Option<Finding> {
    let machine = machine(subject, name, address);
    let (fault, problem, remedy) = match state {
        State::Ready => return None,
        State::NoSpace => (
            Fault::Server,
            "rejects writes: its store is out of space (alarm NOSPACE)".to_owned(),
            "df -h   # on that server: free or add disk space, and writes resume within seconds; do not delete the \
             store's files",
        ),
        State::NotReady => (
            Fault::Server,
            "is not ready: it needs a majority of the servers and a working disk".to_owned(),
            "kontiki status   # start the stopped servers. Only if a majority is permanently lost and powered off: \
             `kontiki restore --from-survivor` removes them, and loses the writes that the survivor lacks",
        ),
        State::Unreachable(why) if machine.is_none() => {
            (Fault::Server, format!("does not respond ({why})"), JOURNAL)
        }
        State::PeerPortClosed => (
            Fault::Quorum,
            format!("does not respond to other servers at {}", member.as_ref().map_or("", |it| &it.peer_url)),
            "kontiki doctor   # on that server; also open the port in any firewall between the servers",
        ),
        State::WrongClock(why) => (
            Fault::Validity,
            format!("cannot be used, because a clock is wrong or a certificate has expired ({why})"),
            "timedatectl set-ntp true   # on both; Kontiki recovers within a minute once the clocks are correct",
        ),
        State::Untrusted(why) => (
            Fault::Server,
            format!("rejects this machine's certificate, or has a certificate from another CA ({why})"),
            "kontiki install --join ADDRESS --token TOKEN   # if the clocks agree",
        ),
        State::Unreachable(why) => (
            if subject.api().is_ok() { Fault::Server } else { Fault::Quorum },
            format!("does not respond: {}", address.parse().map_or_else(|_| why.clone(), remote::cause)),
            FIND_SERVER,
        ),
    };
    let whose = if machine.is_none() { "This machine's" } else { "The" };
    let server = if name != address { format!("{name} ({address})") } else { address.clone() };
    Some(Finding::new(format!("{whose} server {server} {problem}"), remedy).of(fault).on(machine))
}

pub(super) fn settings(subject: &Subject) -> Result<Verdict, Skip> {
    subject.installed()?;
    match settings::check_files() {
        Ok(()) => {}
        Err(why @ settings::Error::Config(_)) => return Err(why.into()),
        Err(why) => return Ok(Verdict::new("", [Finding::new(chain(&why), "kontiki config show")])),
    }
    let differences = probe::wait(settings::differences(&subject.config, subject.api()?))??;
    let findings = differences.into_iter().map(|found| Finding::new(found.problem, found.remedy));
    Ok(Verdict::new("no differences from the cluster", findings))
}

/// Checks node health. A server reports on all nodes, and a node only on itself.
pub(super) fn nodes(subject: &Subject) -> Result<Verdict, Skip> {
    subject.api()?;
    let status = subject.status()?;
    let nodes = status.nodes.as_ref().ok_or_else(|| Skip::Status { errors: status.errors.clone() })?;
    let is_own = |name: &str| subject.node.as_ref().is_some_and(|own| own.name == name);
    let mut unhealthy: Vec<&Node> =
        nodes.iter().filter(|node| !node.ready || !node.pressures.is_empty()).collect();
    unhealthy.retain(|node| subject.config.has(Role::Server) || is_own(&node.name));
    let more = unhealthy.split_off(unhealthy.len().min(NODE_FINDINGS_MAX)).len();
    let mut findings =
        probe::each(&unhealthy, |node| node_finding(subject, node).on(subject.other(&node.name)));
    if more > 0 {
        findings.push(Finding::new(format!("{more} more nodes are not healthy"), "kubectl get nodes"));
    }
    let ready = nodes.iter().filter(|node| node.ready).count();
    Ok(Verdict::new(format!("{ready} of {} ready", nodes.len()), findings))
}

fn node_finding(subject: &Subject, node: &Node) -> Finding {
    let name = &node.name;
    if node.ready {
        let configured =
            subject.node.as_ref().and_then(|own| own.eviction_pressure_transition_period.clone());
        let period = configured.unwrap_or_else(|| format!("{} minutes", PRESSURE_TRANSITION.as_secs() / 60));
        let problem = format!(
            "The node {name} has {}, so it evicts pods and admits no new ones. If the shortage is over, wait: \
             the condition clears after {period}",
            node.pressures.join(" and ")
        );
        return Finding::new(problem, format!("kubectl describe node {name}")).of(Fault::Pressure);
    }
    let probed = || node.agent().filter(|_| subject.local.is_none()).map(remote::cause);
    let cause = node.reason.clone().or_else(probed).map(|cause| format!(": {cause}")).unwrap_or_default();
    let remedy = match subject.local {
        Some(_) => JOURNAL.to_owned(),
        None => format!(
            "kontiki doctor   # on {name}. Only if it is permanently lost: `kubectl delete node {name}` removes it"
        ),
    };
    Finding::new(format!("The node {name} is not ready{cause}"), remedy).of(Fault::Node)
}

/// Warns about mixed versions, which are supported during an upgrade.
pub(super) fn versions(subject: &Subject) -> Result<Verdict, Skip> {
    subject.api()?;
    let (status, access) = (subject.status()?, subject.access()?);
    let mut servers: Vec<&Server> = status.servers.iter().collect();
    servers.retain(|server| server.state.is_serving());
    let servers = probe::each(&servers, |server| {
        let response = probe::wait(access.get::<Value>(&server.address, "/version")).ok()?.ok()?;
        Some((format!("server {}", status.name_of(server)), response["gitVersion"].as_str()?.to_owned()))
    });
    let nodes =
        status.nodes.iter().flatten().map(|node| (format!("node {}", node.name), node.version.clone()));
    Ok(compare_versions(servers.into_iter().flatten().chain(nodes)))
}

/// Takes machines with their Kubernetes version strings, and ignores those that do not run Kontiki.
fn compare_versions(machines: impl Iterator<Item = (String, String)>) -> Verdict {
    let mut by_version: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (machine, version) in machines {
        if let Some((_, version)) = version.split_once("kontiki") {
            by_version.entry(version.to_owned()).or_default().push(machine);
        }
    }
    let versions = by_version.iter().map(|(version, machines)| {
        let (named, rest) = machines.split_at(machines.len().min(NODE_FINDINGS_MAX));
        let more = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
        format!("{version} on {}{more}", named.join(", "))
    });
    let mixed = format!("Machines run different versions: {}", versions.collect::<Vec<_>>().join("; "));
    let warnings = Vec::from_iter((by_version.len() > 1).then_some(mixed));
    Verdict { warnings, ..Verdict::new(by_version.into_keys().next().unwrap_or_default(), None) }
}

pub(super) fn backups(subject: &Subject) -> Result<Verdict, Skip> {
    subject.has(Role::Server)?;
    let backup = subject.status()?.backup.as_ref().ok_or(Skip::NoBackup)?;
    let last = backup.last.as_ref().map_or_else(
        || "no backup exists yet".to_owned(),
        |completed| format!("the last backup was created {}", status::age(completed)),
    );
    let problem = match &backup.failure {
        Some(why) => Some(format!("Backups to {} are failing ({why}), and {last}", backup.location)),
        None => backup.is_overdue(now_unix_ms()).then(|| format!("A backup is overdue: {last}")),
    };
    let schedule = if backup.interval_s == 0 { "; there is no schedule" } else { "" };
    Ok(Verdict::new(
        format!("{last}{schedule}"),
        problem.map(|problem| Finding::new(problem, "kontiki backup now").of(Fault::Backup)),
    ))
}

pub(super) fn upgrade(subject: &Subject) -> Result<Verdict, Skip> {
    subject.has(Role::Server)?;
    subject.api()?;
    let Some((phase, message)) = &subject.status()?.upgrade else { return Ok(Verdict::new("none", None)) };
    Ok(match phase {
        Phase::Finalized | Phase::RolledBack => Verdict::new(format!("the last upgrade is {phase:?}"), None),
        Phase::Upgraded => Verdict::new("done; run `kontiki upgrade --finalize` to finalize it", None),
        Phase::Preparing | Phase::Upgrading | Phase::RollingBack | Phase::Finalizing => {
            let problem = format!("An upgrade has not finished: it is {phase:?} ({message})");
            let can_return = matches!(phase, Phase::Preparing | Phase::Upgrading);
            let way_back = if can_return { "   # if it is stuck: kontiki upgrade --rollback" } else { "" };
            Verdict::new("", [Finding::new(problem, format!("kontiki upgrade --status{way_back}"))])
        }
    })
}

/// Reports an incomplete key rotation. A rotation makes progress only while `kontiki rotate` runs.
pub(super) fn rotation(subject: &Subject) -> Result<Verdict, Skip> {
    subject.has(Role::Server)?;
    let (api, access) = (subject.api()?, subject.access()?);
    for key in [Key::Ca, Key::ServiceAccountKey, Key::EncryptionKey] {
        let path = Request { key, may_begin: false, skipped_nodes: Vec::new(), is_urgent: false }.path();
        match probe::wait(access.get::<Overview>(api, &path))? {
            Ok(overview) if overview.phase.is_none() => break,
            Ok(_) => {
                let problem = format!("The rotation of the {key} is incomplete");
                return Ok(Verdict::new("", [Finding::new(problem, format!("kontiki rotate {key}"))]));
            }
            // The rotation in progress is for a different key, so go on to the next key.
            Err(Refused { code: 409, .. }) => {}
            Err(why) => return Err(why.into()),
        }
    }
    Ok(Verdict::new("none in progress", None))
}

/// The part of the web console's cluster overview that `kontiki doctor` prints.
#[derive(Deserialize)]
pub(super) struct Problems {
    problems: Vec<Problem>,
    more: bool,
}

#[derive(Deserialize)]
struct Problem {
    summary: String,
    cause: String,
}

/// Reports problems from the cluster overview as warnings only, because a tenant's mistake does not make this
/// machine unhealthy.
pub(super) fn overview(subject: &Subject) -> Result<Verdict, Skip> {
    subject.has(Role::Server)?;
    let (api, access) = (subject.api()?, subject.access()?);
    Ok(warnings(probe::wait(access.get::<Problems>(api, "/kontiki/v1/overview"))??))
}

pub(super) fn warnings(Problems { problems, more }: Problems) -> Verdict {
    let lines = problems.iter().map(|it| format!("{} {}", it.summary, it.cause).trim_end().to_owned());
    let more =
        more.then(|| "More problems: kubectl get --raw '/kontiki/v1/overview?namespace=NAME'".to_owned());
    Verdict { warnings: lines.chain(more).collect(), ..Verdict::new("no problems", None) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_is_isolated_only_if_all_of_several_servers_are_silent() {
        // The port stands for the server's behavior.
        let server = |port| Server {
            member: None,
            address: format!("192.0.2.1:{port}"),
            state: if port == 0 { State::Ready } else { State::Unreachable(String::new()) },
        };
        let contact = |at: SocketAddr| if at.port() == 1 { Contact::Refused } else { Contact::Silent };
        for (ports, expected) in [(&[2, 3][..], true), (&[2], false), (&[2, 1], false), (&[2, 0], false)] {
            let servers: Vec<Server> = ports.iter().copied().map(server).collect();
            let is_isolated = |own| isolation(own, &Vec::from_iter(&servers), contact).is_some();
            assert_eq!([None, Some(&State::NotReady)].map(is_isolated), [expected; 2], "{ports:?}");
            assert!(!is_isolated(Some(&State::Ready)), "{ports:?}");
        }
    }

    #[test]
    fn mixed_versions_are_a_warning() {
        let compare = |node: &str| {
            let all = [("server a", "v1.37.0+kontiki0.2.0"), ("node a", node), ("node kubelet", "v1.36.1")];
            let verdict =
                compare_versions(all.into_iter().map(|(name, version)| (name.into(), version.into())));
            assert!(verdict.findings.is_empty());
            verdict.warnings.concat()
        };
        assert_eq!(compare("v1.37.0-kontiki0.2.0"), "");
        let mixed = "Machines run different versions: 0.1.0 on node a; 0.2.0 on server a";
        assert_eq!(compare("v1.37.0-kontiki0.1.0"), mixed);
    }
}
