//! Cluster set administration. Each function takes a client with full permissions, and returns once the
//! change has taken effect.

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

/// An error from an administrative command.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The command conflicts with the current state, or timed out.
    #[error("{0}")]
    Refused(String),
    /// A request failed.
    #[error(transparent)]
    Api(#[from] client::Error),
    /// An address or a certificate cannot be used.
    #[error(transparent)]
    Connect(#[from] ConnectError),
}

/// The hub address and credentials needed to join a cluster set.
pub struct Invitation {
    /// The hub's URL, as `https://HOST:PORT`.
    pub url: String,
    /// The hub's cluster CA in PEM, which the caller has verified.
    pub ca: String,
    /// The join token, as `ID.SECRET`.
    pub token: String,
    /// A new random secret in bootstrap token format. It becomes the member's credential.
    pub secret: String,
}

/// A member cluster's view of its cluster set.
#[derive(Debug)]
pub struct Status {
    /// The name of this cluster.
    pub name: String,
    /// The name of the hub.
    pub hub: String,
    /// Whether this cluster is leaving the cluster set and cleaning up.
    pub is_leaving: bool,
    /// The error from contacting the hub, if any. `members` is then the last known list.
    pub hub_failure: Option<String>,
    /// Whether this hub was restored from a backup and rejects its members until [`resume`] is called.
    pub is_suspended: bool,
    /// All members.
    pub members: Vec<Cluster>,
}

/// Creates a cluster set with this cluster as its hub and first member. Idempotent.
#[boxed]
pub async fn init(client: &Client, name: &str) -> Result<(), Error> {
    let membership = Membership { name: name.to_owned(), set: name.to_owned(), hub: None, is_leaving: false };
    if Membership::read(client).await?.as_ref() != Some(&membership) {
        check_new(client, name).await?;
        let namespace = namespace_of(name);
        let is_foreign =
            |found: Namespace| !found.metadata.labels.is_some_and(|all| all.contains_key(MEMBER_LABEL));
        if client.all().get_opt(&namespace).await?.is_some_and(is_foreign) {
            return Err(refused(format!(
                "this cluster has a namespace {namespace}: choose another --name, or delete that namespace and its contents"
            )));
        }
        install(client, true).await?;
        // Grant the member permissions first, so that the cluster set plugins have them at startup.
        manifests::apply(client, &hub::access::of_member(name, "", &runtime::hub_resources(&crate::parts())))
            .await?;
        membership.create(client).await?;
    }
    until_healthy(client, name).await
}

/// Stores a bootstrap token that lets one cluster join or, if `member` is set, lets that existing member
/// obtain a new credential.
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
        if !restore::suspended_credentials(client).await?.is_empty() {
            return Err(refused(restore::ADVICE));
        }
        token["stringData"][request::FOR_MEMBER] = name.into();
    }
    let token = manifests::apply(client, &[token]).await?;
    manifests::apply(client, &request::objects(id, api::meta::uid(&token))).await?;
    Ok(())
}

/// Joins a cluster set under this name or, if this cluster is already a member, replaces its credential. If
/// the hub rejects the request, this cluster and the join token are unchanged.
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
    let as_guest = access.client()?;
    let published = ClusterInfo::read(&as_guest).await.map_err(|why| {
        refused(format!(
            "cannot use the hub at {url}: {}. Its certificate must include that address: see --tls-san",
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
    let profile = request_join(&as_guest, &access.client()?, &id, &request).await?;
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

/// Leaves the cluster set. Returns `Some` with the error if the hub could not be notified. The hub then lists
/// this cluster until it is removed there.
#[boxed]
pub async fn leave(client: &Client) -> Result<Option<String>, Error> {
    let membership = require_member(client).await?;
    let namespace = namespace_of(&membership.name);
    let mut notify_error = None;
    if let Some(access) = &membership.hub {
        let (hub, patch) = (access.client()?, json!({"metadata": {"labels": {LEAVING_LABEL: "true"}}}));
        notify_error = failure_of(hub.namespaced::<Lease>(&namespace).merge(MEMBER, &patch)).await;
    } else if let Some(other) = members(client).await?.iter().find(|other| other.name != membership.name) {
        return Err(refused(format!(
            "the hub cannot leave while it has members: run `kontiki clusterset leave` in {} first",
            other.name
        )));
    }
    let deadline = Deadline::new("the cluster did not finish cleaning up");
    while let Some(current) = Membership::read(client).await? {
        if !current.is_leaving {
            match Membership::update(client, |membership| membership.is_leaving = true).await {
                // Ignore races with the server, which also sets `is_leaving` when it notices that the hub has
                // removed the cluster.
                Err(why) if why.is_conflict() || why.is_not_found() => {}
                updated => updated?,
            }
        }
        deadline.pause().await?;
    }
    if membership.hub.is_none() {
        crate::delete::<Namespace>(client, "", &namespace).await?;
    }
    Ok(notify_error)
}

/// Removes a member and revokes its credential. Must be called on the hub.
#[boxed]
pub async fn remove(client: &Client, name: &str) -> Result<(), Error> {
    if require_hub(client).await?.name == name {
        return Err(refused(format!("{name} is the hub: `kontiki clusterset leave` deletes the set")));
    }
    if !names::is_member_name(name)
        || client.namespaced::<ClusterProfile>(NAMESPACE).get_opt(name).await?.is_none()
    {
        return Err(refused(format!("the set has no member {name}; `kontiki clusterset status` lists them")));
    }
    crate::delete::<ClusterProfile>(client, NAMESPACE, name).await?;
    let (deadline, selector) =
        (Deadline::new("the credential was not revoked"), format!("{MEMBER_LABEL}={name}"));
    while !client.namespaced::<Secret>(bootstrap_token::NAMESPACE).list_labeled(&selector).await?.is_empty() {
        deadline.pause().await?;
    }
    Ok(())
}

/// Allows members to reconnect to a hub that was restored from a backup, and returns their names. First
/// [`remove`] any members that were removed after the backup.
#[boxed]
pub async fn resume(client: &Client) -> Result<Vec<String>, Error> {
    require_hub(client).await?;
    Ok(restore::resume(client).await?)
}

/// Returns this cluster's view of the cluster set, and whether the hub is reachable.
#[boxed]
pub async fn status(client: &Client) -> Result<Status, Error> {
    let Membership { name, set, hub, is_leaving } = require_member(client).await?;
    let mut hub_failure = None;
    if let Some(access) = hub {
        hub_failure = failure_of(access.client()?.namespaced::<ClusterProfile>(NAMESPACE).get(&name)).await;
    }
    let is_suspended = !restore::suspended_credentials(client).await?.is_empty();
    Ok(Status { name, hub: set, is_leaving, is_suspended, hub_failure, members: members(client).await? })
}

/// Submits the join request, and waits until the hub rejects it or the new credential works.
async fn request_join(
    as_guest: &Client,
    as_member: &Client,
    id: &str,
    request: &Request,
) -> Result<ClusterProfile, Error> {
    let (namespace, name) = (bootstrap_token::NAMESPACE, format!("{}{id}", request::PREFIX));
    let mut secret = match as_guest.namespaced::<Secret>(namespace).get(&name).await {
        Err(why) if why.is(api::Reason::Forbidden) => {
            return Err(refused(
                "the token is not for a cluster set: create one with `kontiki clusterset token` on the hub",
            ));
        }
        found => found?,
    };
    let encoded = k8s_openapi::ByteString(client::typed::encode(request)?.to_vec());
    secret.data = Some([(request::REQUEST.to_owned(), encoded)].into());
    as_guest.update(&secret).await?;
    let deadline = Deadline::new("the hub did not respond to the join request");
    loop {
        deadline.pause().await?;
        if let Ok(profile) = as_member.namespaced(NAMESPACE).get(&request.name).await {
            return Ok(profile);
        }
        // Ignore read errors. This client uses the join token, which the hub revokes when it admits the
        // cluster.
        let secret = as_guest.namespaced::<Secret>(namespace).get(&name).await.unwrap_or_default();
        let refusal = String::from_utf8_lossy(bytes_in(&secret, request::REFUSAL));
        if !refusal.is_empty() {
            return Err(refused(format!("the hub rejected this cluster: {refusal}")));
        }
    }
}

/// Applies the manifests. The servers also apply them, but cannot report failures to the administrator.
#[boxed]
pub async fn install(client: &Client, is_hub: bool) -> Result<(), Error> {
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
            "this cluster is already the member {name} of the cluster set {set}: first run `kontiki \
             clusterset leave`"
        ))),
        None => Ok(()),
    }
}

async fn require_member(client: &Client) -> Result<Membership, Error> {
    let none = || refused("this cluster is not in a cluster set: see `kontiki clusterset init` and `join`");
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
    Ok(client.namespaced::<ClusterProfile>(NAMESPACE).list().await?.iter().filter_map(Cluster::of).collect())
}

/// Awaits a request to the hub, and returns an error message if it fails or times out.
async fn failure_of<T>(request: impl Future<Output = Result<T, client::Error>>) -> Option<String> {
    match timeout(limits::HUB_TIMEOUT, request).await {
        Ok(Ok(_)) => None,
        Ok(Err(why)) if why.is(api::Reason::Unauthorized) => Some(
            "the credential was rejected, which happens after `kontiki clusterset remove`, or after a \
             restore until `kontiki clusterset resume`. For an expired credential, join again with \
             `kontiki clusterset token --member NAME`"
                .to_owned(),
        ),
        Ok(Err(why)) => Some(chain(&why)),
        Err(_) => Some("the request timed out".to_owned()),
    }
}

fn refused(why: impl Into<String>) -> Error {
    Error::Refused(why.into())
}

/// The deadline of a polling loop.
struct Deadline {
    at: Instant,
    failure: &'static str,
}

impl Deadline {
    fn new(failure: &'static str) -> Self {
        Self { at: Instant::now() + limits::STEP_TIMEOUT, failure }
    }

    /// Sleeps until the next poll, or fails if the deadline has passed.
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
