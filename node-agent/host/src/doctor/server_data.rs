//! Checks that this machine's servers still have their data and that the other servers accept their keys.

use std::path::Path;

use client::error::chain;
use operations::{
    backup::{fence, probe::is_rejected},
    lineage::{self, Start},
};

use super::{Fault, Finding, Skip, Subject, Verdict, probe};
use crate::{config::Role, install::LEFT};

const RESET: &str = "kontiki reset-server --join ADDRESS --token TOKEN   # sets this server's store aside, and replaces its member";
const RESTORE: &str = "`kontiki restore LOCATION --key-file FILE`, which loses the changes since the backup";
const MOUNT: &str = "mount --all && systemctl restart --no-block kontiki   # if its disk is not mounted";

pub(super) fn check(subject: &Subject) -> Result<Verdict, Skip> {
    subject.has_cluster().and(subject.has(Role::Server))?;
    let mut findings = Vec::new();
    if let Some(local) = &subject.local {
        for server in &local.cluster.servers {
            let dir = local.layout.server(&server.name).join("data");
            findings.extend(examine(&dir, &local.layout.pki(), local.cluster.servers.len() > 1)?);
        }
    } else {
        let dir = subject.config.data_dir(Role::Server);
        let has_peers = subject.config.get("join").or(subject.config.get("peer")).is_some();
        let removed = || {
            (dir.join(LEFT).exists() || is_unlisted(subject))
                .then(|| Finding::new("This server is not a member of its cluster", RESET))
        };
        findings.extend(examine(&dir, &dir.join("pki"), has_peers)?.or_else(removed));
    }
    Ok(Verdict::new("nothing is missing", findings.into_iter().map(|finding| finding.of(Fault::Disk))))
}

/// Whether this machine's server is down and missing from the store's member list. False if that list is
/// empty.
fn is_unlisted(subject: &Subject) -> bool {
    let (Ok(status), Some(name)) = (subject.status(), subject.config.text("name")) else { return false };
    let members: Vec<_> = status.servers.iter().filter_map(|server| server.member.as_ref()).collect();
    let is_down =
        status.roles.iter().any(|process| process.role == Role::Server && process.problem.is_some());
    is_down && !members.is_empty() && members.iter().all(|member| member.name != name)
}

fn examine(dir: &Path, keys: &Path, has_peers: bool) -> Result<Option<Finding>, Skip> {
    if dir.join("tls/store-client.crt").exists() {
        // With an external store, the server has no local store data to check.
        return Ok(None);
    }
    if let Err(why) = fence::check_marker(dir) {
        return Ok(Some(Finding::new(chain(&why), RESET)));
    }
    if let Ok(detail) = std::fs::read_to_string(lineage::store_layout(dir).damage_marker()) {
        let remedy = format!("{RESET}. Only if no other server is left: {RESTORE}");
        return Ok(Some(Finding::new(format!("This server's store is unusable: {}", detail.trim()), remedy)));
    }
    Ok(match lineage::decide(dir, has_peers) {
        Err(lineage::Error::File(why)) => return Err(why.into()),
        Err(why) => {
            Some(Finding::new(chain(&why), format!("{MOUNT}. Only if no server has the data: {RESTORE}")))
        }
        Ok(Start::Found) => None,
        Ok(Start::Join(_)) => Some(Finding::new(
            format!(
                "{} has no store, and needs a majority of the other servers to get the data",
                dir.display()
            ),
            format!(
                "{MOUNT}. Otherwise start the other servers, and if this persists: {RESET}. Only if they are lost: {RESTORE}"
            ),
        )),
        Ok(Start::Resume(peers)) => {
            let peers: Vec<String> = peers.into_iter().collect();
            probe::wait(is_rejected(keys, &peers))?.unwrap_or(false).then(|| {
                Finding::new(
                    "TLS with the other servers fails: this server has missed a CA rotation, for \
                     example because its disk was reverted",
                    format!("{RESET}; only if the clocks agree, and the cluster works without this server"),
                )
            })
        }
    })
}
