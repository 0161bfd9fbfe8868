//! The admission chain: what the cluster, not the kind, has to say about a write.
//!
//! ```text
//!   draft --mutate--> Mutated --(what the kind computes, ownership, validation, claims)--> validate --> Admitted --> storage
//! ```
//!
//! Invariant C1: [`Admitted`] can only be made here, and storage takes nothing else, so a write that skips admission
//! does not compile.
//!
//! Plugins know neither the store nor its caches. What they have to know of other objects they ask for through
//! [`Lookup`].

mod certificates;
mod claim_resize;
mod default_class;
mod external_ips;
mod limit_ranger;
pub(crate) mod matching;
mod namespace;
mod node_restriction;
mod own_addresses;
mod pod_resize;
pub mod pod_security;
pub(crate) mod policies;
mod priority;
mod resource_claims;
mod runtime_class;
mod service_account;
mod storage_protection;
mod taints;
mod tolerations;
mod topology_labels;
pub(crate) mod webhooks;

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use api::{GroupVersionKind, Status};
use async_trait::async_trait;
use parking_lot::Mutex;
use serde_json::{Value, value::RawValue};

use crate::{
    AdmissionPlugin, Options, Resource,
    contract::{Caller, Encoded, WriteOptions},
    outbound::{Authorization, Webhooks},
};

use self::{
    matching::Constraints,
    webhooks::{Half, Mutation, Subject},
};

/// What plugins can learn of the cluster: other objects, of built-in resources only, and the names and versions of those that they judge.
#[async_trait]
pub(crate) trait Lookup: Send + Sync {
    /// One object; `namespace` is empty for resources without namespaces. It is found even if it was created a moment
    /// ago through another server.
    async fn find(
        &self,
        group: &str,
        plural: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Encoded>>, Status>;

    /// One object, as far as this server has heard of it.
    fn cached(&self, group: &str, plural: &str, namespace: &str, name: &str) -> Option<Arc<Encoded>>;

    /// The objects of a namespace, or of all when it is empty, as far as this server has heard of them.
    fn list(&self, group: &str, plural: &str, namespace: &str) -> Vec<Arc<Encoded>>;

    /// The row that serves a kind.
    fn row_of(&self, kind: &GroupVersionKind) -> Option<Arc<Resource>>;

    /// The objects of any resource in a namespace, or everywhere when it is empty, as far as this server has heard of them.
    async fn objects(&self, row: &Resource, namespace: &str) -> Result<Vec<Value>, Status>;

    /// The admission policies that are bound.
    async fn policies(&self, kind: policies::Kind) -> Result<policies::Policies, Status>;

    /// The webhooks that are configured.
    async fn webhooks(&self, half: Half) -> Result<webhooks::Webhooks, Status>;

    /// Under which other names the objects of a resource are served, this subresource included.
    fn equivalents(&self, row: &Resource, subresource: &str) -> Vec<Arc<Resource>>;

    /// An object of a request as it is seen `through` one of its names: in its version, and as the subresource shows it.
    async fn view(&self, request: &Request<'_>, through: &Resource, object: &Value) -> Result<Value, Status>;

    /// What becomes of the object `before` when its view is replaced by `viewed`.
    async fn take_back(
        &self,
        request: &Request<'_>,
        through: &Resource,
        before: &Value,
        viewed: Value,
    ) -> Result<Value, Status>;
}

/// What is being done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// An object appears.
    Create,
    /// An object changes.
    Update,
    /// An object is asked to go.
    Delete,
    /// A connection through an object is asked for, such as `exec`.
    Connect,
}

impl Operation {
    /// As rules of webhooks and policies write it.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

/// A write, as plugins see it.
pub(crate) struct Request<'a> {
    pub(crate) cluster: &'a dyn Lookup,
    pub(crate) options: &'a Options,
    pub(crate) caller: &'a Caller,
    pub(crate) row: &'a Resource,
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
    pub(crate) subresource: &'a str,
    pub(crate) operation: Operation,
    pub(crate) old: Option<&'a Value>,
    /// What the caller wants of the write: a dry run, a field manager.
    pub(crate) write: &'a WriteOptions,
    /// The `DeleteOptions` of a deletion.
    pub(crate) deletion: Option<&'a Value>,
    /// Whether it follows from a request that was judged already: a pod changes because of a binding.
    pub(crate) is_judged: bool,
    /// The means to call webhooks, once a transport has lent them.
    pub(crate) webhooks: Option<&'a dyn Webhooks>,
    pub(crate) warnings: &'a Warnings,
    /// Who decides what a caller may do, once a transport has lent it.
    pub(crate) authorizer: Option<&'a dyn Authorization>,
}

/// Answers expressions that ask what somebody may do.
pub(crate) struct CallersRights<'a> {
    caller: &'a Caller,
    by: Option<&'a dyn Authorization>,
}

impl expressions::Authorizer for CallersRights<'_> {
    fn authorize(&self, check: &expressions::Check<'_>, verb: &str) -> expressions::Decision {
        match self.by {
            Some(by) => by.decide(self.caller, check, verb),
            // Without rules of access there are only those who need none.
            None => expressions::Decision {
                allowed: self.caller.groups.iter().any(|group| group == "system:masters"),
                ..expressions::Decision::default()
            },
        }
    }
}

/// What the caller should know although the write goes through, and whether a webhook refused it.
#[derive(Debug, Default)]
pub(crate) struct Warnings {
    said: Mutex<Vec<String>>,
    is_refused: AtomicBool,
}

impl Warnings {
    /// Says one thing, once.
    pub(crate) fn say(&self, what: impl Into<String>) {
        let (what, mut said) = (what.into(), self.said.lock());
        if said.len() < crate::limits::WARNINGS_MAX && !said.contains(&what) {
            said.push(what);
        }
    }

    /// Everything that was said.
    pub(crate) fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.said.lock())
    }

    /// Remembers that a webhook refuses.
    fn refuse(&self) {
        self.is_refused.store(true, Ordering::Relaxed);
    }

    /// Whether a webhook refused.
    pub(crate) fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Relaxed)
    }
}

impl Request<'_> {
    /// Whether it is about this core resource itself.
    fn is(&self, plural: &str, operation: Operation) -> bool {
        self.is_resource(plural) && self.subresource.is_empty() && self.operation == operation
    }

    fn is_resource(&self, plural: &str) -> bool {
        self.row.group.is_empty() && self.row.plural == plural
    }

    fn runs(&self, plugin: AdmissionPlugin) -> bool {
        !self.options.disabled_admission_plugins.contains(&plugin)
    }

    /// For expressions that ask what the caller may do.
    fn authorizer(&self) -> CallersRights<'_> {
        CallersRights { caller: self.caller, by: self.authorizer }
    }

    /// 403 with the reason.
    pub(crate) fn forbid(&self, why: &str) -> Status {
        Status::forbidden(&self.row.group_resource(), self.name, why)
    }
}

/// An object that went through the mutating half.
#[derive(Debug)]
pub(crate) struct Mutated {
    object: Value,
    /// Whether the other half has nothing more to say.
    is_judged: bool,
    /// The text of its `managedFields`, if they are kept apart; see [`is_inspected`].
    pub(crate) managed_fields: Option<Box<RawValue>>,
}

impl Mutated {
    /// The object.
    pub(crate) fn object(&self) -> &Value {
        &self.object
    }

    /// The object, for what comes between the halves.
    pub(crate) fn object_mut(&mut self) -> &mut Value {
        &mut self.object
    }
}

/// An object that went through the whole chain.
#[derive(Debug)]
pub(crate) struct Admitted(Value, Option<Box<RawValue>>);

impl Admitted {
    /// The object.
    pub(crate) fn object(&self) -> &Value {
        &self.0
    }

    /// The text of its `managedFields`, if they are kept apart.
    pub(crate) fn managed_fields(&self) -> Option<&RawValue> {
        self.1.as_deref()
    }

    /// The same object in the version in which it is stored.
    pub(crate) async fn in_version<F: Future<Output = Result<Value, Status>>>(
        self,
        convert: impl FnOnce(Value) -> F,
    ) -> Result<Self, Status> {
        Ok(Self(convert(self.0).await?, self.1))
    }
}

/// Whether the rules of any webhook or policy name the request. These see whole objects; nobody else here looks at `managedFields`.
pub(crate) async fn is_inspected(request: &Request<'_>) -> Result<bool, Status> {
    if request.is_judged || webhooks::is_exempt(request.row) {
        return Ok(false);
    }
    let mut subject = None;
    let mut names =
        |constraints: &Constraints| subject.get_or_insert_with(|| Subject::of(request)).is_named(constraints);
    for half in [Half::Mutating, Half::Validating] {
        if request.cluster.webhooks(half).await?.iter().any(|webhook| names(&webhook.constraints)) {
            return Ok(true);
        }
    }
    for kind in [policies::Kind::Mutating, policies::Kind::Validating] {
        if request.cluster.policies(kind).await?.iter().any(|policy| names(&policy.constraints)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The mutating half, in upstream's order. If a webhook changes something, everybody looks at it once more: a container that it adds gets its
/// token and its limits like the others.
pub(crate) async fn mutate(request: &Request<'_>, mut object: Value) -> Result<Mutated, Status> {
    if request.is_judged {
        return Ok(Mutated { object, is_judged: true, managed_fields: None });
    }
    namespace::exists(request).await?;
    let mut webhooks = Mutation::begin(request).await?;
    let mut policies = policies::Mutation::begin(request).await?;
    let mut is_first = true;
    loop {
        limit_ranger::apply(request, &mut object)?;
        if request.is("pods", Operation::Create) && request.runs(AdmissionPlugin::ServiceAccount) {
            service_account::apply(request, &mut object).await?;
        }
        taints::apply(request, &mut object);
        priority::apply(request, &mut object).await?;
        if request.runs(AdmissionPlugin::DefaultTolerationSeconds) {
            tolerations::apply(request, &mut object);
        }
        default_class::apply(request, &mut object)?;
        storage_protection::apply(request, &mut object);
        runtime_class::apply(request, &mut object).await?;
        topology_labels::apply(request, &mut object).await?;
        let has_changed = policies.round(request, &mut object).await?;
        webhooks.round(request, &mut object).await?;
        let is_changed_first = has_changed && std::mem::take(&mut is_first);
        if !(webhooks.again() || is_changed_first) {
            return Ok(Mutated { object, is_judged: false, managed_fields: None });
        }
    }
}

/// The validating half.
pub(crate) async fn validate(request: &Request<'_>, mutated: Mutated) -> Result<Admitted, Status> {
    let Mutated { object, is_judged, managed_fields } = mutated;
    if is_judged {
        return Ok(Admitted(object, managed_fields));
    }
    node_restriction::check(request, Some(&object))?;
    node_restriction::check_registration(request).await?;
    node_restriction::check_departure_record(request).await?;
    limit_ranger::check(request, &object)?;
    pod_security::check(request, &object).await?;
    priority::check(request, &object)?;
    claim_resize::check(request, &object).await?;
    resource_claims::check(request, &object).await?;
    runtime_class::check(request, &object).await?;
    external_ips::check(request, &object)?;
    pod_resize::check(request, &object).await?;
    own_addresses::check(request, &object).await?;
    policies::validate(request, &object).await?;
    certificates::check(request, &object)?;
    certificates::check_revocation(request)?;
    webhooks::validate(request, &object).await?;
    Ok(Admitted(object, managed_fields))
}

/// The chain of a deletion.
pub(crate) async fn delete(request: &Request<'_>) -> Result<(), Status> {
    namespace::deletable(request)?;
    node_restriction::check(request, None)?;
    node_restriction::check_departure_record(request).await?;
    certificates::check_revocation(request)?;
    configured(request, Value::Null).await.map(drop)
}

/// The chain of what is posted to an object and not stored: a binding, an eviction, the wish to connect.
pub(crate) async fn posted(request: &Request<'_>, mut body: Value) -> Result<Value, Status> {
    namespace::exists(request).await?;
    node_restriction::check_posted(request).await?;
    topology_labels::apply(request, &mut body).await?;
    configured(request, body).await
}

/// The policies and webhooks of a cluster, both halves at once, for requests that store nothing. `object` is null when there is none.
async fn configured(request: &Request<'_>, mut object: Value) -> Result<Value, Status> {
    let mut policies = policies::Mutation::begin(request).await?;
    let mut webhooks = Mutation::begin(request).await?;
    let has_changed = policies.round(request, &mut object).await?;
    webhooks.round(request, &mut object).await?;
    if webhooks.again() || has_changed {
        policies.round(request, &mut object).await?;
        webhooks.round(request, &mut object).await?;
    }
    policies::validate(request, &object).await?;
    webhooks::validate(request, &object).await?;
    Ok(object)
}

/// An object that stays for a while after its deletion was admitted.
pub(crate) fn terminating(object: Value) -> Mutated {
    Mutated { object, is_judged: true, managed_fields: None }
}
