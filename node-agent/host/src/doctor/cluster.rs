//! Cluster health checks, from this machine's point of view.

use client::error::chain;
use kontiki::store::clock::now_unix_ms;
use operations::{
    http::Error::Refused,
    rotation::{Key, Overview, Request},
    upgrade::Phase,
};
use serde::Deserialize;

use super::{Finding, JOURNAL, Skip, Subject, Verdict, probe};
use crate::{
    config::Role,
    service::settings,
    status::{self, Server, State},
};

/// Maximum number of nodes that are reported individually.
const NODE_FINDINGS_MAX: usize = 10;

pub(super) fn servers(subject: &Subject) -> Result<Verdict, Skip> {
    let status = subject.status()?;
    if status.servers.is_empty() {
        return Err(Skip::Status { errors: status.errors.clone() });
    }
    let mut findings: Vec<Finding> = status.servers.iter().filter_map(server_finding).collect();
    if let Some(address) = status.virtual_ip.filter(|_| !status.virtual_ip_answers) {
        let problem = format!("No server responds at the virtual IP {address}");
        findings.push(Finding::new(problem, format!("{JOURNAL}   # on the leader, see `kontiki status`")));
    }
    Ok(Verdict::new(format!("{0} of {0} ready", status.servers.len()), findings))
}

fn server_finding(Server { member, address, state }: &Server) -> Option<Finding> {
    let name =
        member.as_ref().map_or_else(|| address.clone(), |member| format!("{} ({address})", member.name));
    let is_own = address.starts_with("127.0.0.1:");
    let (problem, remedy) = match state {
        State::Ready => return None,
        State::NoSpace => (
            "rejects writes: its store is out of space (alarm NOSPACE)".to_owned(),
            "df -h   # on that server: free or add disk space, and writes resume; do not delete the store's files".to_owned(),
        ),
        State::NotReady => (
            "is not ready: it needs a majority of the servers and a working disk".to_owned(),
            "kontiki status   # start the stopped servers; if a majority is permanently lost: kontiki restore --from-survivor"
                .to_owned(),
        ),
        State::Unreachable(why) if is_own => (format!("does not respond ({why})"), JOURNAL.to_owned()),
        State::PeerPortClosed => {
            let url = member.as_ref().map_or("", |member| member.peer_url.as_str());
            (
                format!("does not respond to other servers at {url}"),
                "nft list ruleset   # on both: open that port".to_owned(),
            )
        }
        State::WrongClock(why) => (
            format!("cannot be used, because a clock is wrong or a certificate has expired ({why})"),
            "timedatectl set-ntp true   # on both; Kontiki recovers once the clocks are correct".to_owned(),
        ),
        State::Untrusted(why) => (
            format!("rejects this machine's certificate, or has a certificate from another CA ({why})"),
            "kontiki install --join ADDRESS --token TOKEN   # if the clocks agree".to_owned(),
        ),
        State::Unreachable(why) => (
            format!("does not respond ({why}): it is down or blocked by a firewall"),
            "kontiki doctor   # on that server; if it has moved, here: kontiki install --join ADDRESS".to_owned(),
        ),
    };
    let server = if is_own { format!("This machine's server {name}") } else { format!("The server {name}") };
    Some(Finding::new(format!("{server} {problem}"), remedy))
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
    let mut findings = Vec::new();
    for node in nodes.iter().filter(|node| subject.config.has(Role::Server) || is_own(&node.name)) {
        let name = &node.name;
        if !node.ready {
            let remedy = match subject.local {
                Some(_) => JOURNAL.to_owned(),
                None => format!(
                    "kontiki doctor   # on {name}; if it is permanently lost: kubectl delete node {name}"
                ),
            };
            findings.push(Finding::new(format!("The node {name} is not ready"), remedy));
        } else if !node.pressures.is_empty() {
            let problem =
                format!("The node {name} has {} and is evicting pods", node.pressures.join(" and "));
            findings.push(Finding::new(problem, format!("kubectl describe node {name}")));
        }
    }
    if findings.len() > NODE_FINDINGS_MAX {
        let more = findings.split_off(NODE_FINDINGS_MAX - 1).len();
        findings.push(Finding::new(format!("{more} more nodes are not healthy"), "kubectl get nodes"));
    }
    let ready = nodes.iter().filter(|node| node.ready).count();
    Ok(Verdict::new(format!("{ready} of {} ready", nodes.len()), findings))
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
        problem.map(|problem| Finding::new(problem, "kontiki backup now")),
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
