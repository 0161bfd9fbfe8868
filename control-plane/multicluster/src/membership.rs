//! The Secret that makes a cluster a member: its name, and how it reaches the hub.

use client::{
    Client, Error,
    grpc::{ClientTls, ConnectError, Remote, Token},
    protected::MEMBERSHIP,
};
use k8s_openapi::{ByteString, api::core::v1::Secret, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// Who can write Secrets there administers the cluster already.
pub(crate) const NAMESPACE: &str = "kube-system";
pub(crate) const NAME: &str = "kontiki-clusterset";
const KEY: &str = "membership.json";

/// The content of the Secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Membership {
    pub(crate) name: String,
    /// The name of the set, which is that of its hub.
    pub(crate) set: String,
    /// None at the hub, which needs no network to reach itself.
    pub(crate) hub: Option<HubAccess>,
    /// The parts have to clean up. The Secret is deleted when they have.
    #[serde(default)]
    pub(crate) is_leaving: bool,
}

/// The way to the hub.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct HubAccess {
    pub(crate) servers: Vec<String>,
    /// Whether `servers` follows what the hub publishes. It does not if the cluster has joined through a name or a load balancer.
    pub(crate) follows_servers: bool,
    /// The hub's cluster CA, in PEM.
    pub(crate) ca: String,
    /// A bootstrap token of the hub.
    pub(crate) token: String,
    /// The replacement of `token`. It is stored before the hub learns of it, so that a crash cannot lose it.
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

    /// Changes the stored membership. Fails with a conflict if somebody else does so at the same time.
    pub(crate) async fn update(client: &Client, change: impl FnOnce(&mut Self)) -> Result<(), Error> {
        let stored: Secret = client.get(NAMESPACE, NAME).await?;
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

    /// Stores `new`, unless the stored access is no longer this one: that could undo the renewal of a credential.
    pub(crate) async fn replace(&self, client: &Client, new: Self) -> Result<(), Error> {
        let stored: Secret = client.get(NAMESPACE, NAME).await?;
        let mut membership = Membership::of(&stored)?;
        if membership.hub.replace(new).as_ref() != Some(self) {
            return Err(Error::internal("update", "the membership", "it has changed"));
        }
        client.update(&membership.secret(stored.metadata)?).await.map(drop)
    }

    /// Gives a connection these servers and this CA.
    pub(crate) fn configure(&self, remote: &Remote) -> Result<(), ConnectError> {
        remote.replace(&self.endpoints(), &self.tls())
    }

    /// A lone address is listed twice. A client with one address stays on a dead connection for longer than a Lease may be silent.
    fn endpoints(&self) -> Vec<String> {
        self.servers.iter().cycle().take(self.servers.len().max(2)).cloned().collect()
    }

    fn tls(&self) -> ClientTls {
        ClientTls { ca: self.ca.clone().into_bytes(), cert: Vec::new(), key: Vec::new() }
    }
}

/// The value of a key of a Secret; empty if it has none.
pub(crate) fn bytes_in<'a>(secret: &'a Secret, key: &str) -> &'a [u8] {
    secret.data.as_ref().and_then(|data| data.get(key)).map_or(&[], |value| &value.0)
}

pub(crate) fn json_in<T: DeserializeOwned>(secret: &Secret, key: &str) -> Result<T, Error> {
    client::typed::decode(bytes_in(secret, key))
}
