//! Admits and removes members. Uses no cache, because these changes are rare and must not be based on stale
//! data.

use api::{
    Cidrs,
    bootstrap_token::{self, SECRET_PREFIX},
};
use async_trait::async_trait;
use client::{
    Client, Error, clock,
    driver::{After, Reconcile},
    protected::MEMBER_HEARTBEATS,
    refs,
    volumes::annotation,
};
use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{Namespace, Secret},
};
use serde_json::json;
use tracing::info;

use super::{access, admission, credential, label, nodes};
use crate::{
    Cluster, ClusterProfile, HubResource,
    cluster_info::ClusterInfo,
    delete, limits, manifests,
    membership::{bytes_in, json_in},
    names::{
        EXPORT_NAMESPACES, LEAVING_LABEL, MEMBER, MEMBER_LABEL, NAMESPACE, groups_of, is_member_name,
        namespace_of,
    },
    profile::{IS_HUB, POD_CIDRS, SERVICE_CIDRS, SET_NAME},
    request::{self, Request},
};

/// The ClusterProfile annotation with the ID of the join token. It lets the hub resume a join that was
/// interrupted.
const TOKEN_ID: &str = "multicluster.kontiki.io/join-token";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Task {
    /// Process the request made with this token ID.
    Request(String),
    /// Create or delete the resources of the named member.
    Member(String),
}

pub(super) struct Controller {
    pub(super) client: Client,
    /// The hub's name in the cluster set.
    pub(super) hub: String,
    pub(super) resources: Vec<HubResource>,
}

enum Decision {
    Admit,
    Refuse(String),
    /// Retry later, for example because a former member's namespace with this name still exists.
    Wait,
}

#[async_trait]
impl Reconcile for Controller {
    type Key = Task;

    async fn reconcile(&self, task: &Task) -> Result<After, Error> {
        match task {
            Task::Request(id) => self.process_request(id).await,
            Task::Member(name) if is_member_name(name) => self.maintain(name).await,
            Task::Member(_) => Ok(After::Change),
        }
    }
}

impl Controller {
    async fn process_request(&self, id: &str) -> Result<After, Error> {
        let (namespace, token) = (bootstrap_token::NAMESPACE, format!("{SECRET_PREFIX}{id}"));
        let stored =
            self.client.namespaced::<Secret>(namespace).get_opt(&format!("{}{id}", request::PREFIX)).await?;
        let Some(stored) = stored.filter(|one| bytes_in(one, request::REFUSAL).is_empty()) else {
            return Ok(After::Change);
        };
        // Ignore a request whose token is gone. The request Secret briefly outlives its token, and must not
        // readmit a removed member.
        let Some(owner) = self.client.namespaced::<Secret>(namespace).get_opt(&token).await? else {
            return Ok(After::Change);
        };
        if label(&owner, MEMBER_LABEL).is_some() {
            credential::renew(&self.client, id, &owner, &stored).await?;
            return Ok(After::Change);
        }
        let Ok(request) = json_in::<Request>(&stored, request::REQUEST) else { return Ok(After::Change) };
        let member = String::from_utf8_lossy(bytes_in(&owner, request::FOR_MEMBER));
        let decision = if request.is_member || !member.is_empty() {
            self.decide_return(id, &request, &member).await?
        } else {
            self.decide(id, &request).await?
        };
        match decision {
            Decision::Wait => return Ok(After::Delay(limits::RETRY_PERIOD)),
            Decision::Refuse(why) => {
                self.client
                    .merge_if_unchanged(&stored, json!({"stringData": {request::REFUSAL: why}}))
                    .await?;
            }
            Decision::Admit => {
                let Request { name, pod_cidrs, service_cidrs, secret, .. } = &request;
                self.revoke(name, &request::credential_id(id)).await?;
                self.create_profile(name, id, *pod_cidrs, *service_cidrs).await?;
                self.provision(name, id).await?;
                let (groups, description) =
                    (groups_of(name).join(","), format!("member {name} of the cluster set"));
                let mut credential = request::bootstrap_token(
                    &request::credential_id(id),
                    secret,
                    &groups,
                    &description,
                    credential::expiration(),
                );
                credential["metadata"]["labels"] =
                    json!({MEMBER_LABEL: name, bootstrap_token::RETAINED: "true"});
                manifests::apply(&self.client, &[credential]).await?;
                delete::<Secret>(&self.client, namespace, &token).await?;
                delete::<Secret>(&self.client, namespace, refs::name(&stored)).await?;
                info!(member = name, "a cluster has joined the cluster set");
            }
        }
        Ok(After::Change)
    }

    async fn decide(&self, id: &str, request: &Request) -> Result<Decision, Error> {
        let profiles = self.client.namespaced::<ClusterProfile>(NAMESPACE).list().await?;
        let (begun, others): (Vec<_>, Vec<_>) =
            profiles.iter().partition(|profile| token_id(profile) == Some(id));
        if begun.iter().any(|profile| refs::name(*profile) != request.name) {
            return Ok(Decision::Refuse("the token was used by another cluster".to_owned()));
        }
        // A profile without CIDRs still reserves its name.
        let cluster = |profile: &ClusterProfile| {
            Cluster::of(profile)
                .unwrap_or_else(|| Cluster { name: refs::name(profile).to_owned(), ..Cluster::default() })
        };
        let others: Vec<Cluster> = others.into_iter().map(cluster).collect();
        if !others.iter().any(|other| other.name == self.hub && !other.pod_cidrs.is_empty()) {
            return Ok(Decision::Wait);
        }
        let hub: Vec<_> =
            ClusterInfo::read(&self.client).await?.addresses().map(|address| address.ip()).collect();
        if let Err(why) = admission::check(request, &others, &hub) {
            return Ok(Decision::Refuse(why));
        }
        if !begun.is_empty() {
            return Ok(Decision::Admit);
        }
        if let Err(why) = admission::check_nodes(request, &nodes::addresses(&self.client, &others).await?) {
            return Ok(Decision::Refuse(why));
        }
        let credential = format!("{SECRET_PREFIX}{}", request::credential_id(id));
        if self.client.namespaced::<Secret>(bootstrap_token::NAMESPACE).get_opt(&credential).await?.is_some()
        {
            return Ok(Decision::Refuse("the credential ID is already in use: use another token".to_owned()));
        }
        // The member's hub namespace must not exist yet. Users who already had permissions in it could
        // impersonate the member.
        let namespace = namespace_of(&request.name);
        Ok(match self.client.all::<Namespace>().get_opt(&namespace).await? {
            None => Decision::Admit,
            Some(former) if label(&former, MEMBER_LABEL) == Some(&request.name) => Decision::Wait,
            Some(_) => Decision::Refuse(format!(
                "the hub has a namespace {namespace}: choose another --name, or delete that namespace and its contents"
            )),
        })
    }

    /// Decides whether an existing member gets a new credential. `member` is the name that the token was
    /// issued for, if any.
    async fn decide_return(&self, id: &str, request: &Request, member: &str) -> Result<Decision, Error> {
        let refuse = |why: &str| Ok(Decision::Refuse(why.to_owned()));
        if member.is_empty() {
            return refuse(
                "already in a set: use `kontiki clusterset token --member NAME`, or leave it first",
            );
        }
        let profile = self.client.namespaced::<ClusterProfile>(NAMESPACE).get_opt(member).await?;
        let has_same_cidrs = profile.as_ref().and_then(Cluster::of).is_some_and(|known| {
            request.pod_cidrs.iter().eq(known.pod_cidrs)
                && request.service_cidrs.iter().eq(known.service_cidrs)
        });
        if !request.is_member || request.name != member || !has_same_cidrs {
            return refuse(&format!("the token is only for the existing member {member}"));
        }
        let credential = format!("{SECRET_PREFIX}{}", request::credential_id(id));
        match self.client.namespaced::<Secret>(bootstrap_token::NAMESPACE).get_opt(&credential).await? {
            Some(other) if label(&other, MEMBER_LABEL) != Some(member) => {
                refuse("the credential ID is already in use: use another token")
            }
            Some(_) | None => Ok(Decision::Admit),
        }
    }

    async fn create_profile(
        &self,
        name: &str,
        token_id: &str,
        pods: Cidrs,
        services: Cidrs,
    ) -> Result<(), Error> {
        let profile = json!({
            "apiVersion": "multicluster.x-k8s.io/v1alpha1", "kind": "ClusterProfile",
            "metadata": {
                "namespace": NAMESPACE, "name": name,
                "labels": {"x-k8s.io/cluster-manager": "kontiki"}, "annotations": {TOKEN_ID: token_id},
            },
            "spec": {"displayName": name, "clusterManager": {"name": "kontiki"}},
        });
        manifests::apply(&self.client, &[profile]).await?;
        let mut profile: ClusterProfile = self.client.namespaced(NAMESPACE).get(name).await?;
        let status = &mut profile.status;
        status.set_property(POD_CIDRS, Some(&pods.to_string()));
        status.set_property(SERVICE_CIDRS, Some(&services.to_string()));
        status.set_property(IS_HUB, (name == self.hub).then_some("true"));
        status.set_property(SET_NAME, Some(&self.hub));
        status.set_condition("Joined", true, "Admitted", "The hub has admitted the cluster.", clock::time());
        self.client.update_status(&profile).await.map(drop)
    }

    async fn maintain(&self, name: &str) -> Result<After, Error> {
        let profile = self.client.namespaced::<ClusterProfile>(NAMESPACE).get_opt(name).await?;
        let is_admitted = profile.as_ref().and_then(Cluster::of).is_some();
        if name == self.hub {
            if !is_admitted {
                let own = ClusterInfo::read(&self.client).await?;
                self.create_profile(name, "", own.cluster_cidr, own.service_cidr).await?;
            }
        } else if !is_admitted {
            return self.clean_up(name).await;
        } else {
            let lease =
                self.client.find_protected::<Lease>(&MEMBER_HEARTBEATS, &namespace_of(name), MEMBER).await?;
            if lease.is_some_and(|lease| label(&*lease, LEAVING_LABEL).is_some()) {
                delete::<ClusterProfile>(&self.client, NAMESPACE, name).await?;
                return self.clean_up(name).await;
            }
        }
        let id = profile.as_ref().and_then(token_id).unwrap_or_default();
        if let Some(profile) = profile.as_ref().filter(|_| name != self.hub) {
            credential::offer_renewal(&self.client, profile, &request::credential_id(id)).await?;
        }
        self.provision(name, id).await?;
        Ok(After::Delay(limits::RESYNC_PERIOD))
    }

    /// Creates a member's namespace and its contents. The ClusterProfile stores a copy of the namespace's
    /// export allowlist, so that a recreated namespace gets the allowlist before the member gains access.
    async fn provision(&self, name: &str, token_id: &str) -> Result<(), Error> {
        let [mut namespace, contents @ ..] = access::of_member(name, token_id, &self.resources);
        let profile: ClusterProfile = self.client.namespaced(NAMESPACE).get(name).await?;
        let saved = annotation(&profile.metadata, EXPORT_NAMESPACES);
        if let Some(limit) = saved {
            namespace["metadata"]["annotations"][EXPORT_NAMESPACES] = json!(limit);
        }
        let found = self.client.all::<Namespace>().get_opt(&namespace_of(name)).await?;
        match found.filter(|found| label(found, MEMBER_LABEL) == Some(name)) {
            Some(found) => {
                let limit = annotation(&found.metadata, EXPORT_NAMESPACES);
                if limit != saved {
                    let patch = json!({"metadata": {"annotations": {EXPORT_NAMESPACES: limit}}});
                    self.client.namespaced::<ClusterProfile>(NAMESPACE).merge(name, &patch).await?;
                }
            }
            None => drop(manifests::apply(&self.client, &[namespace]).await?),
        }
        manifests::apply(&self.client, &contents).await.map(drop)
    }

    /// Deletes a member's credentials, except the one with the id `keep`.
    async fn revoke(&self, name: &str, keep: &str) -> Result<(), Error> {
        let selector = format!("{MEMBER_LABEL}={name}");
        for credential in
            self.client.namespaced::<Secret>(bootstrap_token::NAMESPACE).list_labeled(&selector).await?
        {
            if refs::name(&credential).strip_prefix(SECRET_PREFIX) != Some(keep) {
                delete::<Secret>(&self.client, bootstrap_token::NAMESPACE, refs::name(&credential)).await?;
                info!(member = name, "revoked the credential of a cluster set member");
            }
        }
        Ok(())
    }

    async fn clean_up(&self, name: &str) -> Result<After, Error> {
        self.revoke(name, "").await?;
        let namespace = self.client.all::<Namespace>().get_opt(&namespace_of(name)).await?;
        if namespace.is_some_and(|one| label(&one, MEMBER_LABEL) == Some(name) && !refs::is_terminating(&one))
        {
            delete::<Namespace>(&self.client, "", &namespace_of(name)).await?;
        }
        Ok(After::Change)
    }
}

fn token_id(profile: &ClusterProfile) -> Option<&str> {
    profile.metadata.annotations.as_ref()?.get(TOKEN_ID).map(String::as_str)
}
