//! Changes the store membership in response to join and removal requests.

use std::{collections::BTreeMap, time::Duration};

use api::{Reason, Status};
use async_trait::async_trait;
use proto::etcd::etcdserverpb::{self as pb, cluster_client::ClusterClient};
use registry::Registry;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::{net::TcpStream, time::timeout};
use tonic::{Code, service::Routes};
use tracing::info;

use super::{
    Error,
    server::{ServerSummary, Servers},
};
use crate::{
    Peer, ServerOptions,
    files::{read_optional, write_private},
    pki::Pki,
    presence,
};

/// Connect timeout when probing a server's peer URL.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The response to a server that was added to the cluster.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct JoinResponse {
    /// Store members, including the new one.
    pub(super) peers: Vec<Peer>,
    pub(super) cluster_token: String,
    /// The contents of the files listed in [`Pki::FILES`].
    pub(super) keys: BTreeMap<String, String>,
    /// Whether the encryption-at-rest keys are in an operator-supplied file, which `keys` does not include.
    pub(super) has_own_encryption: bool,
}

impl JoinResponse {
    /// Writes the cluster's keys to the key directory of the new server.
    pub(super) fn install_keys(&self, options: &ServerOptions) -> Result<(), Error> {
        if self.has_own_encryption && !options.has_own_encryption {
            return Err(Error::NoEncryptionConfig);
        }
        for (name, text) in Pki::FILES.iter().filter_map(|name| Some((name, self.keys.get(*name)?))) {
            write_private(&options.pki_dir.join(name), text.as_bytes())?;
        }
        Ok(())
    }
}

/// Manages the store membership on behalf of one server.
#[derive(Clone)]
pub struct Members {
    /// Options of this server.
    pub options: ServerOptions,
    /// This server's registry.
    pub registry: Registry,
    /// This server's store member.
    pub member: store::Handle,
    /// In-process etcd API of the store member.
    pub store: Routes,
}

#[async_trait]
impl apiserver::membership::Membership for Members {
    async fn list(&self) -> Result<Value, Status> {
        let (members, leader) = (self.members().await?, self.member.leadership_now().leader.map(|id| id.0));
        let listed = members.into_iter().map(|member| ServerSummary {
            peer_url: member.peer_ur_ls.concat(),
            name: member.name,
            votes: !member.is_learner,
            leads: leader == Some(member.id),
        });
        let mut servers: Vec<ServerSummary> = listed.collect();
        servers.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(json!(Servers { servers, virtual_ip: self.options.virtual_ip }))
    }

    async fn add(&self, name: &str, peer_url: &str) -> Result<Value, Status> {
        let mut store = ClusterClient::new(self.store.clone());
        let Some(own_url) = self.options.peer_url().filter(|_| !self.has_loopback_peers()) else {
            return Err(conflict(
                "this server is not reachable from other machines: start it with --advertise".to_owned(),
            ));
        };
        let mut members = self.members().await?;
        if let Some(other) = occupant(&members, name, peer_url) {
            let is_running =
                other.id == self.member.member_id().0 || is_listening(&other.peer_ur_ls.concat()).await;
            return Err(conflict(occupied(other, peer_url, is_running)));
        }
        // The store adds a learner and requests its promotion in two writes. An earlier attempt may have been
        // interrupted between them, so replace its learner, which would never become a voter.
        if !is_new(&members, name, peer_url)?
            && let Some(at) = members.iter().position(|one| one.is_learner && one.peer_ur_ls == [peer_url])
        {
            let removal = pb::MemberRemoveRequest { id: members.remove(at).id };
            store.member_remove(removal).await.map_err(of_store)?;
        }
        if is_new(&members, name, peer_url)? {
            // A single-member cluster may have been created without a reachable peer URL.
            if matches!(members.as_slice(), [only] if only.peer_ur_ls != [own_url.as_str()]) {
                let moved =
                    pb::MemberUpdateRequest { id: self.member.member_id().0, peer_ur_ls: vec![own_url] };
                store.member_update(moved).await.map_err(of_store)?;
            }
            // The member becomes a voter only after catching up, so one that never starts does not affect the
            // quorum.
            let added = pb::MemberAddRequest { peer_ur_ls: vec![peer_url.to_owned()], ..Default::default() };
            store.member_add(added).await.map_err(of_store)?;
            info!(server = name, peer_url, "server is joining");
        }
        Ok(json!(self.admission(name, peer_url).await?))
    }

    async fn update(&self, member: &str, peer_url: &str) -> Result<(), Status> {
        let cluster = self.member.cluster_id();
        let found = self.members().await?.into_iter().find(|one| identity(cluster, one.id) == member);
        let Some(pb::Member { id, name, peer_ur_ls, .. }) = found else {
            let why = "that server is not a member of this cluster: run `kontiki reset-server` on it";
            return Err(Status::failure(Reason::NotFound, why));
        };
        let former = peer_ur_ls.concat();
        if former == peer_url {
            return Ok(());
        }
        let is_own = id == self.member.member_id().0 && self.options.peer_url().as_deref() == Some(peer_url);
        // A clone of a server's disk must not replace the running original.
        if !is_own && is_listening(&former).await {
            return Err(conflict(format!(
                "the server {name} is still running at {former}, so this machine has a copy of its data. Only if this \
                 machine replaces it, stop that server"
            )));
        }
        let moved = pb::MemberUpdateRequest { id, peer_ur_ls: vec![peer_url.to_owned()] };
        ClusterClient::new(self.store.clone()).member_update(moved).await.map_err(of_store)?;
        info!(server = name, former, peer_url, "a server has a new address");
        Ok(())
    }

    async fn remove(&self, name: Option<&str>) -> Result<String, Status> {
        let members = self.members().await?;
        let name = name.unwrap_or(&self.options.name);
        let id = removable(&members, name)?;
        // Delete the Lease first, because a server cannot write after removing itself. If the removal fails,
        // the server recreates its Lease. A store whose members have diverged rejects the deletion, and needs the
        // removal to recover.
        if !self.member.maintenance().is_cluster_corrupt() {
            presence::forget(&self.registry, name).await?;
        }
        let removal = pb::MemberRemoveRequest { id };
        ClusterClient::new(self.store.clone()).member_remove(removal).await.map_err(
            |failure| match failure.message().ends_with("unhealthy cluster") {
                true => Status::unavailable(format!(
                    "too few healthy servers would remain without {name}: start the servers that `kontiki \
                     status` shows as down, or remove them first"
                )),
                false => of_store(failure),
            },
        )?;
        info!(server = name, "a server was removed");
        Ok(name.to_owned())
    }
}

impl Members {
    /// Returns the response for a server whose member has been added.
    pub(super) async fn admission(&self, name: &str, peer_url: &str) -> Result<JoinResponse, Status> {
        let started = self.members().await?.into_iter().filter(|member| !member.name.is_empty());
        let mut peers: Vec<Peer> =
            started.map(|member| Peer { url: member.peer_ur_ls.concat(), name: member.name }).collect();
        peers.push(Peer { name: name.to_owned(), url: peer_url.to_owned() });
        let mut keys = BTreeMap::new();
        for file in Pki::FILES {
            let text = read_optional(&self.options.pki_dir.join(file)).map_err(Status::internal)?;
            keys.extend(text.map(|text| (file.to_owned(), text)));
        }
        let has_own_encryption = self.options.has_own_encryption;
        Ok(JoinResponse {
            peers,
            cluster_token: self.options.cluster_token.clone(),
            keys,
            has_own_encryption,
        })
    }

    async fn members(&self) -> Result<Vec<pb::Member>, Status> {
        let request = pb::MemberListRequest { linearizable: true };
        let listed = ClusterClient::new(self.store.clone()).member_list(request).await.map_err(of_store)?;
        let mut members = listed.into_inner().members;
        // The etcd API reports the requested role, but a new server votes only once it has caught up.
        let known = self.member.raft().status().members;
        for member in &mut members {
            member.is_learner = !known.iter().any(|(id, (_, votes))| id.0 == member.id && *votes);
        }
        Ok(members)
    }

    /// Whether the peer listener is on loopback, as with `kontiki up`.
    fn has_loopback_peers(&self) -> bool {
        self.options.listen_peer.is_some_and(|address| address.ip().is_loopback())
    }
}

/// Returns an identifier that distinguishes a member from a later one with the same name, and from members of
/// a restored cluster.
pub(super) fn identity(cluster: u64, member: u64) -> String {
    format!("{cluster:x}-{member:x}")
}

/// Whether a member must be added. A member that was added but never started has no name yet, and may repeat
/// its request.
fn is_new(members: &[pb::Member], name: &str, peer_url: &str) -> Result<bool, Status> {
    if !api::names::is_dns_subdomain(name) {
        return Err(Status::bad_request(format!("{name:?} is not a valid server name")));
    }
    Ok(!members.iter().any(|member| member.peer_ur_ls == [peer_url]))
}

/// Returns the started member that has this name or peer URL.
fn occupant<'a>(members: &'a [pb::Member], name: &str, peer_url: &str) -> Option<&'a pb::Member> {
    let mut started = members.iter().filter(|member| !member.name.is_empty());
    started.find(|member| member.name == name || member.peer_ur_ls == [peer_url])
}

/// Explains why a joining server cannot replace the member `other`. Never suggests removing a running server.
fn occupied(other: &pb::Member, peer_url: &str, is_running: bool) -> String {
    let (name, url) = (&other.name, other.peer_ur_ls.concat());
    let remedy = match url == peer_url {
        true => "use another address with --advertise",
        false => "choose another name with --name, or change this machine's host name",
    };
    if is_running {
        return format!("server {name} already exists at {url}: {remedy}");
    }
    format!(
        "server {name} already exists at {url}, but does not respond: {remedy}. Only if this machine replaces \
         that server, remove it with `kontiki leave --server-name {name}` on another server"
    )
}

async fn is_listening(peer_url: &str) -> bool {
    let probe = timeout(PROBE_TIMEOUT, TcpStream::connect(peer_url.trim_start_matches("https://")));
    probe.await.is_ok_and(|connected| connected.is_ok())
}

/// Returns the ID of the member with this name or peer URL (unstarted members have no name). Fails for the
/// last voter.
fn removable(members: &[pb::Member], name: &str) -> Result<u64, Status> {
    let Some(member) = members.iter().find(|member| member.name == name || member.peer_ur_ls == [name])
    else {
        let known = |member: &pb::Member| format!("{} ({})", member.name, member.peer_ur_ls.concat());
        let known: Vec<String> = members.iter().map(known).collect();
        return Err(Status::failure(
            Reason::NotFound,
            format!("there is no server {name}, only {}", known.join(", ")),
        ));
    };
    if members.iter().all(|other| other.id == member.id || other.is_learner) {
        return Err(conflict(format!("{name} is the last server of its cluster")));
    }
    Ok(member.id)
}

fn conflict(message: String) -> Status {
    Status::failure(Reason::Conflict, message)
}

fn of_store(failure: tonic::Status) -> Status {
    match failure.code() {
        Code::InvalidArgument => Status::bad_request(failure.message()),
        _ => Status::unavailable(failure.message()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members() -> Vec<pb::Member> {
        let member = |id, name: &str, url: &str| pb::Member {
            id,
            name: name.to_owned(),
            peer_ur_ls: vec![url.to_owned()],
            is_learner: name.is_empty(),
            ..pb::Member::default()
        };
        vec![member(1, "s1", "https://a:2380"), member(2, "", "https://b:2380")]
    }

    #[test]
    fn a_server_cannot_reuse_the_name_or_address_of_a_started_server() {
        let check = |name, url| is_new(&members(), name, url).map_err(|status| status.code);
        assert_eq!(check("s3", "https://c:2380"), Ok(true));
        assert_eq!(check("s2", "https://b:2380"), Ok(false));
        assert_eq!(check("S 3", "https://c:2380"), Err(400));
        let members = members();
        assert_eq!(occupant(&members, "s2", "https://b:2380"), None);
        for (name, url, flag) in [("s1", "https://c:2380", "--name"), ("s3", "https://a:2380", "--advertise")]
        {
            let [running, down] = [true, false]
                .map(|is_running| occupied(occupant(&members, name, url).unwrap(), url, is_running));
            assert!(running.contains(flag) && !running.contains("leave"), "{running}");
            assert!(down.find(flag).unwrap() < down.find("leave --server-name s1").unwrap(), "{down}");
        }
    }

    #[test]
    fn the_last_voter_cannot_be_removed() {
        let check = |name| removable(&members(), name).map_err(|status| status.code);
        assert_eq!(check("s1"), Err(409));
        assert_eq!(check("https://b:2380"), Ok(2));
        assert_eq!(check("s9"), Err(404));
    }
}
