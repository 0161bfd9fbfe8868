//! Authorization: decides whether an [`Identity`] may perform the action described by [`Attributes`].
//!
//! A node that has left the cluster is always denied, and members of `system:masters` are always allowed.
//! Otherwise the authorizers in the [`chain`] run in order until one allows or denies. The default chain is
//! [`node`], for node identities, and [`rbac`], which [`policy`] keeps in sync with the stored roles and
//! bindings. A request that no authorizer allows is denied.

pub mod chain;
pub mod escalation;
pub mod expressions;
pub mod impersonate;
mod ingress;
pub mod node;
mod node_graph;
pub mod policy;
pub mod rbac;
pub mod review;
pub mod upsert;
mod webhook;

use std::{collections::BTreeMap, sync::Arc};

use api::{
    GroupResource, Reason, Status,
    identity::LEFT_NAMESPACE,
    status::{Cause, CauseType},
};
use arc_swap::ArcSwap;
use parking_lot::RwLock;
use registry::{Registry, past};
use tokio::sync::watch;

use self::chain::{Chain, Step};
use crate::{
    authn::{Identity, MASTERS, revocation::Revocations},
    request::Attributes,
};

/// The reason for denying an anonymous request that a role allows.
const ANONYMOUS_LIMIT: &str =
    "anonymous requests reach only the health, version and issuer discovery endpoints";
/// The reason of the `AlwaysDeny` authorizer.
const ALWAYS_DENIED: &str = "Everything is forbidden.";

/// An authorization decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Allowed, with the reason.
    Allow(String),
    /// Not allowed by any authorizer so far. The reason may be empty.
    NoOpinion(String),
    /// Denied, without consulting later authorizers.
    Deny(String),
    /// Denied, because the request came from a node that has left the cluster.
    Departed(String),
    /// No authorizer allowed the request, and one failed.
    Failed(String),
    /// Denied without consulting later authorizers, because a webhook failed or contradicted itself.
    DeniedOnError(String),
}

impl Decision {
    /// Returns the reason if the request is not allowed.
    #[cfg(test)]
    pub fn refusal(self) -> Option<String> {
        match self {
            Self::Allow(_) => None,
            Self::NoOpinion(why)
            | Self::Deny(why)
            | Self::Departed(why)
            | Self::Failed(why)
            | Self::DeniedOnError(why) => Some(why),
        }
    }

    /// Converts the decision to a result. Returns the standard Kubernetes 403 error if the request is not
    /// allowed, or a 500 error if an authorizer failed.
    pub fn require(&self, requester: &Identity, what: &Attributes) -> Result<(), Status> {
        match self {
            Self::Allow(_) => Ok(()),
            Self::NoOpinion(why) | Self::Deny(why) => Err(forbidden(requester, what, why)),
            Self::Departed(why) => {
                let mut status = forbidden(requester, what, why);
                let cause =
                    Cause { kind: CauseType::NodeDeparted, message: why.clone(), field: String::new() };
                status.details.get_or_insert_default().causes.push(cause);
                Err(status)
            }
            Self::Failed(why) | Self::DeniedOnError(why) => Err(Status::internal(why)),
        }
    }

    /// Whether the request is allowed.
    pub fn is_allowed(&self) -> bool {
        matches!(self, Self::Allow(_))
    }
}

/// Decides what an identity may do. Cheap to clone.
#[derive(Clone)]
pub struct Authorizer {
    registry: Registry,
    policy: Arc<RwLock<rbac::Policy>>,
    chain: Arc<ArcSwap<Chain>>,
    graph: Arc<node_graph::Graph>,
    /// The number of RBAC resources whose watch was lost and has not resynced yet.
    behind: watch::Sender<usize>,
    /// The revision that the policy has reached, by RBAC resource.
    applied: watch::Sender<BTreeMap<&'static str, i64>>,
    revocations: Revocations,
}

impl Authorizer {
    /// Creates an authorizer whose RBAC policy is empty until [`policy::follow`] loads it. `system:masters`
    /// is allowed from the start.
    pub fn new(registry: Registry, revocations: Revocations) -> Self {
        Self {
            registry,
            policy: Arc::default(),
            chain: Arc::default(),
            graph: Arc::default(),
            behind: watch::Sender::new(0),
            applied: watch::Sender::new(BTreeMap::new()),
            revocations,
        }
    }

    /// Replaces the authorizer chain.
    pub fn set_chain(&self, chain: Chain) {
        self.chain.store(Arc::new(chain));
    }

    /// Applies an edited configuration file. On error, the current chain stays in effect.
    pub(crate) fn reload(&self, text: &str) -> Result<(), chain::ReloadError> {
        self.chain.load_full().reread(text).map(|chain| self.set_chain(chain))
    }

    /// Returns an authorizer for admission policy expressions that shares this RBAC policy.
    pub fn for_expressions(&self) -> expressions::ByRoles {
        expressions::ByRoles { policy: Arc::clone(&self.policy), chain: Arc::clone(&self.chain) }
    }

    /// Authorizes a request. Waits only if a webhook must be called. Reading an object's past state also
    /// requires the `history` verb.
    pub async fn authorize(&self, requester: &Identity, what: &Attributes) -> Decision {
        let decision = self.decide(requester, what).await;
        if !(decision.is_allowed() && what.reads_history()) {
            return decision;
        }
        let history = Box::new(Attributes { verb: past::VERB.to_owned(), ..what.clone() });
        match Box::pin(self.decide(requester, &history)).await {
            Decision::NoOpinion(_) => {
                Decision::NoOpinion(format!("historical reads also require the verb {:?}", past::VERB))
            }
            decision => decision,
        }
    }

    async fn decide(&self, requester: &Identity, what: &Attributes) -> Decision {
        if let Some(node) = self.revocations.departed_node(requester) {
            return Decision::Departed(format!(
                "node {node:?} has left the cluster: join it with a token, or delete the ConfigMap {LEFT_NAMESPACE}/{node}"
            ));
        }
        if requester.is_in(MASTERS) {
            return Decision::Allow(String::new());
        }
        let chain = self.chain.load_full();
        let mut outcome = Decision::NoOpinion(String::new());
        for step in &chain.0 {
            let decision = match (step, requester.node()) {
                (Step::Node, Some(name)) => node::authorize(&self.registry, &self.graph, name, what),
                (Step::Node, None) => continue,
                (Step::Rbac, _) => self.authorize_by_roles(requester, what),
                (Step::AlwaysAllow, _) => Decision::Allow(String::new()),
                (Step::AlwaysDeny, _) => Decision::NoOpinion(ALWAYS_DENIED.into()),
                (Step::Webhook(webhook), _) => match Box::pin(webhook.authorize(requester, what)).await {
                    Ok(decision) => decision,
                    Err(why) if webhook.denies_on_failure() => Decision::DeniedOnError(why),
                    Err(why) => Decision::Failed(why),
                },
            };
            match decision {
                Decision::Allow(_)
                | Decision::Deny(_)
                | Decision::Departed(_)
                | Decision::DeniedOnError(_) => return decision,
                Decision::NoOpinion(why) => match &mut outcome {
                    Decision::NoOpinion(all) if all.is_empty() => *all = why,
                    Decision::NoOpinion(all) if !why.is_empty() => *all = format!("{all}\n{why}"),
                    _ => {}
                },
                Decision::Failed(_) => outcome = decision,
            }
        }
        outcome
    }

    /// Like [`Authorizer::authorize`], but returns a result. See [`Decision::require`].
    pub async fn require(&self, requester: &Identity, what: &Attributes) -> Result<(), Status> {
        self.authorize(requester, what).await.require(requester, what)
    }

    /// Authorizes a `get` again once it has found its object. A node may get a missing object, which could be
    /// created for another node while the request waits.
    pub(crate) async fn confirm_get(&self, requester: &Identity, what: &Attributes) -> Result<(), Status> {
        if requester.node().is_some() && node::allows_missing(what) {
            Box::pin(self.require(requester, what)).await?;
        }
        Ok(())
    }

    /// Authorizes a request for a health or version endpoint. The default roles open them to all users, so no
    /// webhook is called if the chain includes RBAC. Probes and nodes reach them with any chain.
    pub(crate) async fn authorize_public(&self, requester: &Identity, what: &Attributes) -> Decision {
        let is_probe = requester.is_anonymous() || requester.node().is_some();
        if !is_probe && !self.chain.load().0.iter().any(|step| matches!(step, Step::Rbac)) {
            return self.authorize(requester, what).await;
        }
        match self.authorize_by_roles(requester, what) {
            allowed @ Decision::Allow(_) if !requester.is_in(MASTERS) => allowed,
            _ => Decision::Allow(String::new()),
        }
    }

    /// Denies an anonymous request, with an explanation if a role allows it. Calls no webhook.
    pub(crate) fn deny_anonymous(&self, requester: &Identity, what: &Attributes) -> Decision {
        let why = if self.authorize_by_roles(requester, what).is_allowed() {
            ANONYMOUS_LIMIT
        } else if self.chain.load().0.iter().any(|step| matches!(step, Step::AlwaysDeny)) {
            ALWAYS_DENIED
        } else {
            ""
        };
        Decision::Deny(why.into())
    }

    fn authorize_by_roles(&self, requester: &Identity, what: &Attributes) -> Decision {
        self.policy.read().authorize(&requester.caller, what)
    }

    /// Whether the RBAC policy may be stale because a watch was lost.
    pub(crate) fn is_behind(&self) -> bool {
        *self.behind.borrow() > 0
    }

    /// Simulates a lost RBAC watch.
    #[cfg(test)]
    pub(crate) fn simulate_lost_watch(&self) {
        self.behind.send_modify(|lost| *lost += 1);
    }

    /// Waits until [`Authorizer::is_behind`] is false.
    pub(crate) async fn caught_up(&self) {
        // This wait cannot fail, because `self` owns the channel's sender.
        _ = self.behind.subscribe().wait_for(|behind| *behind == 0).await;
    }

    /// Calls `read_fn` with read access to the RBAC policy.
    pub fn read<T>(&self, read_fn: impl FnOnce(&rbac::Policy) -> T) -> T {
        read_fn(&self.policy.read())
    }

    fn change(&self, apply: impl FnOnce(&mut rbac::Policy)) {
        apply(&mut self.policy.write());
    }
}

/// Returns a 403 status with upstream's message.
pub fn forbidden(requester: &Identity, what: &Attributes, why: &str) -> Status {
    let user = &requester.caller.user;
    let mut message = if !what.is_resource() {
        format!("User {user:?} cannot {} path {:?}", what.verb, what.path)
    } else {
        let resource = what.qualified_resource();
        let permit = match what.namespace.as_str() {
            "" => "at the cluster scope".to_owned(),
            namespace => format!("in the namespace {namespace:?}"),
        };
        format!(
            "User {user:?} cannot {} resource {resource:?} in API group {:?} {permit}",
            what.verb, what.group
        )
    };
    if !why.is_empty() {
        message = format!("{message}: {why}");
    }
    if !what.is_resource() {
        let mut status = Status::failure(Reason::Forbidden, format!("forbidden: {message}"));
        status.details = Some(Box::default());
        return status;
    }
    let resource = GroupResource { group: what.group.clone(), resource: what.resource.clone() };
    Status::forbidden(&resource, &what.name, &message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forbidden_messages_match_upstream() {
        let requester = Identity::new("x", &[]);
        let mut what = Attributes {
            verb: "list".into(),
            version: "v1".into(),
            resource: "pods".into(),
            namespace: "default".into(),
            ..Attributes::default()
        };
        let message = |what: &Attributes, why: &str| forbidden(&requester, what, why).message;
        assert_eq!(
            message(&what, ""),
            r#"pods is forbidden: User "x" cannot list resource "pods" in API group "" in the namespace "default""#
        );
        what = Attributes {
            verb: "get".into(),
            group: "apps".into(),
            resource: "deployments".into(),
            subresource: "scale".into(),
            name: "d".into(),
            namespace: String::new(),
            ..what
        };
        assert_eq!(
            message(&what, "because"),
            r#"deployments.apps "d" is forbidden: User "x" cannot get resource "deployments/scale" in API group "apps" at the cluster scope: because"#
        );
        let path = Attributes { verb: "get".into(), path: "/metrics".into(), ..Attributes::default() };
        assert_eq!(message(&path, ""), r#"forbidden: User "x" cannot get path "/metrics""#);
    }
}
