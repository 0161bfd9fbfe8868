//! What an administrator does with a cluster set. Each function takes a client with all rights, and returns when the change is in force.

use std::sync::Arc;

use api::bootstrap_token;
use async_recursion::async_recursion as boxed;
use client::{Client, error::chain, grpc::ConnectError};
use jiff::Timestamp;
use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{Namespace, Secret},
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    Cluster, ClusterProfile,
    cluster_info::ClusterInfo,
    hub, limits, manifests,
    membership::{HubAccess, Membership, bytes_in},
    names::{self, LEAVING_LABEL, MEMBER, MEMBER_LABEL, NAMESPACE, TOKENS_GROUP, namespace_of},
    profile::SET_NAME,
    request::{self, Request},
    restore, runtime,
};

/// Why a command has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// What was asked for contradicts what is there, or did not happen in time.
    #[error("{0}")]
    Refused(String),
    /// A request failed.
    #[error(transparent)]
    Api(#[from] client::Error),
    /// An address or a certificate cannot be used.
    #[error(transparent)]
    Connect(#[from] ConnectError),
}

/// What a cluster joins with.
pub struct Invitation {
    /// `https://HOST:PORT` of the hub.
    pub url: String,
    /// The hub's cluster CA in PEM, which the caller has verified.
    pub ca: String,
    /// `ID.SECRET` of a join token.
    pub token: String,
    /// A new random secret in the form of a bootstrap token's. It becomes the member's credential.
    pub secret: String,
}

/// A member's view of its set.
#[derive(Debug)]
pub struct Status {
    /// The name of this cluster.
    pub name: String,
    /// The name of the hub.
    pub hub: String,
    /// Whether the cluster is cleaning up after its membership.
    pub is_leaving: bool,
    /// Why the hub cannot be used. `members` is then what it said last.
    pub hub_failure: Option<String>,
    /// Whether this is a restored hub that refuses its members until [`resume`].
    pub is_suspended: bool,
    /// All members.
    pub members: Vec<Cluster>,
}

/// Makes this cluster the hub and first member of a new set. Doing it again changes nothing.
#[boxed]
pub async fn init(client: &Client, name: &str) -> Result<(), Error> {
    let membership = Membership { name: name.to_owned(), set: name.to_owned(), hub: None, is_leaving: false };
    if Membership::read(client).await?.as_ref() != Some(&membership) {
        check_new(client, name).await?;
        let namespace = namespace_of(name);
        let is_foreign =
            |found: Namespace| !found.metadata.labels.is_some_and(|all| all.contains_key(MEMBER_LABEL));
        if client.find("", &namespace).await?.is_some_and(is_foreign) {
            return Err(refused(format!(
                "this cluster has a namespace {namespace}: delete it, or choose another --name"
            )));
        }
        install(client, true).await?;
        // The parts then have their rights as a member from the start.
        manifests::apply(client, &hub::access::of_member(name, "", &runtime::hub_resources(&crate::parts())))
            .await?;
        membership.create(client).await?;
    }
    until_healthy(client, name).await
}

/// Stores a bootstrap token with which one cluster can join, or with which the existing `member` gets a new credential.
#[boxed]
pub async fn add_token(
    client: &Client,
    id: &str,
    secret: &str,
    expires: Timestamp,
    member: Option<String>,
) -> Result<(), Error> {
    let hub = require_hub(client).await?.name;
    let mut token =
        request::bootstrap_token(id, secret, TOKENS_GROUP, "admits one cluster to the cluster set", expires);
    if let Some(name) = member {
        if name == hub || members(client).await?.iter().all(|one| one.name != name) {
            return Err(refused(format!("no cluster has joined as {name}; see `kontiki clusterset status`")));
        }
        if !restore::suspended(client).await?.is_empty() {
            return Err(refused(restore::ADVICE));
        }
        token["stringData"][request::FOR_MEMBER] = name.into();
    }
    let token = manifests::apply(client, &[token]).await?;
    manifests::apply(client, &request::objects(id, api::meta::uid(&token))).await?;
    Ok(())
}

/// Joins a set under this name, or replaces this member's credential. A refusal leaves this cluster and the token as they were.
#[boxed]
pub async fn join(client: &Client, name: &str, invitation: Invitation) -> Result<(), Error> {
    let is_member = Membership::read(client)
        .await?
        .is_some_and(|own| own.name == name && own.hub.is_some() && !own.is_leaving);
    if !is_member {
        check_new(client, name).await?;
    }
    let Invitation { url, ca, token, secret } = invitation;
    let id = token.split('.').next().unwrap_or_default().to_owned();
    let mut access = HubAccess {
        servers: vec![url.clone()],
        follows_servers: false,
        ca,
        token,
        next_token: None,
        previous_tokens: Vec::new(),
    };
    let as_guest = connect(&access)?;
    let published = ClusterInfo::read(&as_guest).await.map_err(|why| {
        refused(format!(
            "cannot use the hub at {url}: {}. Its certificate must have that address: see --tls-san",
            chain(&why)
        ))
    })?;
    access.token = format!("{}.{secret}", request::credential_id(&id));
    let own = ClusterInfo::read(client).await?;
    let request = Request {
        name: name.to_owned(),
        pod_cidrs: own.cluster_cidr,
        service_cidrs: own.service_cidr,
        secret,
        is_member,
    };
    let profile = ask(&as_guest, &connect(&access)?, &id, &request).await?;
    if published.urls().contains(&url) {
        (access.servers, access.follows_servers) = (published.urls(), true);
    }
    let set = profile.property(SET_NAME).unwrap_or_default().to_owned();
    let membership = Membership { name: name.to_owned(), set, hub: Some(access), is_leaving: false };
    if is_member {
        Membership::update(client, |stored| *stored = membership).await?;
    } else {
        membership.create(client).await?;
    }
    install(client, false).await?;
    until_healthy(client, name).await
}

/// Leaves the set. Answers why the hub could not be told, if it could not: it then lists this cluster until it is removed there.
#[boxed]
pub async fn leave(client: &Client) -> Result<Option<String>, Error> {
    let membership = require_member(client).await?;
    let namespace = namespace_of(&membership.name);
    let mut untold = None;
    if let Some(access) = &membership.hub {
        let (hub, patch) = (connect(access)?, json!({"metadata": {"labels": {LEAVING_LABEL: "true"}}}));
        untold = failure_of(hub.merge::<Lease>(&namespace, MEMBER, &patch)).await;
    } else if let Some(other) = members(client).await?.iter().find(|other| other.name != membership.name) {
        return Err(refused(format!(
            "the hub leaves last: first run `kontiki clusterset remove {}`",
            other.name
        )));
    }
    let deadline = Deadline::new("the cluster has not cleaned up");
    while let Some(current) = Membership::read(client).await? {
        if !current.is_leaving {
            match Membership::update(client, |membership| membership.is_leaving = true).await {
                // The server does the same when it sees that the hub has removed the cluster.
                Err(why) if why.is_conflict() || why.is_not_found() => {}
                updated => updated?,
            }
        }
        deadline.pause().await?;
    }
    if membership.hub.is_none() {
        crate::delete::<Namespace>(client, "", &namespace).await?;
    }
    Ok(untold)
}

/// At the hub: removes a member, and revokes its credential.
#[boxed]
pub async fn remove(client: &Client, name: &str) -> Result<(), Error> {
    if require_hub(client).await?.name == name {
        return Err(refused(format!("{name} is the hub: `kontiki clusterset leave` ends the set")));
    }
    if !names::is_member_name(name) || client.find::<ClusterProfile>(NAMESPACE, name).await?.is_none() {
        return Err(refused(format!("the set has no member {name}; `kontiki clusterset status` lists them")));
    }
    crate::delete::<ClusterProfile>(client, NAMESPACE, name).await?;
    let (deadline, selector) =
        (Deadline::new("the credential was not revoked"), format!("{MEMBER_LABEL}={name}"));
    while !client.list::<Secret>(bootstrap_token::NAMESPACE, &selector).await?.is_empty() {
        deadline.pause().await?;
    }
    Ok(())
}

/// At a hub that was restored from a backup: lets the members connect again, and returns their names. First [`remove`] those that
/// were removed after the backup.
#[boxed]
pub async fn resume(client: &Client) -> Result<Vec<String>, Error> {
    require_hub(client).await?;
    Ok(restore::resume(client).await?)
}

/// The set as this cluster knows it, and whether the hub answers.
#[boxed]
pub async fn status(client: &Client) -> Result<Status, Error> {
    let Membership { name, set, hub, is_leaving } = require_member(client).await?;
    let mut hub_failure = None;
    if let Some(access) = hub {
        hub_failure = failure_of(connect(&access)?.get::<ClusterProfile>(NAMESPACE, &name)).await;
    }
    let is_suspended = !restore::suspended(client).await?.is_empty();
    Ok(Status { name, hub: set, is_leaving, is_suspended, hub_failure, members: members(client).await? })
}

/// Writes the request, and waits until the hub has refused it or the new credential works.
async fn ask(
    as_guest: &Client,
    as_member: &Client,
    id: &str,
    request: &Request,
) -> Result<ClusterProfile, Error> {
    let (namespace, name) = (bootstrap_token::NAMESPACE, format!("{}{id}", request::PREFIX));
    let mut secret = match as_guest.get::<Secret>(namespace, &name).await {
        Err(why) if why.is(api::Reason::Forbidden) => {
            return Err(refused(
                "the token is not for a cluster set: `kontiki clusterset token` at the hub makes one",
            ));
        }
        found => found?,
    };
    let encoded = k8s_openapi::ByteString(client::typed::encode(request)?.to_vec());
    secret.data = Some([(request::REQUEST.to_owned(), encoded)].into());
    as_guest.update(&secret).await?;
    let deadline = Deadline::new("the hub has not answered the request");
    loop {
        deadline.pause().await?;
        if let Ok(profile) = as_member.get(NAMESPACE, &request.name).await {
            return Ok(profile);
        }
        // The token ends when the cluster is admitted.
        let secret = as_guest.get::<Secret>(namespace, &name).await.unwrap_or_default();
        let refusal = String::from_utf8_lossy(bytes_in(&secret, request::REFUSAL));
        if !refusal.is_empty() {
            return Err(refused(format!("the hub refuses this cluster: {refusal}")));
        }
    }
}

/// Applies the manifests. The servers do that too, but cannot show a failure to the administrator.
async fn install(client: &Client, is_hub: bool) -> Result<(), Error> {
    let parts = crate::parts();
    let mut objects: Vec<Value> = runtime::own_manifests(&parts, is_hub)?;
    for part in &parts {
        objects.extend(manifests::of_part(&**part, is_hub)?);
    }
    manifests::apply(client, &objects).await?;
    Ok(())
}

async fn until_healthy(client: &Client, name: &str) -> Result<(), Error> {
    let deadline = Deadline::new("the cluster is a member, but has not become healthy");
    while !members(client).await?.iter().any(|one| one.name == name && one.is_healthy) {
        deadline.pause().await?;
    }
    Ok(())
}

async fn check_new(client: &Client, name: &str) -> Result<(), Error> {
    if !names::is_member_name(name) {
        return Err(refused(format!(
            "the name must be a DNS label of at most {} characters",
            limits::NAME_LENGTH_MAX
        )));
    }
    match Membership::read(client).await? {
        Some(Membership { name, set, .. }) => Err(refused(format!(
            "this cluster is the member {name} of the set of {set}: first run `kontiki clusterset leave`"
        ))),
        None => Ok(()),
    }
}

async fn require_member(client: &Client) -> Result<Membership, Error> {
    let none = || refused("this cluster is in no cluster set: see `kontiki clusterset init` and `join`");
    Membership::read(client).await?.ok_or_else(none)
}

async fn require_hub(client: &Client) -> Result<Membership, Error> {
    let membership = require_member(client).await?;
    match membership.hub {
        Some(_) => {
            Err(refused(format!("this cluster is not the hub: run this in the cluster {}", membership.set)))
        }
        None => Ok(membership),
    }
}

async fn members(client: &Client) -> Result<Vec<Cluster>, Error> {
    Ok(client.list::<ClusterProfile>(NAMESPACE, "").await?.iter().filter_map(Cluster::of).collect())
}

fn connect(access: &HubAccess) -> Result<Client, Error> {
    Ok(Client::new(Arc::new(access.connect()?)))
}

/// Why a request to the hub failed, if it did.
async fn failure_of<T>(request: impl Future<Output = Result<T, client::Error>>) -> Option<String> {
    match timeout(limits::HUB_TIMEOUT, request).await {
        Ok(Ok(_)) => None,
        Ok(Err(why)) if why.is(api::Reason::Unauthorized) => {
            Some("it refuses the credential, as it does after `kontiki clusterset remove`, or after a restore until `kontiki clusterset resume`. For an expired credential, join again with `kontiki clusterset token --member`".to_owned())
        }
        Ok(Err(why)) => Some(chain(&why)),
        Err(_) => Some("it does not answer".to_owned()),
    }
}

fn refused(why: impl Into<String>) -> Error {
    Error::Refused(why.into())
}

/// The end of one wait.
struct Deadline {
    at: Instant,
    failure: &'static str,
}

impl Deadline {
    fn new(failure: &'static str) -> Self {
        Self { at: Instant::now() + limits::STEP_TIMEOUT, failure }
    }

    /// Waits before the next look, unless the time is over.
    async fn pause(&self) -> Result<(), Error> {
        if Instant::now() > self.at {
            return Err(refused(format!(
                "{} in {:?}: see the log of its servers",
                self.failure,
                limits::STEP_TIMEOUT
            )));
        }
        sleep(limits::POLL_PERIOD).await;
        Ok(())
    }
}
