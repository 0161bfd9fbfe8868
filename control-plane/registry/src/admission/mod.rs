//! Admission control: plugins that mutate or reject writes after authorization.
//!
//! ```text
//!   request --> managed fields --> mutate --> defaults, validation --> validate --> protected data --> ResourceQuota --> storage
//! ```
//!
//! The mutating and validating phases both run the plugins of a [`Registry`] in order: built-in plugins in
//! kube-apiserver's order, then [registered](Registry::register) plugins, then admission policies and
//! webhooks. A registered plugin's changes are therefore defaulted and validated like client input, and are
//! visible to PodSecurity, policies, webhooks and quota.
//!
//! All built-in plugins, including those for admission policies and webhooks, access the request and the
//! cluster only through the public methods of [`Request`]. tests/tidy enforces this.
//!
//! Invariant C1: storage accepts only an `Admitted` object. Only `validate` creates one, and it consumes the
//! result of `mutate`, so a write that skips or repeats a phase does not compile. An assertion checks that
//! object validation ran between the two.

mod always_pull_images;
mod built_in;
mod certificates;
mod claim_resize;
mod default_class;
mod external_ips;
mod limit_ranger;
mod matching;
mod namespace;
mod node_restriction;
mod plugin;
mod pod_ips;
mod pod_resize;
pub mod pod_security;
mod policies;
mod priority;
mod protected;
mod recent;
mod recovery;
mod request;
mod reserved_addresses;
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
    webhooks::{Phase, Subject},
};
pub(crate) use self::{node_restriction::check_pod_status, resource_claims::claim_permission_errors};
pub use self::{
    node_restriction::is_node_settable_label,
    plugin::{AdmissionPlugin, DuplicatePlugin, Registry},
    request::{Operation, Request},
};
use crate::{Resource, contract::Encoded, tree::Unparsed};
// Types that appear in the method signatures of `Request`.
pub use crate::{AuditAnnotations, Snapshot, WriteOptions, outbound::CallError};
pub use expressions;

pub(crate) use self::request::States;

/// Cluster access for plugins: object lookups, resource discovery and version conversion.
#[async_trait]
pub(crate) trait Lookup: Send + Sync {
    /// Gets an object of a built-in resource, even if it was just created through another server. `namespace`
    /// is empty for cluster-scoped resources.
    async fn find(
        &self,
        group: &str,
        plural: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Encoded>>, Status>;

    /// Waits until this server's caches reflect all acknowledged writes.
    async fn catch_up(&self) -> Result<(), Status>;

    /// Gets an object from this server's cache, which may be stale.
    fn cached(&self, group: &str, plural: &str, namespace: &str, name: &str) -> Option<Arc<Encoded>>;

    /// Lists cached objects in a namespace, or in all namespaces if `namespace` is empty.
    fn list(&self, group: &str, plural: &str, namespace: &str) -> Vec<Arc<Encoded>>;

    /// Looks up a resource by group, version and name.
    fn row_named(&self, resource: &GroupVersionResource) -> Option<Arc<Resource>>;

    /// Gets an object of any resource, even if it was just created through another server.
    async fn object(&self, target: &Target) -> Result<Option<Value>, Status>;

    /// Looks up the resource that serves a kind.
    fn row_of(&self, kind: &GroupVersionKind) -> Option<Arc<Resource>>;

    /// Lists cached objects of any resource in a namespace, or in all namespaces if `namespace` is empty.
    async fn objects(&self, row: &Resource, namespace: &str) -> Result<Vec<Value>, Status>;

    /// Returns a snapshot of a resource's cache. Returns `None` while the cache is reloading, unless `wait`
    /// is set.
    async fn present(&self, group: &str, plural: &str, wait: bool) -> Result<Option<Snapshot>, Status>;

    /// Returns plugin state that lasts for the lifetime of the server.
    fn states(&self) -> &States;

    /// Returns the other resources that serve the same objects and have this subresource.
    fn equivalents(&self, row: &Resource, subresource: &str) -> Vec<Arc<Resource>>;

    /// Converts an object to the version of the equivalent resource `through`, and to the subresource's kind.
    async fn view(&self, request: &Request<'_>, through: &Resource, object: &Value) -> Result<Value, Status>;

    /// The inverse of `view`: converts the mutated object `viewed` back from the equivalent resource, and
    /// applies it to the original object `before`.
    async fn merge_view(
        &self,
        request: &Request<'_>,
        through: &Resource,
        before: &Value,
        viewed: Value,
    ) -> Result<Value, Status>;
}

/// Collects warnings for the client, and records whether a webhook rejected the request.
#[derive(Debug, Default)]
pub(crate) struct Warnings {
    messages: Mutex<Vec<String>>,
    is_refused: AtomicBool,
}

impl Warnings {
    /// Adds a warning, unless it is a duplicate or the limit is reached.
    pub(crate) fn record(&self, what: impl Into<String>) {
        let (what, mut messages) = (what.into(), self.messages.lock());
        if messages.len() < crate::limits::WARNINGS_MAX && !messages.contains(&what) {
            messages.push(what);
        }
    }

    /// Removes and returns all warnings.
    pub(crate) fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.messages.lock())
    }

    /// Records that a webhook rejected the request.
    fn refuse(&self) {
        self.is_refused.store(true, Ordering::Relaxed);
    }

    /// Whether a webhook rejected the request.
    pub(crate) fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Relaxed)
    }
}

/// An object that has passed mutating admission.
#[derive(Debug)]
pub(crate) struct Mutated {
    object: Value,
    /// Whether the request was already admitted, so the validating phase is skipped.
    pub(crate) is_admitted: bool,
    /// Whether the object has passed its kind's validation.
    pub(crate) is_validated: bool,
    /// The parts of the object that were left unparsed; see [`is_inspected`].
    pub(crate) unparsed: Unparsed,
}

impl Mutated {
    /// The object.
    pub(crate) fn object(&self) -> &Value {
        &self.object
    }

    /// Returns the object for modification between the mutating and validating admission phases.
    pub(crate) fn object_mut(&mut self) -> &mut Value {
        &mut self.object
    }
}

/// An object that has passed both admission phases.
#[derive(Debug)]
pub(crate) struct Admitted(Value, Unparsed);

impl Admitted {
    /// The object.
    pub(crate) fn object(&self) -> &Value {
        &self.0
    }

    /// Returns the parts of the object that were left unparsed.
    pub(crate) fn unparsed(&self) -> &Unparsed {
        &self.1
    }

    /// Returns a copy that has no `managedFields`.
    pub(crate) fn without_managed_fields(&self) -> Self {
        let mut object = self.0.clone();
        crate::tree::take(&mut object, &["metadata", "managedFields"]);
        Self(object, Unparsed { managed_fields: None, spec: self.1.spec.clone() })
    }

    /// Converts the object to its storage version.
    pub(crate) async fn in_version<F: Future<Output = Result<Value, Status>>>(
        self,
        convert: impl FnOnce(Value) -> F,
    ) -> Result<Self, Status> {
        Ok(Self(convert(self.0).await?, self.1))
    }
}

/// Whether admission needs the complete object, including `managedFields`. True if a webhook or policy rule
/// matches the request, or if a plugin opts in.
pub(crate) async fn is_inspected(request: &Request<'_>) -> Result<bool, Status> {
    if !request.is_admitted && request.options.admission.reads_managed_fields(request)? {
        return Ok(true);
    }
    // A request that is exempt from policies is also exempt from webhooks.
    if request.is_admitted || policies::is_exempt(request) {
        return Ok(false);
    }
    let mut subject = None;
    let mut names =
        |constraints: &Constraints| subject.get_or_insert_with(|| Subject::of(request)).is_named(constraints);
    for phase in [Phase::Mutating, Phase::Validating] {
        if webhooks::current(request, phase).await?.iter().any(|webhook| names(&webhook.constraints)) {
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
    if !request.is_admitted {
        request.options.admission.mutate(request, &mut object).await?;
    }
    // Every change by a webhook or policy causes a second round, and may have added unknown fields.
    if request.rounds.is_second_wanted()
        && let Some(location) = &request.row.location
    {
        location.prune(&mut object);
    }
    if request.operation == Operation::Create {
        protected::drop_keys(request, &mut object);
    }
    Ok(Mutated {
        object,
        is_admitted: request.is_admitted,
        is_validated: false,
        unparsed: Unparsed::default(),
    })
}

/// The validating phase.
pub(crate) async fn validate(request: &Request<'_>, mutated: Mutated) -> Result<Admitted, Status> {
    let Mutated { object, is_admitted, is_validated, unparsed } = mutated;
    if !is_admitted {
        assert!(is_validated, "C1: an object is validated between mutating and validating admission");
        if request.row.group == webhooks::GROUP {
            Box::pin(policies::authorize_parameters(request, &object)).await?;
        }
        request.options.admission.validate(request, &object).await?;
        protected::check(request, Some(&object))?;
    }
    // A Binding was already admitted, but it copies its labels and annotations to the pod.
    protected::check_keys(request, &object)?;
    Ok(Admitted(object, unparsed))
}

/// Runs mutating and validating admission for a request that stores no object: a deletion, binding, eviction,
/// token request or connection. `body` is null if absent.
pub(crate) async fn admit(request: &Request<'_>, mut body: Value) -> Result<Value, Status> {
    assert!(!request.stores_object(), "C1: an object that is stored is validated between the phases");
    request.options.admission.mutate(request, &mut body).await?;
    request.options.admission.validate(request, &body).await?;
    if request.operation == Operation::Delete {
        protected::check(request, None)?;
    }
    Ok(body)
}

/// Wraps an object that remains in a terminating state after its deletion was admitted.
pub(crate) fn terminating(object: Value) -> Mutated {
    Mutated { object, is_admitted: true, is_validated: false, unparsed: Unparsed::default() }
}
