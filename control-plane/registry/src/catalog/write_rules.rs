//! The ways in which the generic write verbs differ between resources, as in the strategies of
//! k8s.io/kubernetes `pkg/registry`. Each row of the resource table lists its rules.

use serde_json::Value;

use super::Resource;

/// A behavior of the write verbs that only some resources have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteRule {
    /// `metadata.generation` counts changes of the spec.
    Generation,
    /// The generation also counts changes of the annotations, because the controller acts on them.
    AnnotationGeneration,
    /// The generation also counts changes of the labels.
    LabelGeneration,
    /// The generation is 1, and no update changes it.
    FixedGeneration,
    /// The generation counts changes of the spec, but a new object has none.
    LateGeneration,
    /// A deletion ignores the propagation policy, because the garbage collector does not watch the resource.
    NoPropagation,
    /// The two system PriorityClasses cannot be deleted individually.
    KeepsSystemObjects,
    /// Removing an object also deletes the Endpoints of the same name.
    DeletesEndpoints,
    /// The objects record cluster IP allocations, which are repaired after each write.
    RecordsAllocations,
    /// A PUT must specify the resource version.
    ConditionalUpdate,
    /// A PUT creates a missing object.
    CreateOnUpdate,
    /// A deletion returns the object instead of a `Status`.
    ReturnsDeleted,
    /// Finalizer names need no domain prefix.
    AnyFinalizer,
    /// `generateName` is validated only on create.
    AnyLaterPrefix,
    /// A status update changes no metadata.
    StatusOnly,
    /// A status update does not change the labels.
    StatusKeepsLabels,
    /// A status update does not change the owner references.
    StatusKeepsOwners,
    /// Only a create sets the spec, and no field manager owns it.
    UnownedSpec,
    /// Renewals by nodes and by the control plane are heartbeats, which the store may delay.
    Heartbeats,
    /// No component acts on the objects, so the store may delay those that nodes write.
    Informational,
    /// A create by a node takes over the placeholder that reserves its name.
    Registration,
    /// Admission measures the size of the object, so no part of it may stay unparsed.
    ParsedWhole,
    /// A POST to this subresource, or to the resource if the name is empty, runs an action.
    Posts(&'static str, Action),
}

/// An operation on a pod that a client requests with a POST.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Assigns the pod to a node.
    Bind,
    /// Deletes the pod if its disruption budget allows it.
    Evict,
}

impl WriteRule {
    /// The rules of every custom resource.
    pub(crate) const CUSTOM: &[Self] = &[
        Self::Generation,
        Self::ConditionalUpdate,
        Self::AnyFinalizer,
        Self::AnyLaterPrefix,
        Self::StatusOnly,
    ];
}

impl Resource {
    /// Whether the rule applies to this resource.
    pub(crate) fn has(&self, rule: WriteRule) -> bool {
        self.rules.contains(&rule)
    }

    /// Returns the top-level fields that a write of the main resource never owns, and that an update keeps.
    pub(crate) fn unowned_fields(&self) -> impl Iterator<Item = &'static str> {
        let spec = self.has(WriteRule::UnownedSpec).then_some("spec");
        spec.into_iter().chain(self.has_status().then_some("status"))
    }

    /// Returns the action that a POST to this subresource runs.
    pub(crate) fn action(&self, subresource: &str) -> Option<Action> {
        self.rules.iter().find_map(|rule| {
            let WriteRule::Posts(name, action) = rule else { return None };
            (*name == subresource).then_some(*action)
        })
    }

    /// Returns the warning for deleting objects with these `DeleteOptions`.
    #[doc(hidden)]
    pub fn deletion_warning(&self, options: &Value) -> Option<String> {
        let is_default = options["propagationPolicy"].is_null() && options["orphanDependents"].is_null();
        self.strategy.propagation_warning().filter(|_| is_default).map(str::to_owned)
    }

    /// Whether a PUT may create a missing object.
    #[doc(hidden)]
    pub fn create_on_update(&self) -> bool {
        self.has(WriteRule::CreateOnUpdate)
    }
}
