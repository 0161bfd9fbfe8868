//! `kontiki clusterset`: whole clusters join a set with the same kind of token as machines join a cluster.

use std::{net::SocketAddr, path::Path, sync::Arc};

use api::KubernetesVersion;
use async_recursion::async_recursion as boxed;
use client::{
    Client,
    grpc::{ClientTls, Remote},
};
use http::Method;
use jiff::{SignedDuration, Timestamp};
use multicluster::admin;
use serde_json::Value;

use super::{Admin, Invitation, SERVER_PORT, Token, cluster_info, invitation::host_and_port};
use crate::pki::Pki;

/// The user that the audit log shows.
const USER: &str = "kontiki-clusterset";

/// Why a command has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The keys, the token or the first contact with a server.
    #[error(transparent)]
    Join(#[from] super::Error),
    /// The cluster set.
    #[error(transparent)]
    Set(#[from] admin::Error),
}

/// The administrator of one cluster. [`multicluster::admin`] has what needs only [`Self::client`].
pub struct Administrator {
    admin: Admin,
    client: Client,
}

impl Administrator {
    /// Uses the data directory of a server, or of a cluster that `up` started.
    pub fn of(data_dir: &Path, port: Option<u16>) -> Result<Self, Error> {
        Self::new(&Admin::keys_in(data_dir)?, SocketAddr::from(([127, 0, 0, 1], port.unwrap_or(SERVER_PORT))))
    }

    /// For the server at this address, of the cluster with these keys.
    pub fn new(pki: &Pki, address: SocketAddr) -> Result<Self, Error> {
        let tls: ClientTls = Admin::tls(pki, USER)?;
        let remote = Remote::connect(&[format!("https://{address}")], &tls).map_err(admin::Error::from)?;
        Ok(Self {
            admin: Admin::with(pki, address.to_string(), &tls)?,
            client: Client::new(Arc::new(remote)),
        })
    }

    /// A client with all rights.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Makes the cluster the hub of a new set. Answers the address that others join with.
    #[boxed]
    pub async fn init(&self, name: &str) -> Result<String, Error> {
        self.check_version().await?;
        admin::init(&self.client, name).await?;
        let settings = cluster_info::Settings::of(&self.get(cluster_info::PATH).await?)?;
        Ok(settings.urls().into_iter().next().unwrap_or_default())
    }

    /// At the hub: makes a token that admits one cluster, and ends after `lifetime`.
    #[boxed]
    pub async fn token(&self, lifetime: SignedDuration) -> Result<Token, Error> {
        let expires = Timestamp::now().checked_add(lifetime);
        let expires =
            expires.map_err(|why| super::Error::Refused(format!("a token cannot live that long: {why}")))?;
        let token = Token::generate(&self.admin.ca)?;
        admin::add_token(&self.client, &token.id, &token.secret, expires).await?;
        Ok(token)
    }

    /// Joins the set whose hub is at the invitation's address.
    #[boxed]
    pub async fn join(&self, name: &str, invitation: &Invitation) -> Result<(), Error> {
        self.check_version().await?;
        let ca = match Box::pin(invitation.accept()).await {
            Err(super::Error::Refused(why)) => {
                let why = why
                    .replace("was deleted", "was used or deleted")
                    .replace("token create", "clusterset token");
                return Err(super::Error::Refused(why).into());
            }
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

    /// The binary that a rollback returns to knows no cluster sets.
    async fn check_version(&self) -> Result<(), super::Error> {
        let version = self.get("/version").await?;
        let minor = version["emulationMinor"].as_str().and_then(|minor| minor.parse::<u64>().ok());
        if minor.is_some_and(|minor| minor >= u64::from(KubernetesVersion::V1_37.minor())) {
            return Ok(());
        }
        Err(super::Error::Refused(
            "cluster sets need Kubernetes 1.37: finish the upgrade first, with `kontiki upgrade --finalize`, or by starting the servers with `--upgrade-delay 0s`"
                .to_owned(),
        ))
    }

    async fn get(&self, path: &str) -> Result<Value, super::Error> {
        Ok(self.admin.ask(Method::GET, path, None).await?)
    }
}
