//! What the objects do not say: the members of the store, certificates and backups.

use apiserver::pki::Validity;
use jiff::Timestamp;
use serde::Serialize;

use super::{
    limits::LAG_ENTRIES_MAX,
    problem::{Problem, Reference, Severity},
};

/// The state of the control plane, as one server knows it.
#[derive(Clone, Debug, Default)]
pub struct ControlPlane {
    /// The name of this server.
    pub server: String,
    /// The members of the store; none if the store is elsewhere.
    pub servers: Vec<Server>,
    /// Whether the store refuses writes for want of space.
    pub is_store_full: bool,
    /// The certificates that this server uses, each with the name of its file.
    pub certificates: Vec<(String, Validity)>,
    /// The backups of this server, if it makes any.
    pub backup: Option<Backup>,
}

/// A member of the store.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Server {
    /// Its name.
    pub name: String,
    /// Whether it leads.
    pub leads: bool,
    /// Whether it votes.
    pub votes: bool,
    /// Whether it answers the leader; `None` while the leader has not said so.
    pub answers: Option<bool>,
    /// Log entries that the leader has and it has not, if it answers.
    pub lag: Option<u64>,
}

/// How the backups of a server are doing.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Backup {
    /// When the last good one was made.
    pub last: Option<Timestamp>,
    /// Why the last attempt failed, if it did.
    pub failure: Option<String>,
    /// Whether one that was scheduled is missing.
    pub is_overdue: bool,
}

/// The rules for the control plane.
pub(super) fn problems(plane: &ControlPlane, now: Timestamp) -> Vec<Problem> {
    let critical = |reason, summary: &str| Problem::of_server(Severity::Critical, reason, summary.to_owned());
    let warning = |reason, summary| Problem::of_server(Severity::Warning, reason, summary);
    let (own, mut problems) = (&plane.server, Vec::new());
    if !plane.servers.is_empty() && !plane.servers.iter().any(|server| server.leads) {
        let cause =
            format!("{own} reaches no majority: nothing can be written, and this page may be out of date.");
        problems.push(critical("NoLeader", "The servers have no leader.").because(&cause));
    }
    if plane.is_store_full {
        let cause = format!("The disk of {own} is full. Writes go on by themselves when there is space.");
        problems.push(critical("DiskFull", "The store refuses writes.").because(&cause));
    }
    let voters = plane.servers.iter().filter(|server| server.votes);
    let (all, left) = (voters.clone().count(), voters.filter(|server| server.answers != Some(false)).count());
    for Server { name, answers, lag, .. } in &plane.servers {
        if *answers == Some(false) {
            let cause = format!("{left} of {all} servers are left; the cluster needs {}.", all / 2 + 1);
            problems.push(critical("ServerDown", &format!("Server {name} does not answer.")).because(&cause));
        } else if let Some(lag) = lag.filter(|lag| *lag > LAG_ENTRIES_MAX) {
            problems.push(warning(
                "ServerLags",
                format!("Server {name} is {lag} log entries behind the leader."),
            ));
        }
    }
    for (file, validity) in &plane.certificates {
        problems.extend(certificate(&format!("{file} of {own}"), *validity, now));
    }
    if let Some(backup) = plane.backup.as_ref().filter(|it| it.is_overdue || it.failure.is_some()) {
        let state = if backup.last.is_some() { "has missed a backup" } else { "has no backup" };
        let cause = backup.failure.as_deref().unwrap_or("`kontiki backup now` makes one.");
        problems.push(warning("BackupMissing", format!("Server {own} {state}.")).because(cause));
    }
    problems
}

/// The rule for the certificate in a Secret.
pub(super) fn secret(object: Reference, validity: Validity, now: Timestamp) -> Option<Problem> {
    let problem = certificate(&format!("in {object}"), validity, now)?;
    Some(Problem { sources: vec![object.kind.clone()], object: Some(object), ..problem })
}

fn certificate(name: &str, validity: Validity, now: Timestamp) -> Option<Problem> {
    let why = validity.check(now.as_second()).err()?;
    let is_valid = (validity.from_s..validity.until_s).contains(&now.as_second());
    let severity = if is_valid { Severity::Warning } else { Severity::Critical };
    Some(Problem::of_server(severity, "Certificate", format!("The certificate {name} {why}.")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_fault_of_the_control_plane_has_its_sentence() {
        let server =
            |name: &str| Server { name: name.into(), leads: name == "a", votes: true, ..Server::default() };
        let healthy = ControlPlane {
            server: "a".into(),
            servers: vec![server("a"), server("b"), server("c")],
            is_store_full: false,
            certificates: vec![("ca.crt".into(), Validity { from_s: 0, until_s: 2_000_000 })],
            backup: Some(Backup::default()),
        };
        let check = |change: fn(&mut ControlPlane), expected: &str| {
            let mut plane = healthy.clone();
            change(&mut plane);
            let found = problems(&plane, Timestamp::from_second(1_000_000).unwrap());
            assert_eq!(found.into_iter().map(|problem| problem.summary).collect::<String>(), expected);
        };
        check(|_| {}, "");
        check(|it| it.servers.clear(), "");
        check(|it| it.servers[0].leads = false, "The servers have no leader.");
        check(|it| it.servers[1].answers = Some(false), "Server b does not answer.");
        check(|it| it.servers[2].lag = Some(9000), "Server c is 9000 log entries behind the leader.");
        check(|it| it.is_store_full = true, "The store refuses writes.");
        check(
            |it| it.certificates[0].1.until_s = 1_007_200,
            "The certificate ca.crt of a expires in 2 hours.",
        );
        check(
            |it| it.backup = Some(Backup { is_overdue: true, ..Backup::default() }),
            "Server a has no backup.",
        );
    }
}
