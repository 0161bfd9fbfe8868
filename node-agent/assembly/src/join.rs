//! Applies [`operations::join::node`] to the options of an agent.

use std::path::Path;

use futures::{FutureExt as _, TryFutureExt as _};
use operations::{
    NodeOptions, files,
    join::{
        Error, Invitation,
        node::{self, JoinState},
    },
};

use crate::{Options, agent};

/// Joins the cluster of the server at `address` with a node token, unless the data directory has already
/// joined. Returns the options for [`Agent::start`](crate::Agent::start). Fails if the token is rejected.
pub async fn join(options: Options, address: &str, token: &str) -> Result<Options, Error> {
    prepare(options, Some(Invitation { address: address.to_owned(), token: token.parse()? })).await
}

/// Joins if necessary and returns the agent's startup options; see [`node::prepare`]. The options of a
/// manually configured node are returned unchanged.
pub async fn prepare(options: Options, invitation: Option<Invitation>) -> Result<Options, Error> {
    let given = options.clone();
    let validate = move |joined: &JoinState| {
        given.clone().joined_as(joined).validate().map_err(|why| Error::Options(why.into()))
    };
    let Some(joined) = node::prepare(&options.operations(), invitation, &validate).await? else {
        return Ok(options);
    };
    // The agent looks up the cluster's encryption at each start, because a restore can change it.
    let options = Options { pod_encryption: options.pod_encryption, ..options.joined_as(&joined) };
    node::save_agent_options(&options.data_dir, &options)?;
    Ok(options)
}

/// Returns the options of a joined node's last start, or `None` if no node has joined from `data_dir`.
pub fn last_options(data_dir: &Path) -> Result<Option<Options>, Error> {
    let Some(joined) = JoinState::read(data_dir)? else { return Ok(None) };
    let options: Options = node::agent_options(data_dir)?.unwrap_or_default();
    Ok(Some(Options { data_dir: files::resolve(data_dir), ..options }.joined_as(&joined)))
}

/// Removes the node from its cluster, and its containers and networks from this machine; see [`node::leave`].
pub async fn leave(options: Options, progress: &(dyn Fn(&str) + Sync)) -> Result<(), Error> {
    let clean_up = agent::clean_up(options.clone()).map_err(|why| Error::CleanUp(why.into()));
    node::leave(options.operations(), clean_up.boxed(), progress).await
}

impl Options {
    /// Returns the subset of the options that [`operations`] needs.
    pub(crate) fn operations(&self) -> NodeOptions {
        NodeOptions {
            name: self.name.clone(),
            data_dir: self.data_dir.clone(),
            servers: self.servers.clone(),
            join_address: self.join_address.clone(),
            ca: self.ca.clone(),
            client_certificate: self.client_certificate.clone(),
            client_key: self.client_key.clone(),
            server_certificate: self.server_certificate.clone(),
            server_key: self.server_key.clone(),
            address: self.address,
        }
    }

    /// Applies the join state as it is now, if the node has joined.
    pub(crate) fn with_join_state(self) -> Result<Self, Error> {
        Ok(match JoinState::read(&self.data_dir)? {
            Some(joined) => self.joined_as(&joined),
            None => self,
        })
    }

    fn joined_as(self, joined: &JoinState) -> Self {
        let (node, cluster) = (joined.options(&self.data_dir), &joined.cluster);
        Self {
            name: node.name,
            address: node.address,
            servers: node.servers,
            ca: node.ca,
            client_certificate: node.client_certificate,
            client_key: node.client_key,
            server_certificate: node.server_certificate,
            server_key: node.server_key,
            domain: cluster.domain.clone(),
            cluster_cidr: cluster.cluster_cidr,
            service_cidr: cluster.service_cidr,
            pod_encryption: self.pod_encryption.or(cluster.pod_encryption),
            ..self
        }
    }
}
