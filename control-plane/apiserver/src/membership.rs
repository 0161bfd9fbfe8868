//! `/kontiki/servers`: the endpoint for listing, adding and removing servers.
//!
//! The API server authenticates, authorizes and audits these requests like all others. The component that
//! owns the store and the keys handles them by implementing [`Membership`].

use api::Status;
use async_trait::async_trait;
use serde_json::{Value, json};

use crate::{
    context::Context,
    query::Query,
    reply::{self, Response},
};

/// The endpoint's path. All parameters are in the query, so the audit log records them.
pub const PATH: &str = "/kontiki/servers";

/// Builds the path and query of a request about one server. `peer_url` is set only for a joining server.
pub fn path(name: &str, peer_url: Option<&str>) -> String {
    let mut query = Query::default();
    query.push("name", name);
    if let Some(peer_url) = peer_url {
        query.push("peerUrl", peer_url);
    }
    format!("{PATH}?{}", query.encode())
}

/// Builds the path and query of a request to change a server's peer URL. `member` identifies its store
/// member.
pub fn update_path(name: &str, member: &str, peer_url: &str) -> String {
    let mut query = Query::default();
    query.push("member", member);
    format!("{}&{}", path(name, Some(peer_url)), query.encode())
}

/// Manages the set of servers in the cluster.
#[async_trait]
pub trait Membership: Send + Sync {
    /// Lists the servers, including which are voters and which is the leader.
    async fn list(&self) -> Result<Value, Status>;

    /// Adds a server whose store member will listen at `peer_url`. Returns the data it needs to start.
    async fn add(&self, name: &str, peer_url: &str) -> Result<Value, Status>;

    /// Updates the peer URL of a store member.
    async fn update(&self, member: &str, peer_url: &str) -> Result<(), Status>;

    /// Removes the named server, or this server if `name` is `None`. Returns the removed server's name.
    async fn remove(&self, name: Option<&str>) -> Result<String, Status>;
}

/// Handles a request to [`PATH`].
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
        _ => Err(reply::method_not_allowed()),
    }
}
