//! What can be set about the registry.

use std::{collections::BTreeMap, fmt, sync::Arc};

use api::KubernetesVersion;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::{Converter, admission, pod_security::PodSecurityConfiguration};

/// Which built-in resources a control plane serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Apis {
    /// All of Kubernetes.
    #[default]
    Kubernetes,
    /// What any control plane needs: namespaces, custom resources, RBAC, service accounts, Secrets, ConfigMaps, Leases, Events, quotas,
    /// certificate signing requests, APIServices, reviews, and the configuration of admission and flow control. There are no pods, nodes,
    /// Services or volumes, so webhooks must be given by URL. A server refuses to start like this on the data of a Kubernetes cluster.
    Generic,
}

impl Apis {
    /// Whether a built-in resource is served. The core group is `""`.
    pub fn serves(self, group: &str, resource: &str) -> bool {
        const CORE: [&str; 6] =
            ["configmaps", "events", "namespaces", "resourcequotas", "secrets", "serviceaccounts"];
        const GROUPS: [&str; 11] = [
            "admissionregistration.k8s.io",
            "apiextensions.k8s.io",
            "apiregistration.k8s.io",
            "authentication.k8s.io",
            "authorization.k8s.io",
            "certificates.k8s.io",
            "coordination.k8s.io",
            "events.k8s.io",
            "flowcontrol.apiserver.k8s.io",
            "rbac.authorization.k8s.io",
            "storagemigration.k8s.io",
        ];
        match self {
            Self::Kubernetes => true,
            Self::Generic if group.is_empty() => CORE.contains(&resource),
            Self::Generic => GROUPS.contains(&group) && resource != "podcertificaterequests",
        }
    }
}

/// Says which version of Kubernetes is to be served now. By default that is always the binary's own.
#[derive(Clone)]
pub struct VersionSource(Arc<dyn Fn() -> KubernetesVersion + Send + Sync>);

impl VersionSource {
    /// `version` must not block. It is asked before the registry is ready, before a client is told that a resource does not exist, and by
    /// [`Registry::follow_version`](crate::Registry::follow_version).
    pub fn new(version: impl Fn() -> KubernetesVersion + Send + Sync + 'static) -> Self {
        Self(Arc::new(version))
    }

    pub(crate) fn now(&self) -> KubernetesVersion {
        (self.0)()
    }
}

impl Default for VersionSource {
    fn default() -> Self {
        Self::new(|| KubernetesVersion::NEWEST)
    }
}

impl fmt::Debug for VersionSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "VersionSource({})", self.now())
    }
}

/// What is wrong with [`Options`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {why}")]
#[non_exhaustive]
pub struct InvalidOptions {
    /// The option, as a configuration file names it.
    pub field: &'static str,
    /// What is wrong with its value.
    pub why: String,
}

/// Options of the registry. Every member of a cluster must be given the same.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Options {
    /// Addresses of Services, the primary family first; default `10.96.0.0/12`, as kubeadm has it.
    pub service_cidrs: Vec<IpNet>,
    /// First port of NodePort services; default 30000.
    pub node_port_min: u16,
    /// Last port of NodePort services; default 32767.
    pub node_port_max: u16,
    /// DNS suffix of the cluster; default `cluster.local`.
    pub cluster_domain: String,
    /// How long an Event is kept, in seconds; default 3600.
    pub event_ttl_s: i64,
    /// Toleration given to pods for `not-ready` and `unreachable` nodes, in seconds; default 300.
    pub default_toleration_s: i64,
    /// Time between bookmarks, in milliseconds; default one minute.
    pub bookmark_period_ms: u64,
    /// What pods may do where no label of their namespace says otherwise; default everything.
    pub pod_security: PodSecurityConfiguration,
    /// Whether Services may have no new `externalIPs`; default false. They are how one tenant takes the traffic of another (CVE-2020-8554).
    pub deny_service_external_ips: bool,
    /// Whether claims and volumes stay until nobody uses them; default true. A controller that removes their finalizers must run.
    pub protect_storage_in_use: bool,
    /// Whether a cluster without a StorageClass gets that of local volumes; default true.
    pub default_storage_class: bool,
    /// Whether a cluster without an IngressClass gets that of the built-in proxy; default true.
    pub default_ingress_class: bool,
    /// Names of admission plugins that do not run, such as `ServiceAccount`; default none.
    pub disabled_admission_plugins: Vec<String>,
    /// The admission plugins; default the built-in ones.
    #[serde(skip)]
    pub admission: admission::Registry,
    /// One entry for each CustomResourceDefinition that this server was built with, by name. Servers may differ during an upgrade.
    #[serde(skip)]
    pub converters: BTreeMap<String, Converter>,
    /// Which built-in resources are served; default all of Kubernetes.
    pub apis: Apis,
    /// Which version of Kubernetes is served; default the newest.
    #[serde(skip)]
    pub version: VersionSource,
    /// Whether and for how long the past is kept.
    #[serde(skip)]
    pub history: crate::past::Options,
    /// Whether CRD schemas are compiled without a blocking thread, as a simulation requires; default false.
    #[serde(skip)]
    pub compile_inline: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            service_cidrs: vec![IpNet::new([10, 96, 0, 0].into(), 12).expect("a constant that is valid")],
            node_port_min: 30_000,
            node_port_max: 32_767,
            cluster_domain: "cluster.local".into(),
            event_ttl_s: 3_600,
            default_toleration_s: 300,
            bookmark_period_ms: u64::try_from(crate::limits::BOOKMARK_PERIOD.as_millis())
                .expect("a minute fits"),
            pod_security: PodSecurityConfiguration::default(),
            deny_service_external_ips: false,
            protect_storage_in_use: true,
            default_storage_class: true,
            default_ingress_class: true,
            disabled_admission_plugins: Vec::new(),
            admission: admission::Registry::default(),
            converters: BTreeMap::new(),
            apis: Apis::default(),
            version: VersionSource::default(),
            history: crate::past::Options::default(),
            compile_inline: false,
        }
    }
}

impl Options {
    /// Checks that the options make sense together.
    pub fn validate(&self) -> Result<(), InvalidOptions> {
        let invalid = |field: &'static str, why: &str| InvalidOptions { field, why: why.to_owned() };
        match self.service_cidrs.as_slice() {
            [] => return Err(invalid("serviceCidrs", "at least one CIDR is needed")),
            [_] => {}
            [a, b] if a.addr().is_ipv4() != b.addr().is_ipv4() => {}
            _ => return Err(invalid("serviceCidrs", "at most one CIDR per address family")),
        }
        if self.service_cidrs.iter().any(|cidr| cidr.max_prefix_len() - cidr.prefix_len() < 2) {
            return Err(invalid("serviceCidrs", "a range needs at least four addresses"));
        }
        if self.node_port_min == 0 || self.node_port_min > self.node_port_max {
            return Err(invalid("nodePortMin", "must be at least 1 and not above nodePortMax"));
        }
        if self.event_ttl_s <= 0 {
            return Err(invalid("eventTtlS", "must be positive"));
        }
        for name in &self.disabled_admission_plugins {
            self.admission.can_disable(name).map_err(|why| invalid("disabledAdmissionPlugins", &why))?;
        }
        self.pod_security.validate().map_err(|why| invalid("podSecurity", &why))
    }
}
