//! `kontiki certificate`: reads and extends the client certificate revocation list through a local server.

use std::{collections::BTreeMap, path::Path};

use api::{
    certificates::Certificate,
    revocation::{List, NAME, NAMESPACE},
};
use async_recursion::async_recursion as boxed;
use k8s_openapi::api::core::v1::ConfigMap;

use super::Admin;

/// The user that the revocation commands authenticate as. This user cannot be revoked, because the commands
/// could then no longer change the revocation list.
const USER: &str = "kontiki-certificate";
/// Maximum number of write attempts on conflict.
const ATTEMPTS_MAX: usize = 5;

/// Selects the certificates to revoke.
#[derive(Clone, Debug)]
pub enum RevocationTarget {
    /// One certificate, in PEM.
    Certificate(Vec<u8>),
    /// The certificate with this serial number, in hexadecimal.
    Serial(String),
    /// All certificates that a user has been issued so far.
    User(String),
}

/// An error reading or updating the revocation list.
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
    /// The server was unreachable or rejected the request.
    #[error(transparent)]
    Server(#[from] crate::http::Error),
}

/// The revoked certificates of a cluster.
pub struct Revocations(Admin);

impl Revocations {
    /// Creates a client from the data directory of a server or of a cluster started by `kontiki up`.
    pub fn of(data_dir: &Path, port: Option<u16>) -> Result<Self, super::Error> {
        Ok(Self(Admin::of(data_dir, port, USER)?))
    }

    /// Returns the revocation list entries, one per line, under the keys `serials` and `users`.
    #[boxed]
    pub async fn list(&self) -> Result<BTreeMap<String, String>, Error> {
        Ok(load_or_default(&self.0.objects().await?).await?.data.unwrap_or_default())
    }

    /// Adds an entry to the revocation list. Servers and nodes enforce it shortly afterwards.
    #[boxed]
    pub async fn revoke(&self, revoked: &RevocationTarget) -> Result<(), Error> {
        let (client, mut attempts) = (self.0.objects().await?, 1);
        loop {
            let mut object = load_or_default(&client).await?;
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

/// Returns the revocation list ConfigMap, or a new empty one if it does not exist.
async fn load_or_default(client: &client::Client) -> Result<ConfigMap, crate::http::Error> {
    let mut object: ConfigMap = client.namespaced(NAMESPACE).get_opt(NAME).await?.unwrap_or_default();
    (object.metadata.namespace, object.metadata.name) = (Some(NAMESPACE.to_owned()), Some(NAME.to_owned()));
    Ok(object)
}

fn add(list: &mut List, revoked: &RevocationTarget) -> Result<(), Error> {
    let serial = match revoked {
        RevocationTarget::Certificate(pem) => {
            Certificate::read_pem(pem).map_err(|why| Error::Certificate(why.into()))?.serial
        }
        RevocationTarget::Serial(serial) => serial.clone(),
        RevocationTarget::User(user)
            if user.is_empty() || user == USER || user.contains(char::is_control) =>
        {
            return Err(Error::User(user.clone()));
        }
        RevocationTarget::User(user) => {
            list.revoke_user(user, jiff::Timestamp::now());
            return Ok(());
        }
    };
    if list.revoke_serial(&serial) { Ok(()) } else { Err(Error::Serial(serial)) }
}
