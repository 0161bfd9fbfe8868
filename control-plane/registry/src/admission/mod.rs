//! Admission: plugins that change or refuse writes after they were authorized.
//!
//! ```text
//!   request --> mutate --> defaults, managed fields, validation --> validate --> protected data --> ResourceQuota --> storage
//! ```
//!
//! Both phases run the plugins of a [`Registry`] in order: the built-in ones as kube-apiserver orders them, then those that were
//! [registered](Registry::register), then admission policies and webhooks. So what a registered plugin changes is defaulted and
//! validated like the client's own fields, and is seen by PodSecurity, policies, webhooks and quota.
//!
//! ```
//! # extern crate kontiki_registry as registry;
//! use api::Status;
//! use registry::admission::{AdmissionPlugin, Operation, Registry, Request};
//! use serde_json::Value;
//!
//! struct RequireOwner;
//!
//! #[async_trait::async_trait]
//! impl AdmissionPlugin for RequireOwner {
//!     fn name(&self) -> &str {
//!         "RequireOwner"
//!     }
//!
//!     fn handles(&self, request: &Request<'_>) -> bool {
//!         request.operation() == Operation::Create && request.is_for("apps", "deployments")
//!     }
//!
//!     async fn validate(&self, request: &Request<'_>, object: &Value) -> Result<(), Status> {
//!         match object.pointer("/metadata/labels/owner") {
//!             Some(_) => Ok(()),
//!             None => Err(request.forbid("the label `owner` is required")),
//!         }
//!     }
//! }
//!
//! Registry::default().register(std::sync::Arc::new(RequireOwner)).unwrap();
//! ```
//!
//! The built-in plugins see a request and the cluster only through the public methods of [`Request`], also those that run
//! admission policies and webhooks; tests/tidy checks that.
//!
//! Invariant C1: storage takes only an `Admitted` object. Only `validate` makes one, and it consumes the result of `mutate`, so a
//! write that skips or repeats a phase does not compile. That validation came between the two is asserted.

mod built_in;
mod certificates;
mod claim_resize;
mod default_class;
mod external_ips;
mod limit_ranger;
mod matching;
mod namespace;
mod node_restriction;
mod own_addresses;
mod plugin;
mod pod_ips;
mod pod_resize;
pub mod pod_security;
mod policies;
mod priority;
mod protected;
mod request;
mod resource_claims;
mod runtime_class;
mod service_account;
mod storage_protection;
mod taints;
mod tolerations;
mod topology_labels;
mod webhooks;

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use api::{GroupVersionKind, GroupVersionResource, Status, objects::Target};
use async_trait::async_trait;
use parking_lot::Mutex;
use serde_json::Value;

use self::{
    matching::Constraints,
    webhooks::{Half, Subject},
};
pub use self::{
    node_restriction::is_node_settable_label,
    plugin::{AdmissionPlugin, DuplicatePlugin, Registry},
    request::{Operation, Request},
};
use crate::{Resource, contract::Encoded, tree::Unparsed};
// What the signatures of `Request` name.
pub use crate::{AuditAnnotations, Snapshot, WriteOptions, outbound::CallError};
pub use expressions;

pub(crate) use self::request::States;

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

    /// The row of a resource.
    fn row_named(&self, resource: &GroupVersionResource) -> Option<Arc<Resource>>;

    /// One object of any resource. It is found even if it was created a moment ago through another server.
    async fn object(&self, target: &Target) -> Result<Option<Value>, Status>;

    /// The row that serves a kind.
    fn row_of(&self, kind: &GroupVersionKind) -> Option<Arc<Resource>>;

    /// The objects of any resource in a namespace, or everywhere when it is empty, as far as this server has heard of them.
    async fn objects(&self, row: &Resource, namespace: &str) -> Result<Vec<Value>, Status>;

    /// All objects of a resource. While its cache is filled anew there are none, unless that is waited for.
    async fn present(&self, group: &str, plural: &str, wait: bool) -> Result<Option<Snapshot>, Status>;

    /// What plugins keep for as long as the server runs.
    fn states(&self) -> &States;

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

/// An object that went through the mutating half.
#[derive(Debug)]
pub(crate) struct Mutated {
    object: Value,
    /// Whether the other half has nothing more to say.
    is_judged: bool,
    /// Whether the kind's validation has accepted it.
    pub(crate) is_validated: bool,
    /// The parts that are missing from the tree; see [`is_inspected`].
    pub(crate) unparsed: Unparsed,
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
pub(crate) struct Admitted(Value, Unparsed);

impl Admitted {
    /// The object.
    pub(crate) fn object(&self) -> &Value {
        &self.0
    }

    /// The parts that are missing from the tree.
    pub(crate) fn unparsed(&self) -> &Unparsed {
        &self.1
    }

    /// The same object in the version in which it is stored.
    pub(crate) async fn in_version<F: Future<Output = Result<Value, Status>>>(
        self,
        convert: impl FnOnce(Value) -> F,
    ) -> Result<Self, Status> {
        Ok(Self(convert(self.0).await?, self.1))
    }
}

/// Whether the rules of any webhook or policy name the request. These see whole objects, as do plugins that ask for it; nobody else
/// here looks at `managedFields`.
pub(crate) async fn is_inspected(request: &Request<'_>) -> Result<bool, Status> {
    if !request.is_judged && request.options.admission.reads_managed_fields(request)? {
        return Ok(true);
    }
    if request.is_judged || webhooks::is_exempt(request.row) {
        return Ok(false);
    }
    let mut subject = None;
    let mut names =
        |constraints: &Constraints| subject.get_or_insert_with(|| Subject::of(request)).is_named(constraints);
    for half in [Half::Mutating, Half::Validating] {
        if webhooks::current(request, half).await?.iter().any(|webhook| names(&webhook.constraints)) {
            return Ok(true);
        }
    }
    for kind in [policies::Kind::Mutating, policies::Kind::Validating] {
        if policies::current(request, kind).await?.iter().any(|policy| names(&policy.constraints)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The mutating phase.
pub(crate) async fn mutate(request: &Request<'_>, mut object: Value) -> Result<Mutated, Status> {
    if !request.is_judged {
        request.options.admission.mutate(request, &mut object).await?;
    }
    Ok(Mutated { object, is_judged: request.is_judged, is_validated: false, unparsed: Unparsed::default() })
}

/// The validating phase.
pub(crate) async fn validate(request: &Request<'_>, mutated: Mutated) -> Result<Admitted, Status> {
    let Mutated { object, is_judged, is_validated, unparsed } = mutated;
    if !is_judged {
        assert!(is_validated, "C1: an object is validated between mutating and validating admission");
        request.options.admission.validate(request, &object).await?;
        protected::check(request, Some(&object))?;
    }
    Ok(Admitted(object, unparsed))
}

/// Both phases for a request that stores no object: a deletion, a binding, an eviction, a connection. `body` is null if there is none.
pub(crate) async fn admit(request: &Request<'_>, mut body: Value) -> Result<Value, Status> {
    assert!(!request.stores_object(), "C1: an object that is stored is validated between the phases");
    request.options.admission.mutate(request, &mut body).await?;
    request.options.admission.validate(request, &body).await?;
    if request.operation == Operation::Delete {
        protected::check(request, None)?;
    }
    Ok(body)
}

/// An object that stays for a while after its deletion was admitted.
pub(crate) fn terminating(object: Value) -> Mutated {
    Mutated { object, is_judged: true, is_validated: false, unparsed: Unparsed::default() }
}
