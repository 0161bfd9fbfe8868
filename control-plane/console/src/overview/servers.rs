//! Control plane state that is not in API objects: store members, certificates and backups.

use std::collections::HashMap;

use apiserver::pki::Validity;
use jiff::Timestamp;
use serde::Serialize;

use super::{
    limits::LAG_ENTRIES_MAX,
    problem::{Problem, Reference, Severity},
};

/// The control plane state as seen by one server.
#[derive(Clone, Debug, Default)]
pub struct ControlPlane {
    /// The name of this server.
    pub server: String,
    /// The store members. Empty with an external store.
    pub servers: Vec<Server>,
    /// Whether the store is rejecting writes because it is out of space.
    pub is_store_full: bool,
    /// File name and validity period of each certificate that this server uses.
    pub certificates: Vec<(String, Validity)>,
    /// This server's backup status, if it takes backups.
    pub backup: Option<Backup>,
    /// What is wrong with the location of volume backups.
    pub location_faults: Vec<String>,
    /// The local volumes that can be backed up, by the name of their PersistentVolume.
    pub volumes: HashMap<String, Volume>,
}

/// The protection of a local volume.
#[derive(Clone, Debug, Default)]
pub struct Volume {
    /// Why the volume would not survive the loss of its machine.
    pub unprotected: Option<String>,
    /// The error of its latest operation.
    pub failure: Option<String>,
}

/// A member of the store.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Server {
    /// The member name.
    pub name: String,
    /// Whether this member is the leader.
    pub leads: bool,
    /// Whether this member is a voter.
    pub votes: bool,
    /// Whether this member is responding to the leader, or `None` until the leader has reported it.
    pub answers: Option<bool>,
    /// The number of log entries by which this member lags the leader, if it is responding.
    pub lag: Option<u64>,
}

/// A server's backup status.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Backup {
    /// The time of the last successful backup.
    pub last: Option<Timestamp>,
    /// Why the last attempt failed, if it did.
    pub failure: Option<String>,
    /// Whether a scheduled backup was missed.
    pub is_overdue: bool,
}

/// Returns the problems of the control plane.
pub(super) fn problems(plane: &ControlPlane, now: Timestamp) -> Vec<Problem> {
    let critical = |reason, summary: &str| Problem::of_server(Severity::Critical, reason, summary.to_owned());
    let warning = |reason, summary| Problem::of_server(Severity::Warning, reason, summary);
    let (own, mut problems) = (&plane.server, Vec::new());
    if !plane.servers.is_empty() && !plane.servers.iter().any(|server| server.leads) {
        let cause = format!("{own} cannot reach a quorum. Writes fail, and this page may be out of date.");
        problems.push(critical("NoLeader", "The servers have no leader.").because(&cause));
    }
    if plane.is_store_full {
        let cause =
            format!("The disk on {own} is full. Writes resume automatically when space is available.");
        problems.push(critical("DiskFull", "The store is rejecting writes.").because(&cause));
    }
    let voters = plane.servers.iter().filter(|server| server.votes);
    let (all, left) = (voters.clone().count(), voters.filter(|server| server.answers != Some(false)).count());
    for Server { name, answers, lag, .. } in &plane.servers {
        if *answers == Some(false) {
            let cause = format!("{left} of {all} servers are available; a quorum requires {}.", all / 2 + 1);
            problems
                .push(critical("ServerDown", &format!("Server {name} is not responding.")).because(&cause));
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
        let cause = backup.failure.as_deref().unwrap_or("Run `kontiki backup now` to create one.");
        problems.push(warning("BackupMissing", format!("Server {own} {state}.")).because(cause));
    }
    for fault in &plane.location_faults {
        problems.push(
            warning("BackupLocation", "The backup location is unhealthy.".to_owned())
                .because(&format!("Error: {fault}")),
        );
    }
    problems
}

/// Reports the certificate in a Secret if it is invalid or expires soon.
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
    fn each_control_plane_fault_has_a_summary() {
        let server =
            |name: &str| Server { name: name.into(), leads: name == "a", votes: true, ..Server::default() };
        let healthy = ControlPlane {
            server: "a".into(),
            servers: vec![server("a"), server("b"), server("c")],
            is_store_full: false,
            certificates: vec![("ca.crt".into(), Validity { from_s: 0, until_s: 2_000_000 })],
            backup: Some(Backup::default()),
            ..ControlPlane::default()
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
        check(|it| it.servers[1].answers = Some(false), "Server b is not responding.");
        check(|it| it.servers[2].lag = Some(9000), "Server c is 9000 log entries behind the leader.");
        check(|it| it.location_faults.push("full".into()), "The backup location is unhealthy.");
        check(|it| it.is_store_full = true, "The store is rejecting writes.");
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
