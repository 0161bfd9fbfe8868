//! `kontiki certificate`: reads and adds to the list of revoked client certificates, through a server of this machine.

use std::{collections::BTreeMap, path::Path};

use api::{
    certificates::Certificate,
    revocation::{List, NAME, NAMESPACE},
};
use async_recursion::async_recursion as boxed;
use k8s_openapi::api::core::v1::ConfigMap;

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
    /// The certificate cannot be parsed.
    #[error(transparent)]
    Certificate(Box<dyn std::error::Error + Send + Sync>),
    /// The text is not a serial number.
    #[error("{0:?} is not a serial number in hexadecimal")]
    Serial(String),
    /// The user name is malformed or reserved.
    #[error("the certificates of the user {0:?} cannot be revoked")]
    User(String),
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
        Ok(stored(&self.0.objects().await?).await?.data.unwrap_or_default())
    }

    /// Adds to the list. Servers and nodes follow within moments.
    #[boxed]
    pub async fn revoke(&self, revoked: &Revoked) -> Result<(), Error> {
        let (client, mut attempts) = (self.0.objects().await?, 1);
        loop {
            let mut object = stored(&client).await?;
            let data = object.data.get_or_insert_default();
            let mut list = List::read(data);
            add(&mut list, revoked)?;
            data.extend(list.data());
            let written = match object.metadata.resource_version {
                Some(_) => client.update(&object).await,
                None => client.create(&object).await,
            };
            match written.map_err(crate::http::Error::from) {
                Err(why) if why.is(409) && attempts < ATTEMPTS_MAX => attempts += 1,
                written => return Ok(written.map(drop)?),
            }
        }
    }
}

/// The ConfigMap with the list, or an empty one that is not stored yet.
async fn stored(client: &client::Client) -> Result<ConfigMap, crate::http::Error> {
    let mut object: ConfigMap = client.find(NAMESPACE, NAME).await?.unwrap_or_default();
    (object.metadata.namespace, object.metadata.name) = (Some(NAMESPACE.to_owned()), Some(NAME.to_owned()));
    Ok(object)
}

fn add(list: &mut List, revoked: &Revoked) -> Result<(), Error> {
    let serial = match revoked {
        Revoked::Certificate(pem) => {
            Certificate::read_pem(pem).map_err(|why| Error::Certificate(why.into()))?.serial
        }
        Revoked::Serial(serial) => serial.clone(),
        Revoked::User(user) if user.is_empty() || user == USER || user.contains(char::is_control) => {
            return Err(Error::User(user.clone()));
        }
        Revoked::User(user) => {
            list.revoke_user(user, jiff::Timestamp::now());
            return Ok(());
        }
    };
    if list.revoke_serial(&serial) { Ok(()) } else { Err(Error::Serial(serial)) }
}
