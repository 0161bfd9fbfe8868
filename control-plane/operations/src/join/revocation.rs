//! `kontiki certificate`: reads and adds to the list of revoked client certificates, through a server of this machine.

use std::{collections::BTreeMap, path::Path};

use api::{
    certificates::Certificate,
    revocation::{List, NAME, NAMESPACE},
};
use async_recursion::async_recursion as boxed;
use http::Method;
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::{Value, json};

use super::Admin;

/// The user of the command. It cannot be revoked by name, for nobody could then change the list.
const USER: &str = "kontiki-certificate";
/// Tries to write the list while others change it too.
const ATTEMPTS_MAX: usize = 5;

/// What is to be revoked.
#[derive(Clone, Debug)]
pub enum Revoked {
    /// One certificate, in PEM.
    Certificate(Vec<u8>),
    /// The certificate with this serial number, in hexadecimal.
    Serial(String),
    /// All certificates that a user has been issued so far.
    User(String),
}

/// Why the list cannot be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// What was given names no certificate.
    #[error("{0}")]
    Invalid(String),
    /// The server was not reached, or said no.
    #[error(transparent)]
    Server(#[from] crate::http::Error),
}

/// The revoked certificates of a cluster.
pub struct Revocations(Admin);

impl Revocations {
    /// Uses the data directory of a server, or of a cluster that `up` started.
    pub fn of(data_dir: &Path, port: Option<u16>) -> Result<Self, super::Error> {
        Ok(Self(Admin::of(data_dir, port, USER)?))
    }

    /// The lines of the list, by their kind: `serials` and `users`.
    #[boxed]
    pub async fn list(&self) -> Result<BTreeMap<String, String>, Error> {
        Ok(self.stored().await?.data.unwrap_or_default())
    }

    /// Adds to the list. Servers and nodes follow within moments.
    #[boxed]
    pub async fn revoke(&self, revoked: &Revoked) -> Result<(), Error> {
        let mut attempts = 1;
        loop {
            let stored = self.stored().await?;
            let mut list = List::read(&stored.data.unwrap_or_default());
            add(&mut list, revoked)?;
            let version = stored.metadata.resource_version;
            let (method, path) = match version {
                Some(_) => (Method::PATCH, format!("{}/{NAME}", config_maps())),
                None => (Method::POST, config_maps()),
            };
            let metadata = json!({"name": NAME, "resourceVersion": version});
            let new =
                json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": list.data()});
            match self.0.ask::<Value>(method, &path, Some(&new)).await {
                Err(why) if why.is(409) && attempts < ATTEMPTS_MAX => attempts += 1,
                written => return Ok(written.map(drop)?),
            }
        }
    }

    async fn stored(&self) -> Result<ConfigMap, Error> {
        match self.0.ask(Method::GET, &format!("{}/{NAME}", config_maps()), None).await {
            Err(why) if why.is(404) => Ok(ConfigMap::default()),
            stored => Ok(stored?),
        }
    }
}

fn config_maps() -> String {
    format!("/api/v1/namespaces/{NAMESPACE}/configmaps")
}

fn add(list: &mut List, revoked: &Revoked) -> Result<(), Error> {
    let serial = match revoked {
        Revoked::Certificate(pem) => {
            Certificate::read_pem(pem).map_err(|why| Error::Invalid(why.to_string()))?.serial
        }
        Revoked::Serial(serial) => serial.clone(),
        Revoked::User(user) if user.is_empty() || user == USER || user.contains(char::is_control) => {
            return Err(Error::Invalid(format!("the certificates of the user {user:?} cannot be revoked")));
        }
        Revoked::User(user) => {
            list.revoke_user(user, jiff::Timestamp::now());
            return Ok(());
        }
    };
    if list.revoke_serial(&serial) {
        Ok(())
    } else {
        Err(Error::Invalid(format!("{serial:?} is not a serial number in hexadecimal")))
    }
}
