//! Updates a server's peer URL in the store membership after its address changes.
//!
//! Until the peer URL is updated, the leader cannot reach this server. The server therefore cannot write, and
//! must request the update through another server.

use std::{net::SocketAddr, time::Duration};

use apiserver::membership::{self, Membership as _};
use client::error::chain;
use http::Method;
use serde::de::IgnoredAny;
use tokio::time::timeout;
use tracing::{info, warn};

use super::{
    Admin,
    invitation::host_and_port,
    membership::{Members, identity},
};

/// Interval between membership checks and update attempts.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Request timeout per server. Longer than an election.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);

/// An error changing the peer URL.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Credentials(#[from] super::Error),
    #[error(transparent)]
    Refused(#[from] api::Status),
    #[error(
        "a majority of the servers must be running at their registered addresses; specify one with \
         --join if it has moved too ({})",
        .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    )]
    NoMajority(Vec<crate::http::Error>),
}

/// Keeps this member's peer URL up to date. All servers serve the API on `port`. Never returns.
pub async fn maintain(members: Members, port: u16) {
    let Some(url) = members.options.peer_url() else { return std::future::pending().await };
    let (mut had_leader, mut reported) = (true, None);
    loop {
        let (cluster, id) = (members.member.cluster_id(), members.member.member_id());
        // Use the local membership, because a member that has moved cannot catch up until its URL is updated.
        let mut others = members.member.raft().status().members;
        let own = others.remove(&id);
        let is_wrong = own.as_ref().is_some_and(|(member, _)| member.peer_url != url);
        let has_leader = members.member.leadership_now().leader.is_some();
        // Also request the update if this member has no leader, because its local membership data may then
        // lack a change to its own peer URL.
        if is_wrong || !(has_leader || had_leader || own.is_none()) {
            let others = others.values().filter_map(|(member, _)| api_address(&member.peer_url, port));
            let joined = members.options.join_address.as_deref().map(host_and_port);
            let servers: Vec<String> = joined.into_iter().chain(others).collect();
            match request(&members, &servers, &identity(cluster, id.0), &url).await.map_err(|why| chain(&why))
            {
                Ok(()) if is_wrong => {
                    info!(peer_url = url, "registered the new address of this server")
                }
                Err(why) if is_wrong && reported.as_ref() != Some(&why) => {
                    warn!(peer_url = url, error = why, "cannot register the new address of this server yet");
                    reported = Some(why);
                }
                Ok(()) | Err(_) => {}
            }
        }
        had_leader = has_leader;
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Sends the update to the other servers, then tries locally in case this server is the leader or the only
/// member.
async fn request(members: &Members, servers: &[String], identity: &str, url: &str) -> Result<(), Error> {
    let path = membership::update_path(&members.options.name, identity, url);
    let mut failures = Vec::new();
    for server in servers {
        let admin = Admin::at(&members.options.pki_dir, server.clone(), "kontiki-server")?;
        match timeout(ATTEMPT_TIMEOUT, admin.request_json::<IgnoredAny>(Method::PUT, &path)).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(why)) => failures.push(why),
            Err(_) => failures.push(crate::http::Error::timeout(server)),
        }
    }
    match timeout(ATTEMPT_TIMEOUT, members.update(identity, url)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(why)) if failures.is_empty() => Err(why.into()),
        Ok(Err(_)) | Err(_) => Err(Error::NoMajority(failures)),
    }
}

/// Returns the API address of the server with this peer URL.
fn api_address(peer_url: &str, port: u16) -> Option<String> {
    Some(format!("{}:{port}", peer_url.parse::<http::Uri>().ok()?.host()?))
}

/// Parses the socket address from a peer URL. Returns `None` if the URL uses a host name.
pub(super) fn socket_address(peer_url: &str) -> Option<SocketAddr> {
    peer_url.strip_prefix("https://")?.parse().ok()
}
