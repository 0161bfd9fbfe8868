//! `kontiki clusterset`: clusters join a cluster set with the same token format that machines use to join a
//! cluster.

use std::{net::SocketAddr, path::Path, sync::Arc};

use api::KubernetesVersion;
use async_recursion::async_recursion as boxed;
use client::{
    Client,
    grpc::{ClientTls, Remote},
};
use http::Method;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::version::Info;
use multicluster::admin;

use super::{Admin, Invitation, LocalServer, Token, cluster_info, invitation::host_and_port};
use crate::pki::Pki;

/// User name in the audit log.
const USER: &str = "kontiki-clusterset";

/// An error from a cluster set command.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Loading the keys, handling the token or contacting a server failed.
    #[error(transparent)]
    Join(#[from] super::Error),
    /// The hub rejected the token with this ID.
    #[error(
        "the cluster rejected the token {0}: it has expired or was used or deleted. Create a new one \
         with `kontiki clusterset token`"
    )]
    TokenRejected(String),
    /// The cluster still serves an earlier version of Kubernetes.
    #[error(
        "cluster sets need Kubernetes 1.37: finish the upgrade first, with `kontiki upgrade --finalize`, or by starting the servers with `--upgrade-delay 0s`"
    )]
    Version,
    /// A cluster set operation failed.
    #[error(transparent)]
    Set(#[from] admin::Error),
}

/// Administers a cluster's membership in a cluster set. Operations that need only [`Self::client`] are in
/// [`multicluster::admin`].
pub struct Administrator {
    admin: Admin,
    client: Client,
}

impl Administrator {
    /// Creates a client from the data directory of a server or of a cluster started by `kontiki up`.
    pub fn of(data_dir: &Path, port: Option<u16>) -> Result<Self, Error> {
        Self::new(&Admin::keys_in(data_dir)?, LocalServer::address(data_dir, port))
    }

    /// Connects to the server at `address` with a certificate issued by `pki`.
    pub fn new(pki: &Pki, address: SocketAddr) -> Result<Self, Error> {
        let tls: ClientTls = Admin::tls(pki, USER)?;
        let remote = Remote::connect(&[format!("https://{address}")], &tls).map_err(admin::Error::from)?;
        Ok(Self {
            admin: Admin::with(pki, address.to_string(), &tls)?,
            client: Client::new(Arc::new(remote)),
        })
    }

    /// Returns a client with full permissions.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Makes this cluster the hub of a new cluster set. Returns the join address.
    #[boxed]
    pub async fn init(&self, name: &str) -> Result<String, Error> {
        self.check_version().await?;
        admin::init(&self.client, name).await?;
        Ok(cluster_info::Settings::join_address(&self.client).await?)
    }

    /// On the hub: creates a token that admits one cluster and expires after `lifetime`.
    #[boxed]
    pub async fn token(&self, lifetime: SignedDuration) -> Result<Token, Error> {
        self.token_for(None, lifetime).await
    }

    /// Like [`token`](Self::token). If `member` is set, only that member can use the token, to replace its
    /// credential.
    #[boxed]
    pub async fn token_for(&self, member: Option<String>, lifetime: SignedDuration) -> Result<Token, Error> {
        let expires = Timestamp::now().checked_add(lifetime);
        let expires = expires.map_err(super::Error::Lifetime)?;
        let token = Token::generate(&self.admin.ca)?;
        admin::add_token(&self.client, &token.id, &token.secret, expires, member).await?;
        Ok(token)
    }

    /// Joins the cluster set whose hub is at the invitation's address.
    #[boxed]
    pub async fn join(&self, name: &str, invitation: &Invitation) -> Result<(), Error> {
        self.check_version().await?;
        let ca = match Box::pin(invitation.accept()).await {
            Err(super::Error::TokenRejected(id)) => return Err(Error::TokenRejected(id)),
            accepted => accepted?.1.ca,
        };
        let invitation = admin::Invitation {
            url: format!("https://{}", host_and_port(&invitation.address)),
            ca,
            token: invitation.token.bearer(),
            secret: Token::generate(&self.admin.ca)?.secret,
        };
        Ok(admin::join(&self.client, name, invitation).await?)
    }

    /// Requires Kubernetes 1.37. Until that upgrade is finished, the cluster could be rolled back to a binary
    /// without cluster set support.
    async fn check_version(&self) -> Result<(), Error> {
        let version: Info =
            self.admin.request_json(Method::GET, "/version").await.map_err(super::Error::from)?;
        let minor = version.emulation_minor.and_then(|minor| minor.parse::<u64>().ok());
        if minor.is_some_and(|minor| minor >= u64::from(KubernetesVersion::V1_37.minor())) {
            return Ok(());
        }
        Err(Error::Version)
    }
}
