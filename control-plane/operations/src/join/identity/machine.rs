//! Prevents two machines from running as the same node or server, for example after a VM is cloned.
//!
//! A data directory holds credentials, so its `machine.json` records a fingerprint of the machine that owns
//! it. A machine with a copy of the directory refuses to start. If the directory was moved instead, the new
//! machine can become its owner and take over the existing Node object.

use std::{
    io,
    net::{IpAddr, SocketAddr, TcpStream},
    path::Path,
    time::Duration,
};

use client::{Client, error::chain, protected::HEARTBEATS};
use k8s_openapi::api::{coordination::v1::Lease, core::v1::Node};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tracing::{info, warn};

use super::{
    GENERATION, Mismatch,
    fingerprint::{Comparison, Fingerprint},
};
use crate::{
    files::{self, FileError, write_json},
    join::{Error, SERVER_PORT, address},
};

pub(super) const FILE: &str = "machine.json";
/// The default server and agent ports, which firewalls between cluster machines leave open.
const PORTS: [u16; 2] = [SERVER_PORT, api::listeners::AGENT.port];
/// Connect timeout for each probed port.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to watch a Node's Lease for renewals before taking the Node over. A running agent renews it twice
/// in this time.
const LEASE_SILENCE: Duration = Duration::from_secs(25);

/// Contents of `machine.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Record {
    owner: Fingerprint,
    /// The value of the Node's [`GENERATION`] annotation when the machine that owns this data directory took
    /// the Node over.
    pub(super) generation: u64,
    /// Whether this data directory is known to be a copy, because its original machine was seen running.
    /// Without this flag, the copy would take over the Node when the original reboots.
    is_copy: bool,
    /// Whether `machine.json` could not be parsed, so the owner's fingerprint is lost. The directory is then
    /// treated as possibly moved: before claiming it, this machine checks that no machine responds at the
    /// previous address and, for a node, that no other agent is renewing the Node's Lease.
    is_owner_unknown: bool,
    /// The machine on which [`adopt`] was run. Cleared once that machine becomes the owner.
    adopted_by: Option<Fingerprint>,
}

/// Whether a machine owns a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ownership {
    Owner,
    /// The directory may have been moved to this machine.
    Unconfirmed,
    /// The operator has confirmed that the directory moved here.
    Adopted,
    Foreign,
}

impl Record {
    /// Reads the record. If the file is missing, any machine may claim the directory.
    pub(super) fn read(data_dir: &Path) -> Result<Self, Error> {
        match files::read(&data_dir.join(FILE)) {
            Err(why) if why.source.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            json => Ok(api::json::from_slice(&json?)
                .unwrap_or_else(|_| Self { is_owner_unknown: true, ..Self::default() })),
        }
    }

    fn write(&self, data_dir: &Path) -> Result<(), FileError> {
        write_json(&data_dir.join(FILE), self)
    }

    fn ownership(&self, machine: &Fingerprint) -> Ownership {
        if self.adopted_by.as_ref().is_some_and(|by| by.compare(machine) == Comparison::Same) {
            return Ownership::Adopted;
        }
        let comparison =
            if self.is_owner_unknown { Comparison::Inconclusive } else { self.owner.compare(machine) };
        match comparison {
            Comparison::Same => Ownership::Owner,
            Comparison::Inconclusive if !self.is_copy => Ownership::Unconfirmed,
            Comparison::Inconclusive | Comparison::Different => Ownership::Foreign,
        }
    }

    fn of_this_machine(generation: u64) -> Self {
        Self { owner: Fingerprint::of_this_machine(), generation, ..Self::default() }
    }

    /// Records this machine as the owner. Errors are only logged, because startup must succeed even on a full
    /// disk.
    fn bind(&self, data_dir: &Path) {
        let bound = Self::of_this_machine(self.generation);
        if bound != *self
            && let Err(why) = bound.write(data_dir)
        {
            warn!(error = chain(&why), "cannot record which machine owns the data directory");
        }
    }

    fn mark_as_copy(self, data_dir: &Path) -> Error {
        match (Self { is_copy: true, adopted_by: None, ..self }).write(data_dir) {
            Ok(()) => Mismatch::OtherMachine(data_dir.to_owned()).into(),
            Err(why) => why.into(),
        }
    }
}

/// Binds a server's data directory to this machine, or fails if it belongs to another. May block for a few
/// seconds.
///
/// `kontiki server` calls this function. An embedded server does not call it automatically, because the
/// volume with its data directory may move between machines.
pub fn check_server(data_dir: &Path) -> Result<(), Error> {
    if check(data_dir)? != Ownership::Owner {
        Record::read(data_dir)?.bind(data_dir);
    }
    Ok(())
}

/// Returns the mismatch that would prevent this machine from starting with the directory, if any. Has no side
/// effects.
pub fn diagnose(data_dir: &Path) -> Option<Mismatch> {
    (ownership(data_dir)? == Ownership::Foreign).then(|| Mismatch::OtherMachine(data_dir.to_owned()))
}

/// Returns whether the directory's credentials may still be in use on another machine. Has no side effects.
pub fn is_from_another_machine(data_dir: &Path) -> bool {
    ownership(data_dir).is_some_and(|ownership| ownership != Ownership::Owner)
}

/// Declares that this machine replaces the data directory's original machine. Takes effect on the next start,
/// and deletes no data.
///
/// Without `force`, fails if Kontiki responds at the previous address. Returns false if no server or node has
/// used the directory.
pub fn adopt(data_dir: &Path, force: bool) -> Result<bool, Error> {
    if !data_dir.join(FILE).exists() {
        return Ok(false);
    }
    let former = address::previous_address(data_dir)?.filter(|_| !force);
    if let Some(former) = former.filter(|former| probe(*former).any(|connected| connected.is_ok())) {
        return Err(Mismatch::OriginalAnswers(former).into());
    }
    let record = Record::read(data_dir)?;
    Record { adopted_by: Some(Fingerprint::of_this_machine()), ..record }.write(data_dir)?;
    Ok(true)
}

/// Checks ownership without contacting the API server. Never returns [`Ownership::Foreign`].
pub(crate) fn check(data_dir: &Path) -> Result<Ownership, Error> {
    let record = Record::read(data_dir)?;
    let ownership = record.ownership(&Fingerprint::of_this_machine());
    match ownership {
        Ownership::Foreign => return Err(Mismatch::OtherMachine(data_dir.to_owned()).into()),
        Ownership::Unconfirmed if address::previous_address(data_dir)?.is_some_and(is_switched_on) => {
            return Err(record.mark_as_copy(data_dir));
        }
        Ownership::Owner => record.bind(data_dir),
        Ownership::Unconfirmed | Ownership::Adopted => {}
    }
    Ok(ownership)
}

/// Transfers a Node to this machine, unless another agent is renewing its Lease. Does not depend on
/// synchronized clocks.
pub(crate) async fn take_over(
    api: &Client,
    data_dir: &Path,
    name: &str,
    ownership: Ownership,
) -> Result<(), Error> {
    info!(node = name, "the machine has changed; checking that no other agent runs this node");
    let record = Record::read(data_dir)?;
    let before = last_renewal(api, name).await?;
    tokio::time::sleep(LEASE_SILENCE).await;
    if last_renewal(api, name).await?.is_some_and(|renewed| Some(renewed) != before) {
        return Err(record.mark_as_copy(data_dir));
    }
    let node = api.all::<Node>().get_opt(name).await?;
    let current = node.as_ref().map_or(0, generation);
    if current > record.generation && ownership != Ownership::Adopted {
        return Err(record.mark_as_copy(data_dir));
    }
    let next = current.max(record.generation).saturating_add(1);
    if let Some(node) = node {
        // Use a conditional update, so that if several machines have copies of the data directory, only one
        // takes over the Node.
        api.merge_if_unchanged(&node, json!({"metadata": {"annotations": {GENERATION: next.to_string()}}}))
            .await?;
    }
    Ok(Record::of_this_machine(next).write(data_dir)?)
}

pub(super) fn generation(node: &Node) -> u64 {
    node.metadata.annotations.as_ref().and_then(|all| all.get(GENERATION)?.parse().ok()).unwrap_or(0)
}

async fn last_renewal(api: &Client, name: &str) -> Result<Option<jiff::Timestamp>, client::Error> {
    let lease = api.find_protected::<Lease>(&HEARTBEATS, HEARTBEATS.namespace, name).await?;
    Ok(lease.and_then(|lease| Some(lease.spec.as_ref()?.renew_time.as_ref()?.0)))
}

pub(super) fn ownership(data_dir: &Path) -> Option<Ownership> {
    Some(Record::read(data_dir).ok()?.ownership(&Fingerprint::of_this_machine()))
}

/// Whether a machine is running at `address`. A refused connection counts, because containers keep running
/// while their agent is stopped.
fn is_switched_on(address: IpAddr) -> bool {
    probe(address)
        .any(|connected| connected.err().is_none_or(|why| why.kind() == io::ErrorKind::ConnectionRefused))
}

fn probe(address: IpAddr) -> impl Iterator<Item = io::Result<TcpStream>> {
    PORTS
        .into_iter()
        .map(move |port| TcpStream::connect_timeout(&SocketAddr::new(address, port), PROBE_TIMEOUT))
}

#[cfg(test)]
mod tests {
    use super::{Ownership::*, *};
    use crate::identity::{guard::tests::cluster, verify};

    #[test]
    fn a_copy_stays_refused_until_it_is_adopted() {
        for (machine, is_copy, adopted_by, expected) in [
            ("i//a", true, None, Owner),
            ("i//b", false, None, Unconfirmed),
            ("i//b", true, None, Foreign),
            ("j//b", false, None, Foreign),
            ("j//b", true, Some("j//b"), Adopted),
            ("j//c", true, Some("j//b"), Foreign),
        ] {
            let (owner, adopted_by) = (Fingerprint::parse("i//a"), adopted_by.map(Fingerprint::parse));
            let record = Record { owner, is_copy, adopted_by, ..Record::default() };
            assert_eq!(record.ownership(&Fingerprint::parse(machine)), expected, "{machine} {record:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_machine_at_a_time_is_the_node() {
        let api = cluster().await;
        let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let [original, moved, clone] = dirs.each_ref().map(tempfile::TempDir::path);
        let heartbeat = async {
            tokio::time::sleep(LEASE_SILENCE / 2).await;
            let lease = json!({"metadata": {"namespace": "kube-node-lease", "name": "n1"},
                "spec": {"renewTime": "2001-01-01T00:00:00.000000Z"}});
            api.create::<Lease>(&serde_json::from_value(lease).unwrap()).await.unwrap();
        };
        let (outcome, ()) = tokio::join!(take_over(&api, clone, "n1", Adopted), heartbeat);
        assert!(outcome.is_err() && Record::read(clone).unwrap().is_copy);
        verify(&api, original, "n1").await.unwrap();

        take_over(&api, moved, "n1", Unconfirmed).await.unwrap();
        verify(&api, moved, "n1").await.unwrap();
        crate::identity::reset(moved).unwrap();
        verify(&api, moved, "n1").await.expect("a node that has moved can rejoin");
        assert!(matches!(verify(&api, original, "n1").await, Err(Error::Identity(Mismatch::Superseded(_)))));
        take_over(&api, clone, "n1", Unconfirmed).await.unwrap_err();

        take_over(&api, original, "n1", Adopted).await.unwrap();
        verify(&api, original, "n1").await.unwrap();
        verify(&api, moved, "n1").await.unwrap_err();
    }

    #[test]
    fn a_damaged_record_is_repaired_unless_the_original_is_seen() {
        for is_copy in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            std::fs::write(dir.path().join(FILE), b"{\xff").unwrap();
            assert_eq!(check(dir.path()).unwrap(), Unconfirmed);
            if is_copy {
                Record::read(dir.path()).unwrap().mark_as_copy(dir.path());
            }
            assert_eq!(check_server(dir.path()).is_err(), is_copy);
            assert_eq!(is_from_another_machine(dir.path()), is_copy);
        }
    }
}
