//! The table of built-in Kubernetes v1.37 resources, in the API versions that are enabled by default.

use api::KubernetesVersion;

use super::WriteRule::{
    self, AnnotationGeneration, AnyFinalizer, AnyLaterPrefix, ConditionalUpdate, CreateOnUpdate,
    DeletesEndpoints, FixedGeneration, Generation, Heartbeats, Informational, KeepsSystemObjects,
    LabelGeneration, LateGeneration, NoPropagation, ParsedWhole, Posts, RecordsAllocations, Registration,
    ReturnsDeleted, StatusKeepsLabels, StatusKeepsOwners, StatusOnly, UnownedSpec,
};
use super::{Action, Review, ServedBy};
use crate::strategy::{
    Immutable, SelectsNodes, Strategy, admission_policy, autoscaler, certificates, config, cronjob,
    definition, devices, endpoints, event, flow_control, limit_range, misc, namespace, networking, node, pod,
    pod_template, rbac, resource_quota, service, service_cidr, signing_request, status, storage,
    storage_driver, storage_migration, webhook, workload,
};

/// The discovery information, routing, strategy and write rules of a built-in resource.
pub(super) struct Row {
    pub(super) group: &'static str,
    pub(super) version: &'static str,
    pub(super) kind: &'static str,
    pub(super) plural: &'static str,
    pub(super) namespaced: bool,
    pub(super) short_names: &'static [&'static str],
    pub(super) categories: &'static [&'static str],
    pub(super) verbs: &'static [&'static str],
    pub(super) subresources: &'static [Sub],
    pub(super) strategy: &'static dyn Strategy,
    pub(super) status_check: Option<status::Check>,
    pub(super) rules: &'static [WriteRule],
    pub(super) served_by: ServedBy,
    /// The warning for every request, if the resource is deprecated.
    pub(super) deprecation: Option<&'static str>,
    /// The storage group and version, if different from the served ones.
    pub(super) stored: Option<(&'static str, &'static str)>,
    /// The first Kubernetes version that serves the resource. It is hidden while an earlier version is
    /// emulated.
    pub(super) since: KubernetesVersion,
}

/// A subresource. If `kind` is empty, the parent resource's kind applies.
pub(super) struct Sub {
    pub(super) name: &'static str,
    pub(super) api_version: &'static str,
    pub(super) kind: &'static str,
    pub(super) verbs: &'static [&'static str],
    pub(super) served_by: ServedBy,
}

impl Row {
    /// Whether objects are persisted. This is false for reviews, which are create-only, and for component
    /// statuses and metrics, which are read-only.
    pub(super) const fn is_stored(&self) -> bool {
        self.verbs.len() > 2
    }
    const fn short(mut self, names: &'static [&'static str]) -> Self {
        self.short_names = names;
        self
    }
    const fn all(mut self) -> Self {
        self.categories = &["all"];
        self
    }
    const fn category(mut self, categories: &'static [&'static str]) -> Self {
        self.categories = categories;
        self
    }
    const fn subs(mut self, subresources: &'static [Sub]) -> Self {
        self.subresources = subresources;
        self
    }
    const fn strategy(mut self, strategy: &'static dyn Strategy) -> Self {
        self.strategy = strategy;
        self
    }
    const fn status(mut self, check: status::Check) -> Self {
        self.status_check = Some(check);
        self
    }
    const fn rules(mut self, rules: &'static [WriteRule]) -> Self {
        self.rules = rules;
        self
    }
    const fn verbs(mut self, verbs: &'static [&'static str]) -> Self {
        self.verbs = verbs;
        self
    }
    const fn review(mut self, review: Review) -> Self {
        (self.served_by, self.verbs) = (ServedBy::Review(review), CREATE);
        self
    }
    const fn computed(mut self, served_by: ServedBy) -> Self {
        (self.served_by, self.verbs) = (served_by, READ);
        self
    }
    const fn deprecated(mut self, warning: &'static str) -> Self {
        self.deprecation = Some(warning);
        self
    }
    const fn since(mut self, version: KubernetesVersion) -> Self {
        self.since = version;
        self
    }
    const fn stored_as(mut self, group: &'static str, version: &'static str) -> Self {
        self.stored = Some((group, version));
        self
    }
}

const V1_37: KubernetesVersion = KubernetesVersion::V1_37;

const ALL: &[&str] = &["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];
const NO_COLLECTION: &[&str] = &["create", "delete", "get", "list", "patch", "update", "watch"];
const CREATE: &[&str] = &["create"];
const GET: &[&str] = &["get"];
const READ: &[&str] = &["get", "list"];
const WRITE: &[&str] = &["get", "patch", "update"];
const CONNECT: &[&str] = &["create", "get"];
const PROXY: &[&str] = &["create", "delete", "get", "patch", "update"];

const fn row(
    group: &'static str,
    version: &'static str,
    kind: &'static str,
    plural: &'static str,
    namespaced: bool,
) -> Row {
    Row {
        group,
        version,
        kind,
        plural,
        namespaced,
        short_names: &[],
        categories: &[],
        verbs: ALL,
        subresources: &[],
        strategy: &Immutable(&[]),
        status_check: None,
        rules: &[],
        served_by: ServedBy::Registry,
        deprecation: None,
        stored: None,
        since: KubernetesVersion::OLDEST,
    }
}
const fn namespaced(
    group: &'static str,
    version: &'static str,
    kind: &'static str,
    plural: &'static str,
) -> Row {
    row(group, version, kind, plural, true)
}
const fn cluster(
    group: &'static str,
    version: &'static str,
    kind: &'static str,
    plural: &'static str,
) -> Row {
    row(group, version, kind, plural, false)
}
const fn own(name: &'static str, verbs: &'static [&'static str]) -> Sub {
    sub(name, "", "", verbs)
}
const fn sub(
    name: &'static str,
    api_version: &'static str,
    kind: &'static str,
    verbs: &'static [&'static str],
) -> Sub {
    Sub { name, api_version, kind, verbs, served_by: ServedBy::Registry }
}
const fn connect(name: &'static str, options: &'static str, verbs: &'static [&'static str]) -> Sub {
    Sub { served_by: ServedBy::Connection, ..sub(name, "v1", options, verbs) }
}

const TOKEN: Sub = Sub {
    served_by: ServedBy::TokenIssuer,
    ..sub("token", "authentication.k8s.io/v1", "TokenRequest", CREATE)
};
const STATUS: &[Sub] = &[own("status", WRITE)];
const SCALED: &[Sub] = &[sub("scale", "autoscaling/v1", "Scale", WRITE), own("status", WRITE)];

const REG: &str = "admissionregistration.k8s.io";
const STORAGE: &str = "storage.k8s.io";
const NET: &str = "networking.k8s.io";
const RBAC: &str = "rbac.authorization.k8s.io";
const FLOW: &str = "flowcontrol.apiserver.k8s.io";
const DRA: &str = "resource.k8s.io";
const AUTHZ: &str = "authorization.k8s.io";

/// The built-in resources, in discovery priority order.
pub(super) static ROWS: &[Row] = &[
    namespaced("", "v1", "Binding", "bindings").verbs(CREATE).rules(&[Posts("", Action::Bind)]),
    cluster("", "v1", "ComponentStatus", "componentstatuses")
        .short(&["cs"])
        .deprecated("v1 ComponentStatus is deprecated in v1.19+")
        .computed(ServedBy::Components),
    namespaced("", "v1", "ConfigMap", "configmaps").strategy(&config::ConfigMap).short(&["cm"]),
    namespaced("", "v1", "Endpoints", "endpoints")
        .strategy(&endpoints::Endpoints)
        .short(&["ep"])
        .deprecated("v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice")
        .rules(&[CreateOnUpdate]),
    namespaced("", "v1", "Event", "events")
        .strategy(&event::Event { is_strict: false })
        .short(&["ev"])
        .rules(&[CreateOnUpdate, NoPropagation, AnyFinalizer, Informational]),
    namespaced("", "v1", "LimitRange", "limitranges")
        .strategy(&limit_range::LimitRange)
        .short(&["limits"])
        .rules(&[CreateOnUpdate]),
    cluster("", "v1", "Namespace", "namespaces")
        .strategy(&namespace::Namespace)
        .status(status::namespace)
        .short(&["ns"])
        .verbs(NO_COLLECTION)
        .subs(&[own("finalize", &["update"]), own("status", WRITE)])
        .rules(&[ReturnsDeleted]),
    cluster("", "v1", "Node", "nodes")
        .strategy(&node::Node)
        .status(status::node)
        .short(&["no"])
        .subs(&[connect("proxy", "NodeProxyOptions", PROXY), own("status", WRITE)])
        .rules(&[Registration, ParsedWhole]),
    namespaced("", "v1", "PersistentVolumeClaim", "persistentvolumeclaims")
        .strategy(&storage::PersistentVolumeClaim)
        .status(status::volume_claim)
        .short(&["pvc"])
        .subs(STATUS)
        .rules(&[ReturnsDeleted]),
    cluster("", "v1", "PersistentVolume", "persistentvolumes")
        .strategy(&storage::PersistentVolume)
        .short(&["pv"])
        .subs(STATUS)
        .rules(&[ReturnsDeleted]),
    namespaced("", "v1", "Pod", "pods")
        .strategy(&pod::Pod)
        .status(status::pod::validate)
        .short(&["po"])
        .all()
        .subs(&[
            connect("attach", "PodAttachOptions", CONNECT),
            sub("binding", "v1", "Binding", CREATE),
            own("ephemeralcontainers", WRITE),
            sub("eviction", "policy/v1", "Eviction", CREATE),
            connect("exec", "PodExecOptions", CONNECT),
            connect("log", "Pod", GET),
            connect("portforward", "PodPortForwardOptions", CONNECT),
            connect("proxy", "PodProxyOptions", PROXY),
            own("resize", WRITE),
            own("status", WRITE),
        ])
        .rules(&[
            Generation,
            ReturnsDeleted,
            StatusKeepsOwners,
            Posts("binding", Action::Bind),
            Posts("eviction", Action::Evict),
        ]),
    namespaced("", "v1", "PodTemplate", "podtemplates").strategy(&pod_template::PodTemplate).rules(&[
        Generation,
        ReturnsDeleted,
        AnyLaterPrefix,
    ]),
    namespaced("", "v1", "ReplicationController", "replicationcontrollers")
        .strategy(&workload::Workload { kind: workload::Kind::ReplicationController })
        .status(status::workload)
        .short(&["rc"])
        .all()
        .subs(SCALED)
        .rules(&[Generation]),
    namespaced("", "v1", "ResourceQuota", "resourcequotas")
        .strategy(&resource_quota::ResourceQuota)
        .short(&["quota"])
        .subs(STATUS)
        .rules(&[ReturnsDeleted, AnyLaterPrefix]),
    namespaced("", "v1", "Secret", "secrets").strategy(&config::Secret),
    namespaced("", "v1", "ServiceAccount", "serviceaccounts")
        .strategy(&misc::ServiceAccount)
        .short(&["sa"])
        .subs(&[TOKEN])
        .rules(&[ReturnsDeleted]),
    namespaced("", "v1", "Service", "services")
        .strategy(&service::Service)
        .status(status::service)
        .short(&["svc"])
        .all()
        .subs(&[connect("proxy", "ServiceProxyOptions", PROXY), own("status", WRITE)])
        .rules(&[ReturnsDeleted, AnyLaterPrefix, CreateOnUpdate, DeletesEndpoints]),
    cluster("apiregistration.k8s.io", "v1", "APIService", "apiservices")
        .strategy(&misc::ApiService)
        .status(status::api_service)
        .category(&["api-extensions"])
        .subs(STATUS)
        .rules(&[AnyFinalizer, StatusOnly]),
    namespaced("apps", "v1", "ControllerRevision", "controllerrevisions")
        .strategy(&misc::ControllerRevision)
        .rules(&[AnyLaterPrefix]),
    namespaced("apps", "v1", "DaemonSet", "daemonsets")
        .strategy(&workload::Workload { kind: workload::Kind::DaemonSet })
        .status(status::workload)
        .short(&["ds"])
        .all()
        .subs(STATUS)
        .rules(&[Generation, AnyLaterPrefix]),
    namespaced("apps", "v1", "Deployment", "deployments")
        .strategy(&workload::Workload { kind: workload::Kind::Deployment })
        .status(status::workload)
        .short(&["deploy"])
        .all()
        .subs(SCALED)
        .rules(&[Generation, AnnotationGeneration, AnyLaterPrefix, StatusKeepsLabels]),
    namespaced("apps", "v1", "ReplicaSet", "replicasets")
        .strategy(&workload::Workload { kind: workload::Kind::ReplicaSet })
        .status(status::workload)
        .short(&["rs"])
        .all()
        .subs(SCALED)
        .rules(&[Generation, AnyLaterPrefix]),
    namespaced("apps", "v1", "StatefulSet", "statefulsets")
        .strategy(&workload::Workload { kind: workload::Kind::StatefulSet })
        .status(status::stateful_set)
        .short(&["sts"])
        .all()
        .subs(SCALED)
        .rules(&[Generation, AnyLaterPrefix]),
    namespaced("events.k8s.io", "v1", "Event", "events")
        .strategy(&event::Event { is_strict: true })
        .short(&["ev"])
        .stored_as("", "v1")
        .rules(&[CreateOnUpdate, NoPropagation, AnyLaterPrefix, Informational]),
    cluster("authentication.k8s.io", "v1", "SelfSubjectReview", "selfsubjectreviews")
        .review(Review::SelfSubject),
    cluster("authentication.k8s.io", "v1", "TokenReview", "tokenreviews").review(Review::Token),
    namespaced(AUTHZ, "v1", "LocalSubjectAccessReview", "localsubjectaccessreviews")
        .review(Review::SubjectAccess),
    cluster(AUTHZ, "v1", "SelfSubjectAccessReview", "selfsubjectaccessreviews")
        .review(Review::SelfSubjectAccess),
    cluster(AUTHZ, "v1", "SelfSubjectRulesReview", "selfsubjectrulesreviews")
        .review(Review::SelfSubjectRules),
    cluster(AUTHZ, "v1", "SubjectAccessReview", "subjectaccessreviews").review(Review::SubjectAccess),
    namespaced("autoscaling", "v2", "HorizontalPodAutoscaler", "horizontalpodautoscalers")
        .strategy(&autoscaler::Autoscaler)
        .status(status::autoscaler)
        .short(&["hpa"])
        .all()
        .subs(STATUS)
        .rules(&[Generation, AnyLaterPrefix]),
    namespaced("autoscaling", "v1", "HorizontalPodAutoscaler", "horizontalpodautoscalers")
        .strategy(&autoscaler::Autoscaler)
        .status(status::autoscaler)
        .short(&["hpa"])
        .all()
        .subs(STATUS)
        .stored_as("autoscaling", "v2")
        .rules(&[Generation, AnyLaterPrefix]),
    namespaced("batch", "v1", "CronJob", "cronjobs")
        .strategy(&cronjob::CronJob)
        .short(&["cj"])
        .all()
        .subs(STATUS)
        .rules(&[Generation, AnyLaterPrefix]),
    namespaced("batch", "v1", "Job", "jobs")
        .strategy(&workload::Workload { kind: workload::Kind::Job })
        .status(status::job::validate)
        .all()
        .subs(STATUS)
        .rules(&[Generation]),
    cluster("certificates.k8s.io", "v1", "CertificateSigningRequest", "certificatesigningrequests")
        .strategy(&signing_request::SigningRequest)
        .short(&["csr"])
        .subs(&[own("approval", WRITE), own("status", WRITE)])
        .rules(&[UnownedSpec]),
    cluster("certificates.k8s.io", "v1", "ClusterTrustBundle", "clustertrustbundles")
        .strategy(&certificates::TrustBundle)
        .since(V1_37)
        .rules(&[ConditionalUpdate]),
    namespaced("certificates.k8s.io", "v1", "PodCertificateRequest", "podcertificaterequests")
        .strategy(&certificates::PodRequest)
        .subs(STATUS)
        .since(V1_37)
        .rules(&[ConditionalUpdate, StatusOnly]),
    namespaced(NET, "v1", "Ingress", "ingresses")
        .strategy(&networking::Ingress)
        .status(status::load_balancer)
        .short(&["ing"])
        .subs(STATUS)
        .rules(&[Generation]),
    cluster(NET, "v1", "IngressClass", "ingressclasses")
        .strategy(&Immutable(&["spec.controller"]))
        .rules(&[Generation]),
    cluster(NET, "v1", "IPAddress", "ipaddresses")
        .strategy(&misc::IpAddress)
        .short(&["ip"])
        .rules(&[RecordsAllocations]),
    namespaced(NET, "v1", "NetworkPolicy", "networkpolicies")
        .strategy(&networking::NetworkPolicy)
        .short(&["netpol"])
        .rules(&[Generation]),
    cluster(NET, "v1", "ServiceCIDR", "servicecidrs")
        .strategy(&service_cidr::ServiceCidr)
        .subs(STATUS)
        .rules(&[StatusOnly]),
    namespaced("policy", "v1", "PodDisruptionBudget", "poddisruptionbudgets")
        .strategy(&misc::DisruptionBudget)
        .status(status::disruption_budget)
        .short(&["pdb"])
        .subs(STATUS)
        .rules(&[Generation, ConditionalUpdate, AnyFinalizer]),
    cluster(RBAC, "v1", "ClusterRoleBinding", "clusterrolebindings")
        .strategy(&rbac::Binding)
        .rules(&[CreateOnUpdate]),
    cluster(RBAC, "v1", "ClusterRole", "clusterroles").strategy(&rbac::Role).rules(&[CreateOnUpdate]),
    namespaced(RBAC, "v1", "RoleBinding", "rolebindings").strategy(&rbac::Binding).rules(&[CreateOnUpdate]),
    namespaced(RBAC, "v1", "Role", "roles").strategy(&rbac::Role).rules(&[CreateOnUpdate]),
    cluster(STORAGE, "v1", "CSIDriver", "csidrivers").strategy(&storage_driver::CsiDriver).rules(&[
        ConditionalUpdate,
        ReturnsDeleted,
        LateGeneration,
    ]),
    cluster(STORAGE, "v1", "CSINode", "csinodes")
        .strategy(&storage_driver::CsiNode)
        .rules(&[ConditionalUpdate, ReturnsDeleted]),
    namespaced(STORAGE, "v1", "CSIStorageCapacity", "csistoragecapacities")
        .strategy(&SelectsNodes {
            immutable: Immutable(&["nodeTopology", "storageClassName"]),
            labels: &["nodeTopology.matchExpressions.*.key", "nodeTopology.matchLabels"],
        })
        .rules(&[ConditionalUpdate]),
    cluster(STORAGE, "v1", "StorageClass", "storageclasses")
        .strategy(&storage::StorageClass)
        .short(&["sc"])
        .rules(&[ReturnsDeleted]),
    cluster(STORAGE, "v1", "VolumeAttachment", "volumeattachments")
        .strategy(&storage_driver::VolumeAttachment)
        .status(status::attachment)
        .subs(STATUS)
        .rules(&[ConditionalUpdate, ReturnsDeleted, StatusOnly]),
    cluster(STORAGE, "v1", "VolumeAttributesClass", "volumeattributesclasses")
        .strategy(&storage::VolumeAttributesClass)
        .short(&["vac"])
        .rules(&[ReturnsDeleted]),
    cluster(REG, "v1", "MutatingAdmissionPolicy", "mutatingadmissionpolicies")
        .strategy(&admission_policy::Policy { mutates: true })
        .category(&["api-extensions"])
        .rules(&[Generation, ConditionalUpdate, AnyFinalizer]),
    cluster(REG, "v1", "MutatingAdmissionPolicyBinding", "mutatingadmissionpolicybindings")
        .strategy(&admission_policy::Binding { mutates: true })
        .category(&["api-extensions"])
        .rules(&[Generation, ConditionalUpdate, AnyFinalizer]),
    cluster(REG, "v1", "MutatingWebhookConfiguration", "mutatingwebhookconfigurations")
        .strategy(&webhook::WebhookConfiguration)
        .category(&["api-extensions"])
        .rules(&[Generation, ConditionalUpdate, AnyFinalizer]),
    cluster(REG, "v1", "ValidatingAdmissionPolicy", "validatingadmissionpolicies")
        .strategy(&admission_policy::Policy { mutates: false })
        .status(status::admission_policy)
        .category(&["api-extensions"])
        .subs(STATUS)
        .rules(&[Generation, ConditionalUpdate, AnyFinalizer, StatusOnly]),
    cluster(REG, "v1", "ValidatingAdmissionPolicyBinding", "validatingadmissionpolicybindings")
        .strategy(&admission_policy::Binding { mutates: false })
        .category(&["api-extensions"])
        .rules(&[Generation, ConditionalUpdate, AnyFinalizer]),
    cluster(REG, "v1", "ValidatingWebhookConfiguration", "validatingwebhookconfigurations")
        .strategy(&webhook::WebhookConfiguration)
        .category(&["api-extensions"])
        .rules(&[Generation, ConditionalUpdate, AnyFinalizer]),
    cluster("apiextensions.k8s.io", "v1", "CustomResourceDefinition", "customresourcedefinitions")
        .strategy(&definition::Definition)
        .status(status::definition)
        .short(&["crd", "crds"])
        .category(&["api-extensions"])
        .subs(STATUS)
        .rules(&[Generation, ConditionalUpdate, AnyFinalizer, AnyLaterPrefix]),
    cluster("scheduling.k8s.io", "v1", "PriorityClass", "priorityclasses")
        .strategy(&misc::PriorityClass)
        .short(&["pc"])
        .rules(&[FixedGeneration, AnyLaterPrefix, KeepsSystemObjects]),
    namespaced("coordination.k8s.io", "v1", "Lease", "leases").strategy(&misc::Lease).rules(&[
        ConditionalUpdate,
        CreateOnUpdate,
        AnyFinalizer,
        AnyLaterPrefix,
        Heartbeats,
    ]),
    cluster("node.k8s.io", "v1", "RuntimeClass", "runtimeclasses")
        .strategy(&SelectsNodes { immutable: Immutable(&["handler"]), labels: &["scheduling.nodeSelector"] })
        .rules(&[ConditionalUpdate, AnyFinalizer, CreateOnUpdate]),
    namespaced("discovery.k8s.io", "v1", "EndpointSlice", "endpointslices")
        .strategy(&endpoints::EndpointSlice)
        .rules(&[Generation, LabelGeneration]),
    cluster(DRA, "v1", "DeviceClass", "deviceclasses")
        .strategy(&devices::DeviceClass)
        .rules(&[Generation, ReturnsDeleted]),
    cluster(DRA, "v1", "DeviceTaintRule", "devicetaintrules")
        .strategy(&devices::DeviceTaintRule)
        .subs(STATUS)
        .since(V1_37)
        .rules(&[Generation, ReturnsDeleted, StatusOnly]),
    namespaced(DRA, "v1", "ResourceClaim", "resourceclaims")
        .strategy(&devices::ResourceClaim)
        .subs(STATUS)
        .rules(&[ReturnsDeleted, StatusOnly]),
    namespaced(DRA, "v1", "ResourceClaimTemplate", "resourceclaimtemplates")
        .strategy(&devices::ResourceClaimTemplate)
        .rules(&[ReturnsDeleted]),
    cluster(DRA, "v1", "ResourceSlice", "resourceslices")
        .strategy(&devices::ResourceSlice)
        .rules(&[Generation, ReturnsDeleted]),
    cluster(FLOW, "v1", "FlowSchema", "flowschemas")
        .strategy(&flow_control::FlowSchema)
        .status(status::flow_control)
        .subs(STATUS)
        .rules(&[Generation, StatusOnly]),
    cluster(FLOW, "v1", "PriorityLevelConfiguration", "prioritylevelconfigurations")
        .strategy(&flow_control::PriorityLevel)
        .status(status::flow_control)
        .subs(STATUS)
        .rules(&[Generation, StatusOnly]),
    cluster("storagemigration.k8s.io", "v1", "StorageVersionMigration", "storageversionmigrations")
        .strategy(&storage_migration::Migration)
        .subs(STATUS)
        .since(V1_37)
        .rules(&[StatusOnly, ConditionalUpdate]),
    // Metrics are collected on request. An extension API server may take over this group.
    cluster("metrics.k8s.io", "v1", "NodeMetrics", "nodes").computed(ServedBy::Metrics).since(V1_37),
    namespaced("metrics.k8s.io", "v1", "PodMetrics", "pods").computed(ServedBy::Metrics).since(V1_37),
    cluster("metrics.k8s.io", "v1beta1", "NodeMetrics", "nodes").computed(ServedBy::Metrics),
    namespaced("metrics.k8s.io", "v1beta1", "PodMetrics", "pods").computed(ServedBy::Metrics),
];
