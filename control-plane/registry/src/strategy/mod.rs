//! Strategies: the only extension point for kind-specific behavior. Every method has a default.
//!
//! A strategy operates on JSON values and performs no I/O. A kind requests additional allocations (addresses,
//! ports) through [`Strategy::claims`], and the request handlers add them to the write's transaction.

use std::{borrow::Cow, ops::Deref, sync::Arc};

use api::status::Cause;
use serde_json::Value;

use crate::{Caller, Options};

pub(crate) mod admission_policy;
pub(crate) mod autoscaler;
pub(crate) mod certificates;
mod claim_spec;
pub(crate) mod claims;
mod conditions;
pub(crate) mod config;
mod container;
pub(crate) mod cronjob;
pub(crate) mod definition;
pub(crate) mod devices;
pub(crate) mod endpoints;
pub(crate) mod event;
pub(crate) mod fields;
pub(crate) mod flow_control;
mod image;
mod job;
mod label_keys;
pub(crate) mod limit_range;
pub(crate) mod misc;
pub(crate) mod namespace;
pub(crate) mod networking;
pub(crate) mod node;
pub(crate) mod pod;
mod pod_rules;
pub(crate) mod pod_spec;
pub(crate) mod pod_template;
pub(crate) mod rbac;
pub(crate) mod resource_quota;
pub(crate) mod rules;
pub(crate) mod service;
pub(crate) mod service_cidr;
pub(crate) mod signing_request;
pub(crate) mod static_pod;
pub(crate) mod status;
pub(crate) mod storage;
pub(crate) mod storage_driver;
pub(crate) mod storage_migration;
mod sysctl;
pub(crate) mod warnings;
pub(crate) mod webhook;
pub(crate) mod workload;

use claims::Claims;

/// A field that can be used in field selectors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selectable {
    /// The field's name in a selector.
    pub name: Cow<'static, str>,
    path: Path,
    /// The value used when the field is absent.
    pub default: &'static str,
    /// Another selectable field to fall back to when this one is empty.
    pub fallback: Option<&'static str>,
}

/// The JSON path of a selectable field in a built-in or custom resource.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Path {
    Builtin(&'static [&'static str]),
    Declared(Vec<String>),
}

impl Selectable {
    /// A field that is empty when absent.
    pub const fn text(name: &'static str, path: &'static [&'static str]) -> Self {
        Self::or(name, path, "")
    }

    /// A field with a default value when absent.
    pub const fn or(name: &'static str, path: &'static [&'static str], default: &'static str) -> Self {
        Self { name: Cow::Borrowed(name), path: Path::Builtin(path), default, fallback: None }
    }

    /// Sets a fallback field to use when this one is empty.
    pub const fn or_field(mut self, fallback: &'static str) -> Self {
        self.fallback = Some(fallback);
        self
    }

    /// A field of a custom resource.
    pub fn declared(name: String, path: Vec<String>) -> Self {
        Self { name: Cow::Owned(name), path: Path::Declared(path), default: "", fallback: None }
    }

    /// Returns the path segment at `depth`, or `None` past the end.
    pub(crate) fn key(&self, depth: usize) -> Option<&str> {
        match &self.path {
            Path::Builtin(path) => path.get(depth).copied(),
            Path::Declared(path) => path.get(depth).map(String::as_str),
        }
    }
}

/// The required format of a kind's object names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameRule {
    /// RFC 1123 subdomain.
    Subdomain,
    /// RFC 1123 label.
    Label,
    /// RFC 1035 label: begins with a letter.
    Label1035,
    /// Any valid URL path segment.
    Path,
    /// An IP address of either family.
    Address,
}

/// The grace period of a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grace {
    /// The kind has no graceful deletion.
    None,
    /// Another component must confirm the deletion within this many seconds.
    Seconds(i64),
}

/// The request context available to strategies.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The options of the registry.
    pub options: &'a Options,
    /// The current time in RFC 3339 format.
    pub now: &'a str,
    /// The requesting user.
    pub caller: &'a Caller,
    /// The subresource, or empty for the main resource.
    pub subresource: &'a str,
}

/// Kind-specific defaulting, validation and deletion behavior. Objects are in their storage version.
pub trait Strategy: Send + Sync {
    /// The required format of object names.
    fn name_rule(&self) -> NameRule {
        NameRule::Subdomain
    }

    /// The fields usable in field selectors, besides `metadata.name` and `metadata.namespace`.
    fn selectable(&self) -> &'static [Selectable] {
        &[]
    }

    /// Whether the kind's CRD is being deleted. If so, creates are rejected, but finalizers can still be
    /// removed from existing objects.
    fn is_definition_terminating(&self) -> bool {
        false
    }

    /// Whether a create request may set the status, as a registering node does.
    fn creates_with_status(&self) -> bool {
        false
    }

    /// Applies computed defaults, after the schema's static ones.
    fn defaults(&self, _object: &mut Value) {}

    /// Returns the labels for an object that has none. They are set before admission, which may select by them.
    fn default_labels<'a>(&self, _object: &'a Value) -> Option<&'a Value> {
        None
    }

    /// Applies the defaults of the status. A status update runs only these, because it ignores the spec.
    fn status_defaults(&self, _object: &mut Value) {}

    /// Returns warnings about a new object that can be detected only before [`Self::prepare_create`].
    fn submitted_warnings(&self, _object: &Value) -> Vec<String> {
        Vec::new()
    }

    /// Initializes a new object and drops fields that clients may not set. The status has already been
    /// removed.
    fn prepare_create(&self, _context: Context<'_>, _object: &mut Value) {}

    /// Restores fields that an update may not change. The old status has already been copied.
    fn prepare_update(&self, _context: Context<'_>, _old: &Value, _new: &mut Value) {}

    /// Sets or preserves additional fields during a status update.
    fn prepare_status(&self, _context: Context<'_>, _old: &Value, _new: &mut Value) {}

    /// Returns the large spec fields that status updates and pod bindings leave unparsed. The strategy,
    /// built-in admission and quota must not read these fields for such requests, except to validate
    /// container statuses.
    fn spec_fields_unused_by_status(&self) -> &'static [&'static str] {
        &[]
    }

    /// Validates an object on create and update.
    fn validate(&self, _object: &Value, _causes: &mut Vec<Cause>) {}

    /// Runs additional validation that applies only on create.
    fn validate_create(&self, _object: &Value, _causes: &mut Vec<Cause>) {}

    /// Validates an update. `validate` has already run on the new object.
    fn validate_update(&self, _old: &Value, _new: &Value, _causes: &mut Vec<Cause>) {}

    /// Validates an update of the status or a related subresource.
    fn validate_status(&self, _context: Context<'_>, _old: &Value, _new: &Value, _causes: &mut Vec<Cause>) {}

    /// Validates an object against its CRD schema and returns warnings. Invalid values that are unchanged
    /// from `old` are allowed (ratcheting). `of_status` is set for status updates.
    fn validate_declared(
        &self,
        _old: Option<&Value>,
        _new: &Value,
        _of_status: bool,
        _causes: &mut Vec<Cause>,
    ) -> Vec<String> {
        Vec::new()
    }

    /// Returns warnings for an accepted write. `old` is the previous object in an update.
    fn warnings(&self, _old: Option<&Value>, _new: &Value) -> Vec<String> {
        Vec::new()
    }

    /// Returns the deletion grace period, given the request's `gracePeriodSeconds`.
    fn grace(&self, _object: &Value, _requested: Option<i64>) -> Grace {
        Grace::None
    }

    /// Sets the fields that mark an object as terminating.
    fn prepare_terminating(&self, _object: &mut Value) {}

    /// Whether anything other than `metadata.finalizers` blocks the removal of a terminating object.
    fn blocks_deletion(&self, _object: &Value) -> bool {
        false
    }

    /// The object's time to live in seconds, if it expires.
    fn ttl_s(&self, _options: &Options) -> Option<i64> {
        None
    }

    /// Returns the allocator for values that must be unique across the cluster, such as a Service's cluster
    /// IPs and node ports, if the kind has any.
    fn claims(&self) -> Option<&'static dyn Claims> {
        None
    }

    /// Whether the default deletion propagation policy is `Orphan`.
    fn orphans_by_default(&self) -> bool {
        false
    }

    /// Returns the warning for a deletion that specifies no propagation policy.
    fn propagation_warning(&self) -> Option<&'static str> {
        None
    }
}

/// Validates an update. Applying a default that did not exist when the object was stored does not count as a
/// change.
pub(crate) fn validate_change(strategy: &dyn Strategy, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
    let known = causes.len();
    strategy.validate_update(old, new, causes);
    if causes.len() > known {
        causes.truncate(known);
        let mut old = old.clone();
        strategy.defaults(&mut old);
        strategy.validate_update(&old, new, causes);
    }
}

/// The strategy of a built-in or custom resource.
#[derive(Clone)]
pub enum StrategyRef {
    /// The strategy of a built-in kind.
    Builtin(&'static dyn Strategy),
    /// The strategy of a custom resource.
    Custom(Arc<dyn Strategy>),
}

impl Deref for StrategyRef {
    type Target = dyn Strategy;

    fn deref(&self) -> &Self::Target {
        match self {
            Self::Builtin(strategy) => *strategy,
            Self::Custom(strategy) => &**strategy,
        }
    }
}

/// A kind that selects nodes by their labels, and has some immutable fields.
pub(crate) struct SelectsNodes {
    pub(crate) immutable: Immutable,
    /// Where the node labels are, as for [`warnings::of_node_labels`].
    pub(crate) labels: &'static [&'static str],
}

impl Strategy for SelectsNodes {
    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        self.immutable.validate_update(old, new, causes);
    }

    fn warnings(&self, _: Option<&Value>, new: &Value) -> Vec<String> {
        warnings::of_node_labels(new, self.labels)
    }
}

/// A strategy with default behavior and some immutable fields.
pub(crate) struct Immutable(pub(crate) &'static [&'static str]);

impl Strategy for Immutable {
    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        for field in self.0 {
            rules::immutable(field, &format!("/{}", field.replace('.', "/")), old, new, causes);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_that_was_stored_before_a_default_existed_can_be_updated() {
        let old = json!({"spec": {"containers": [{"name": "c"}], "volumes": [{"name": "v", "image": {"reference": "a"}}]}});
        let (mut new, mut causes) = (old.clone(), Vec::new());
        pod::Pod.defaults(&mut new);
        validate_change(&pod::Pod, &old, &new, &mut causes);
        assert_eq!(causes, []);
        new["spec"]["volumes"][0]["image"]["pullPolicy"] = "Never".into();
        validate_change(&pod::Pod, &old, &new, &mut causes);
        assert_eq!(causes.len(), 1);
    }

    #[test]
    fn decoding_rounds_quantities_and_drops_reserved_keys() {
        let check = |strategy: &dyn Strategy, path: &str, given: Value, expected: Value| {
            let (mut object, steps) = (json!({}), path.split('/').collect::<Vec<_>>());
            crate::tree::set(&mut object, &steps, given);
            strategy.defaults(&mut object);
            strategy.status_defaults(&mut object);
            assert_eq!(object.pointer(&format!("/{path}")), Some(&expected), "{path}");
        };
        let round = |strategy: &dyn Strategy, path: &str| {
            check(strategy, path, json!({"a": "1500u"}), json!({"a": "2m"}));
        };
        round(&node::Node, "status/capacity");
        round(&pod::Pod, "status/resources/limits");
        round(&resource_quota::ResourceQuota, "status/used");
        round(&storage::PersistentVolume, "spec/capacity");
        round(&storage::PersistentVolumeClaim, "spec/resources/requests");
        let init = || json!({"a": "", "pod.beta.kubernetes.io/init-containers": "[]"});
        check(&pod::Pod, "metadata/annotations", init(), json!({"a": ""}));
        check(&pod_template::PodTemplate, "template/metadata/annotations", init(), json!({"a": ""}));
        let [reserved, other] = ["pdb.kubernetes.io/deprecated-v1beta1-empty-selector-match", "a"]
            .map(|key| json!({"key": key, "operator": "Exists"}));
        let terms = "spec/selector/matchExpressions";
        check(&misc::DisruptionBudget, terms, json!([reserved, other]), json!([other]));
        check(&misc::DisruptionBudget, terms, json!([reserved]), json!([reserved]));
    }

    #[test]
    fn a_secret_is_measured_by_its_bytes_and_not_by_their_encoding() {
        for (bytes, faults) in [(crate::limits::DATA_BYTES_MAX, 0), (crate::limits::DATA_BYTES_MAX + 1, 1)] {
            let (mut secret, mut causes) = (json!({"stringData": {"a": "a".repeat(bytes)}}), Vec::new());
            config::Secret.defaults(&mut secret);
            config::Secret.validate(&secret, &mut causes);
            assert_eq!(causes.len(), faults);
        }
    }
}
