//! Registry configuration.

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
    /// Only the resources that every control plane needs: namespaces, custom resources, RBAC, service
    /// accounts, Secrets, ConfigMaps, Leases, Events, quotas, certificate signing requests, APIServices,
    /// reviews, and admission and flow control configuration. There are no pods, nodes, Services or volumes,
    /// so webhooks must be configured by URL. In this mode, a server refuses to start on the data of a
    /// Kubernetes cluster.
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

/// Provides the Kubernetes version to serve. Defaults to the binary's version.
#[derive(Clone)]
pub struct VersionSource(Arc<dyn Fn() -> KubernetesVersion + Send + Sync>);

impl VersionSource {
    /// Creates a source from a callback, which must not block. The callback runs before the registry becomes
    /// ready, before the registry reports that a resource does not exist, and in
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

/// A validation error in [`Options`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {why}")]
#[non_exhaustive]
pub struct InvalidOptions {
    /// The option's name in the configuration file.
    pub field: &'static str,
    /// Why the value is invalid.
    pub why: String,
}

/// Registry options. They must be identical on every server of a cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Options {
    /// Service CIDRs, primary IP family first; default `10.96.0.0/12`, as in kubeadm.
    pub service_cidrs: Vec<IpNet>,
    /// First port of the NodePort range; default 30000.
    pub node_port_min: u16,
    /// Last port of the NodePort range; default 32767.
    pub node_port_max: u16,
    /// DNS suffix of the cluster; default `cluster.local`.
    pub cluster_domain: String,
    /// How long an Event is kept, in seconds; default 3600.
    pub event_ttl_s: i64,
    /// Toleration given to pods for `not-ready` and `unreachable` nodes, in seconds; default 300.
    pub default_toleration_s: i64,
    /// Time between bookmarks, in milliseconds; default one minute.
    pub bookmark_period_ms: u64,
    /// Pod Security defaults and exemptions; default `privileged`.
    pub pod_security: PodSecurityConfiguration,
    /// Whether to reject new `externalIPs` on Services; default false. They let one tenant intercept
    /// another's traffic (CVE-2020-8554).
    pub deny_service_external_ips: bool,
    /// Whether claims and volumes are protected from deletion while in use; default true. Requires a
    /// controller that removes their finalizers.
    pub protect_storage_in_use: bool,
    /// Whether to create the local volume StorageClass if no class exists; default true.
    pub default_storage_class: bool,
    /// Whether to create the built-in proxy's IngressClass if no class exists; default true.
    pub default_ingress_class: bool,
    /// Names of admission plugins that do not run, such as `ServiceAccount`; default none.
    pub disabled_admission_plugins: Vec<String>,
    /// Names of admission plugins that run in addition to the default ones; default none.
    pub enabled_admission_plugins: Vec<String>,
    /// The admission plugins. Defaults to the built-in plugins.
    #[serde(skip)]
    pub admission: admission::Registry,
    /// A converter for each CustomResourceDefinition that this server was built with, keyed by CRD name. The
    /// set may differ between servers during an upgrade.
    #[serde(skip)]
    pub converters: BTreeMap<String, Converter>,
    /// The built-in resources to serve. Defaults to all Kubernetes resources.
    pub apis: Apis,
    /// The Kubernetes version to serve. Defaults to the newest.
    #[serde(skip)]
    pub version: VersionSource,
    /// Whether history is enabled, and its retention.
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
            enabled_admission_plugins: Vec::new(),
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
    /// Validates the options and returns the first error.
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
        for name in &self.enabled_admission_plugins {
            // Quota is always enforced, although not by a plugin.
            let is_implied = name == "ResourceQuota";
            let why = if !is_implied && !self.admission.names().any(|known| known == name) {
                format!("there is no admission plugin named {name:?}")
            } else if self.disabled_admission_plugins.contains(name) {
                format!("{name} is also disabled")
            } else {
                continue;
            };
            return Err(invalid("enabledAdmissionPlugins", &why));
        }
        self.pod_security.validate().map_err(|why| invalid("podSecurity", &why))
    }
}
