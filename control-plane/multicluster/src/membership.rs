//! The membership Secret, which holds this cluster's name and its hub connection settings.

use std::sync::Arc;

use client::{
    Client, Error,
    grpc::{ClientTls, ConnectError, Remote, Token},
    protected::MEMBERSHIP,
};
use k8s_openapi::{ByteString, api::core::v1::Secret, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// The namespace of the membership Secret. Users who can write Secrets there are already cluster
/// administrators.
pub(crate) const NAMESPACE: &str = "kube-system";
pub(crate) const NAME: &str = "kontiki-clusterset";
const KEY: &str = "membership.json";

/// This cluster's membership in a cluster set, as stored in the membership Secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Membership {
    pub(crate) name: String,
    /// The cluster set's name, which is the same as the hub's name.
    pub(crate) set: String,
    /// The hub connection settings. `None` on the hub itself.
    pub(crate) hub: Option<HubAccess>,
    /// Whether the cluster is leaving. The Secret is deleted once all cluster set features have cleaned up.
    #[serde(default)]
    pub(crate) is_leaving: bool,
}

/// The addresses and credentials for connecting to the hub.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct HubAccess {
    pub(crate) servers: Vec<String>,
    /// Whether `servers` tracks the hub's published addresses. False if the cluster joined through a DNS name
    /// or load balancer.
    pub(crate) follows_servers: bool,
    /// The hub's cluster CA, in PEM.
    pub(crate) ca: String,
    /// The bootstrap token used to authenticate to the hub.
    pub(crate) token: String,
    /// The pending replacement for `token`. Persisted before it is sent to the hub, so that a crash cannot
    /// lose it.
    pub(crate) next_token: Option<String>,
    /// Replaced tokens, newest first.
    #[serde(default)]
    pub(crate) previous_tokens: Vec<String>,
}

impl Membership {
    pub(crate) fn of(secret: &Secret) -> Result<Self, Error> {
        json_in(secret, KEY)
    }

    pub(crate) async fn read(client: &Client) -> Result<Option<Self>, Error> {
        client
            .find_protected::<Secret>(&MEMBERSHIP, NAMESPACE, NAME)
            .await?
            .as_deref()
            .map(Self::of)
            .transpose()
    }

    pub(crate) async fn create(&self, client: &Client) -> Result<(), Error> {
        let (namespace, name) = (Some(NAMESPACE.to_owned()), Some(NAME.to_owned()));
        client.create(&self.secret(ObjectMeta { namespace, name, ..ObjectMeta::default() })?).await.map(drop)
    }

    /// Updates the stored membership. Fails with a conflict on a concurrent update.
    pub(crate) async fn update(client: &Client, change: impl FnOnce(&mut Self)) -> Result<(), Error> {
        let stored: Secret = client.namespaced(NAMESPACE).get(NAME).await?;
        let mut membership = Self::of(&stored)?;
        change(&mut membership);
        client.update(&membership.secret(stored.metadata)?).await.map(drop)
    }

    fn secret(&self, metadata: ObjectMeta) -> Result<Secret, Error> {
        let data = [(KEY.to_owned(), ByteString(client::typed::encode(self)?.to_vec()))];
        Ok(Secret { metadata, data: Some(data.into()), ..Secret::default() })
    }
}

impl HubAccess {
    pub(crate) fn connect(&self) -> Result<Remote, ConnectError> {
        Ok(Remote::connect(&self.endpoints(), &self.tls())?.with_token(Token::fixed(&self.token)))
    }

    pub(crate) fn client(&self) -> Result<Client, ConnectError> {
        Ok(Client::new(Arc::new(self.connect()?)))
    }

    /// Stores `new` only if the stored value still equals `self`, so that a concurrent credential renewal is
    /// not reverted.
    pub(crate) async fn replace(&self, client: &Client, new: Self) -> Result<(), Error> {
        let stored: Secret = client.namespaced(NAMESPACE).get(NAME).await?;
        let mut membership = Membership::of(&stored)?;
        if membership.hub.replace(new).as_ref() != Some(self) {
            return Err(Error::internal("update", "the membership", "it was modified concurrently"));
        }
        client.update(&membership.secret(stored.metadata)?).await.map(drop)
    }

    /// Updates a connection's servers and CA.
    pub(crate) fn configure(&self, remote: &Remote) -> Result<(), ConnectError> {
        remote.replace(&self.endpoints(), &self.tls())
    }

    /// Returns the hub's server addresses. A single address is listed twice, because a client with only one
    /// address uses long timeouts and would stay on a dead connection for longer than the Lease grace period.
    fn endpoints(&self) -> Vec<String> {
        self.servers.iter().cycle().take(self.servers.len().max(2)).cloned().collect()
    }

    fn tls(&self) -> ClientTls {
        ClientTls::new(self.ca.clone().into_bytes(), Vec::new(), Vec::new())
    }
}

/// Returns the Secret's value for `key`, or an empty slice if the key is missing.
pub(crate) fn bytes_in<'a>(secret: &'a Secret, key: &str) -> &'a [u8] {
    secret.data.as_ref().and_then(|data| data.get(key)).map_or(&[], |value| &value.0)
}

pub(crate) fn json_in<T: DeserializeOwned>(secret: &Secret, key: &str) -> Result<T, Error> {
    client::typed::decode(bytes_in(secret, key))
}
