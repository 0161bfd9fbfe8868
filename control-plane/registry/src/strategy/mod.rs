//! What is particular about a kind: the only per-kind seam, with defaults for everything.
//!
//! A strategy looks at trees and says what is to be done; it does no I/O. What a kind needs from the store
//! beyond its own object (addresses, ports) it claims through [`Strategy::claims`], and the verbs put the
//! claim into the same transaction.

use std::{borrow::Cow, ops::Deref, sync::Arc};

use api::status::Cause;
use serde_json::Value;

use crate::{Caller, Options};

mod admission_policy;
mod autoscaler;
mod certificates;
mod claim_spec;
pub(crate) mod claims;
mod conditions;
mod config;
mod container;
mod cronjob;
pub(crate) mod definition;
mod devices;
mod endpoints;
pub(crate) mod event;
pub(crate) mod fields;
mod flow_control;
mod image;
mod job;
mod label_keys;
mod limit_range;
mod misc;
pub(crate) mod namespace;
mod networking;
mod node;
pub(crate) mod pod;
mod pod_rules;
pub(crate) mod pod_spec;
mod pod_template;
mod rbac;
mod resource_quota;
pub(crate) mod rules;
mod service;
pub(crate) mod service_cidr;
mod signing_request;
mod storage;
mod storage_driver;
mod storage_migration;
mod sysctl;
mod warnings;
pub(crate) mod webhook;
mod workload;

use claims::Claims;

/// A field that field selectors may name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selectable {
    /// As written in a selector.
    pub name: Cow<'static, str>,
    path: Path,
    /// Its value when it is absent.
    pub default: &'static str,
    /// Another selectable field whose value it has when it is empty.
    pub stand_in: Option<&'static str>,
}

/// The keys that lead to a field: of a built-in kind, or declared by a custom resource.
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

    /// A field with another value when absent.
    pub const fn or(name: &'static str, path: &'static [&'static str], default: &'static str) -> Self {
        Self { name: Cow::Borrowed(name), path: Path::Builtin(path), default, stand_in: None }
    }

    /// The field, with another one that stands in for it when it is empty.
    pub const fn or_field(mut self, stand_in: &'static str) -> Self {
        self.stand_in = Some(stand_in);
        self
    }

    /// A field of a custom resource.
    pub fn declared(name: String, path: Vec<String>) -> Self {
        Self { name: Cow::Owned(name), path: Path::Declared(path), default: "", stand_in: None }
    }

    /// The key at a depth; `None` behind the last.
    pub(crate) fn key(&self, depth: usize) -> Option<&str> {
        match &self.path {
            Path::Builtin(path) => path.get(depth).copied(),
            Path::Declared(path) => path.get(depth).map(String::as_str),
        }
    }
}

/// What names of a kind must look like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameRule {
    /// RFC 1123 subdomain.
    Subdomain,
    /// RFC 1123 label.
    Label,
    /// RFC 1035 label: begins with a letter.
    Label1035,
    /// Anything that can be one segment of a path.
    Path,
    /// An IP address of either family.
    Address,
}

/// How long an object stays after its deletion was asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grace {
    /// It goes at once.
    None,
    /// Something else must confirm, within this many seconds.
    Seconds(i64),
}

/// What strategies may look at besides the object.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The options of the registry.
    pub options: &'a Options,
    /// Now, as RFC 3339.
    pub now: &'a str,
    /// Who writes.
    pub caller: &'a Caller,
    /// Empty for the object itself.
    pub subresource: &'a str,
}

/// The particularities of a kind. Objects are in their stored version.
pub trait Strategy: Send + Sync {
    /// What names must look like.
    fn name_rule(&self) -> NameRule {
        NameRule::Subdomain
    }

    /// Fields that selectors may name, besides `metadata.name` and `metadata.namespace`.
    fn selectable(&self) -> &'static [Selectable] {
        &[]
    }

    /// Whether a PUT may create.
    fn create_on_update(&self) -> bool {
        false
    }

    /// Whether a PUT may leave out the resource version.
    fn unconditional_update(&self) -> bool {
        true
    }

    /// Whether the definition of the kind is being deleted. No object is created then; those that exist can still lose their finalizers.
    fn is_definition_terminating(&self) -> bool {
        false
    }

    /// Whether `metadata.generation` counts changes of the spec.
    fn has_generation(&self) -> bool {
        false
    }

    /// Whether a new object may bring its status: a node that registers says at once what it has.
    fn creates_with_status(&self) -> bool {
        false
    }

    /// Defaults that depend on other fields, after the static ones of the schema.
    fn defaults(&self, _object: &mut Value) {}

    /// Sets what a new object begins with, and drops what its creator may not set. The status is gone already.
    fn prepare_create(&self, _context: Context<'_>, _object: &mut Value) {}

    /// Restores what an update may not touch. The status of the old object is in place already.
    fn prepare_update(&self, _context: Context<'_>, _old: &Value, _new: &mut Value) {}

    /// What a write of the status sets or keeps besides.
    fn prepare_status(&self, _context: Context<'_>, _old: &Value, _new: &mut Value) {}

    /// Large fields of the spec that are left unparsed when the status is written or a pod is bound. Neither the strategy, nor
    /// built-in admission, nor quota may read them for these requests.
    fn spec_fields_unused_by_status(&self) -> &'static [&'static str] {
        &[]
    }

    /// What is wrong with an object.
    fn validate(&self, _object: &Value, _causes: &mut Vec<Cause>) {}

    /// What is wrong with a new object that would be right in an old one.
    fn validate_create(&self, _object: &Value, _causes: &mut Vec<Cause>) {}

    /// What is wrong with a change. `validate` has been asked about the new object already.
    fn validate_update(&self, _old: &Value, _new: &Value, _causes: &mut Vec<Cause>) {}

    /// What is wrong with a change of the status, or of another part that belongs to it.
    fn validate_status(&self, _context: Context<'_>, _old: &Value, _new: &Value, _causes: &mut Vec<Cause>) {}

    /// What is wrong with an object by the schema that its definition declares. `old` is what it was before, whose faults are forgiven where they
    /// stay as they are; `of_status`: only the status was written. Answers warnings.
    fn validate_declared(
        &self,
        _old: Option<&Value>,
        _new: &Value,
        _of_status: bool,
        _causes: &mut Vec<Cause>,
    ) -> Vec<String> {
        Vec::new()
    }

    /// What the writer should know although it was accepted. `old` is the object before an update.
    fn warnings(&self, _old: Option<&Value>, _new: &Value) -> Vec<String> {
        Vec::new()
    }

    /// How a deletion goes. `asked` is the caller's `gracePeriodSeconds`.
    fn grace(&self, _object: &Value, _asked: Option<i64>) -> Grace {
        Grace::None
    }

    /// Sets what shows that deletion has begun.
    fn prepare_terminating(&self, _object: &mut Value) {}

    /// Whether something other than `metadata.finalizers` keeps a terminating object.
    fn is_held(&self, _object: &Value) -> bool {
        false
    }

    /// Seconds after which an object disappears by itself.
    fn ttl_s(&self, _options: &Options) -> Option<i64> {
        None
    }

    /// What objects of the kind claim exclusively across the cluster.
    fn claims(&self) -> Option<&'static dyn Claims> {
        None
    }

    /// Whether dependents are orphaned when a deletion does not say otherwise.
    fn orphans_by_default(&self) -> bool {
        false
    }
}

/// What is wrong with an update. An object that was stored before a default existed gets it with its next write, which is no change.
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

/// The strategy of one resource: one of those below, or one made for a custom resource.
#[derive(Clone)]
pub enum Particulars {
    /// The strategy of a built-in kind.
    Builtin(&'static dyn Strategy),
    /// The strategy of a custom resource.
    Custom(Arc<dyn Strategy>),
}

impl Deref for Particulars {
    type Target = dyn Strategy;

    fn deref(&self) -> &Self::Target {
        match self {
            Self::Builtin(strategy) => *strategy,
            Self::Custom(strategy) => &**strategy,
        }
    }
}

/// A kind without particularities but a count of its changes.
struct Plain {
    generation: bool,
}

impl Strategy for Plain {
    fn has_generation(&self) -> bool {
        self.generation
    }
}

/// A kind whose only particularity is that some fields never change.
struct Immutable {
    generation: bool,
    fields: &'static [&'static str],
}

impl Strategy for Immutable {
    fn has_generation(&self) -> bool {
        self.generation
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        for field in self.fields {
            rules::immutable(field, &format!("/{}", field.replace('.', "/")), old, new, causes);
        }
    }
}

/// The strategy of a built-in resource.
pub fn of(group: &str, plural: &str) -> &'static dyn Strategy {
    match (group, plural) {
        ("", "pods") => &pod::Pod,
        ("", "services") => &service::Service,
        ("", "namespaces") => &namespace::Namespace,
        ("", "nodes") => &node::Node,
        ("", "configmaps") => &config::ConfigMap,
        ("", "secrets") => &config::Secret,
        ("", "events") => &event::Event { is_strict: false },
        ("events.k8s.io", "events") => &event::Event { is_strict: true },
        ("", "endpoints") => &endpoints::Endpoints,
        ("", "replicationcontrollers") => &workload::REPLICATION_CONTROLLER,
        ("", "persistentvolumes") => &storage::PersistentVolume,
        ("", "persistentvolumeclaims") => &storage::PersistentVolumeClaim,
        ("", "limitranges") => &limit_range::LimitRange,
        ("", "podtemplates") => &pod_template::PodTemplate,
        ("", "resourcequotas") => &resource_quota::ResourceQuota,
        ("", "serviceaccounts") => &misc::ServiceAccount,
        ("apps", "deployments") => &workload::DEPLOYMENT,
        ("apps", "replicasets") => &workload::REPLICA_SET,
        ("apps", "statefulsets") => &workload::STATEFUL_SET,
        ("apps", "daemonsets") => &workload::DAEMON_SET,
        ("apps", "controllerrevisions") => &Immutable { generation: false, fields: &["data"] },
        ("node.k8s.io", "runtimeclasses") => &Immutable { generation: false, fields: &["handler"] },
        ("networking.k8s.io", "ingressclasses") => {
            &Immutable { generation: true, fields: &["spec.controller"] }
        }
        ("storage.k8s.io", "csistoragecapacities") => {
            &Immutable { generation: false, fields: &["nodeTopology", "storageClassName"] }
        }
        ("autoscaling", "horizontalpodautoscalers") => &autoscaler::Autoscaler,
        ("batch", "jobs") => &workload::JOB,
        ("batch", "cronjobs") => &cronjob::CronJob,
        ("discovery.k8s.io", "endpointslices") => &endpoints::EndpointSlice,
        ("coordination.k8s.io", "leases") => &misc::Lease,
        ("scheduling.k8s.io", "priorityclasses") => &misc::PriorityClass,
        ("policy", "poddisruptionbudgets") => &misc::DisruptionBudget,
        ("networking.k8s.io", "ingresses") => &networking::Ingress,
        ("networking.k8s.io", "networkpolicies") => &networking::NetworkPolicy,
        ("networking.k8s.io", "ipaddresses") => &misc::IpAddress,
        ("networking.k8s.io", "servicecidrs") => &service_cidr::ServiceCidr,
        ("certificates.k8s.io", "certificatesigningrequests") => &signing_request::SigningRequest,
        ("certificates.k8s.io", "clustertrustbundles") => &certificates::TrustBundle,
        ("certificates.k8s.io", "podcertificaterequests") => &certificates::PodRequest,
        ("storagemigration.k8s.io", "storageversionmigrations") => &storage_migration::Migration,
        ("resource.k8s.io", "devicetaintrules") => &devices::DeviceTaintRule,
        ("storage.k8s.io", "storageclasses") => &storage::StorageClass,
        ("storage.k8s.io", "volumeattributesclasses") => &storage::VolumeAttributesClass,
        ("storage.k8s.io", "csidrivers") => &storage_driver::CsiDriver,
        ("storage.k8s.io", "csinodes") => &storage_driver::CsiNode,
        ("storage.k8s.io", "volumeattachments") => &storage_driver::VolumeAttachment,
        ("flowcontrol.apiserver.k8s.io", "flowschemas") => &flow_control::FlowSchema,
        ("flowcontrol.apiserver.k8s.io", "prioritylevelconfigurations") => &flow_control::PriorityLevel,
        ("resource.k8s.io", "deviceclasses") => &devices::DeviceClass,
        ("resource.k8s.io", "resourceclaims") => &devices::ResourceClaim,
        ("resource.k8s.io", "resourceclaimtemplates") => &devices::ResourceClaimTemplate,
        ("resource.k8s.io", "resourceslices") => &devices::ResourceSlice,
        ("apiregistration.k8s.io", "apiservices") => &misc::ApiService,
        ("apiextensions.k8s.io", "customresourcedefinitions") => &definition::Definition,
        ("rbac.authorization.k8s.io", "roles" | "clusterroles") => &rbac::Role,
        ("rbac.authorization.k8s.io", "rolebindings" | "clusterrolebindings") => &rbac::Binding,
        (
            "admissionregistration.k8s.io",
            "mutatingwebhookconfigurations" | "validatingwebhookconfigurations",
        ) => &webhook::WebhookConfiguration,
        ("admissionregistration.k8s.io", "validatingadmissionpolicies") => {
            &admission_policy::Policy { mutates: false }
        }
        ("admissionregistration.k8s.io", "mutatingadmissionpolicies") => {
            &admission_policy::Policy { mutates: true }
        }
        ("admissionregistration.k8s.io", "validatingadmissionpolicybindings") => {
            &admission_policy::Binding { mutates: false }
        }
        ("admissionregistration.k8s.io", "mutatingadmissionpolicybindings") => {
            &admission_policy::Binding { mutates: true }
        }
        ("networking.k8s.io" | "flowcontrol.apiserver.k8s.io", _) => &Plain { generation: true },
        _ => &Plain { generation: false },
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
    fn a_secret_is_measured_by_its_bytes_and_not_by_their_encoding() {
        for (bytes, faults) in [(crate::limits::DATA_BYTES_MAX, 0), (crate::limits::DATA_BYTES_MAX + 1, 1)] {
            let (mut secret, mut causes) = (json!({"stringData": {"a": "a".repeat(bytes)}}), Vec::new());
            config::Secret.defaults(&mut secret);
            config::Secret.validate(&secret, &mut causes);
            assert_eq!(causes.len(), faults);
        }
    }
}
