//! `/kontiki/servers`: where servers are listed, join the cluster and are removed from it.
//!
//! The API server authenticates, authorizes and records these requests like all others. What they mean is known to
//! whoever owns the store and the keys, and implements [`Membership`].

use api::{Reason, Status};
use async_trait::async_trait;
use serde_json::{Value, json};

use crate::{
    context::Context,
    query::Query,
    reply::{self, Response},
};

/// The path. All parameters are in the query, where the audit log sees them.
pub const PATH: &str = "/kontiki/servers";

/// The path and query of a request about one server. Only a server that joins has a peer URL.
pub fn path(name: &str, peer_url: Option<&str>) -> String {
    let mut query = Query::default();
    query.push("name", name);
    if let Some(peer_url) = peer_url {
        query.push("peerUrl", peer_url);
    }
    format!("{PATH}?{}", query.encode())
}

/// The path and query of a request to change the peer URL of a server. `member` identifies its member of the store.
pub fn update_path(name: &str, member: &str, peer_url: &str) -> String {
    let mut query = Query::default();
    query.push("member", member);
    format!("{}&{}", path(name, Some(peer_url)), query.encode())
}

/// Changes which servers the cluster has.
#[async_trait]
pub trait Membership: Send + Sync {
    /// Says which servers there are, and which of them vote and lead.
    async fn list(&self) -> Result<Value, Status>;

    /// Adds a server whose member of the store will listen at `peer_url`, and answers what it needs to start.
    async fn add(&self, name: &str, peer_url: &str) -> Result<Value, Status>;

    /// Records that a member of the store listens at `peer_url` now.
    async fn update(&self, member: &str, peer_url: &str) -> Result<(), Status>;

    /// Removes a server, this one if no name is given, and answers its name.
    async fn remove(&self, name: Option<&str>) -> Result<String, Status>;
}

/// Answers a request to [`PATH`].
pub(crate) async fn serve(membership: &dyn Membership, context: &Context) -> Result<Response, Status> {
    let parameter = |key: &str| context.query.get(key).filter(|value| !value.is_empty());
    match (context.what.verb.as_str(), parameter("name"), parameter("peerUrl")) {
        ("get", ..) => Ok(reply::json(200, &membership.list().await?)),
        ("post", Some(name), Some(peer_url)) => Ok(reply::json(200, &membership.add(name, peer_url).await?)),
        ("post", ..) => Err(Status::bad_request("name and peerUrl are required")),
        ("put", _, peer_url) => {
            let given = parameter("member").zip(peer_url);
            let (member, peer_url) =
                given.ok_or_else(|| Status::bad_request("member and peerUrl are required"))?;
            membership.update(member, peer_url).await?;
            Ok(reply::json(200, &json!({})))
        }
        ("delete", name, _) => Ok(reply::json(200, &json!({"name": membership.remove(name).await?}))),
        _ => {
            let message = "the server does not allow this method on the requested resource";
            Err(Status::failure(Reason::MethodNotAllowed, message))
        }
    }
}
