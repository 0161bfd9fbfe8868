//! The built-in admission plugins: their names, their order, and which requests each of them sees.

use api::{Status, identity};
use async_trait::async_trait;
use serde_json::Value;

use super::{
    AdmissionPlugin, Operation, Request, always_pull_images, certificates, claim_resize, default_class,
    external_ips, limit_ranger, namespace, node_restriction, pod_ips, pod_resize, pod_security, policies,
    priority, reserved_addresses, resource_claims, runtime_class, service_account, storage_protection,
    taints, tolerations, topology_labels, webhooks,
};
use crate::Apis;

macro_rules! built_in {
    ($($name:ident,)*) => {
        #[derive(Clone, Copy)]
        pub(super) enum BuiltIn {
            $($name,)*
        }

        impl BuiltIn {
            pub(super) const ALL: &[Self] = &[$(Self::$name,)*];

            fn as_str(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)*
                }
            }
        }
    };
}

// Names and order follow k8s.io/kubernetes pkg/kubeapiserver/options/plugins.go (v1.36). ResourceQuota is not
// a plugin here, because quota is charged in the write's transaction.
built_in! {
    NamespaceLifecycle,
    LimitRanger,
    ServiceAccount,
    NodeRestriction,
    TaintNodesByCondition,
    AlwaysPullImages,
    PodSecurity,
    Priority,
    DefaultTolerationSeconds,
    DefaultStorageClass,
    StorageObjectInUseProtection,
    PersistentVolumeClaimResize,
    RuntimeClass,
    CertificateApproval,
    CertificateSigning,
    ClusterTrustBundleAttest,
    CertificateSubjectRestriction,
    DefaultIngressClass,
    DenyServiceExternalIPs,
    PodTopologyLabels,
    NodeDeclaredFeatureValidator,
    PodResizeValidator,
    // The next two plugins do not exist upstream.
    ResourceClaimAuthorization,
    ReservedAddresses,
    MutatingAdmissionPolicy,
    MutatingAdmissionWebhook,
    ValidatingAdmissionPolicy,
    ValidatingAdmissionWebhook,
}

impl BuiltIn {
    /// The plugins that pass objects to user-defined code.
    pub(super) const DYNAMIC: [Self; 4] = [
        Self::MutatingAdmissionPolicy,
        Self::MutatingAdmissionWebhook,
        Self::ValidatingAdmissionPolicy,
        Self::ValidatingAdmissionWebhook,
    ];
}

#[async_trait]
impl AdmissionPlugin for BuiltIn {
    fn name(&self) -> &str {
        self.as_str()
    }

    fn is_required(&self) -> bool {
        matches!(
            self,
            Self::NamespaceLifecycle
                | Self::NodeRestriction
                | Self::CertificateApproval
                | Self::CertificateSigning
                | Self::ClusterTrustBundleAttest
                | Self::CertificateSubjectRestriction
                | Self::ResourceClaimAuthorization
                | Self::ReservedAddresses
        )
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        let stores = request.stores_object();
        let creates = request.operation() == Operation::Create;
        let writes = |resource: &str| stores && request.is_for("", resource);
        let is_enabled =
            || request.server_options().enabled_admission_plugins.iter().any(|name| name == self.as_str());
        let writes_signing_request = |subresource: &str| {
            stores
                && request.is_for("certificates.k8s.io", "certificatesigningrequests")
                && request.subresource() == subresource
        };
        match self {
            Self::NamespaceLifecycle => creates || request.is_for("", "namespaces"),
            Self::LimitRanger => writes("pods") || writes("persistentvolumeclaims"),
            Self::ServiceAccount => {
                writes("pods") && (creates || request.subresource() == "ephemeralcontainers")
            }
            Self::RuntimeClass => stores && request.is("", "pods", Operation::Create),
            Self::NodeRestriction => {
                let user = request.user();
                identity::node_of(&user.user, &user.groups).is_some()
            }
            Self::TaintNodesByCondition => creates && writes("nodes"),
            Self::AlwaysPullImages => {
                is_enabled() && writes("pods") && matches!(request.subresource(), "" | "ephemeralcontainers")
            }
            Self::PodSecurity => stores && request.server_options().apis == Apis::Kubernetes,
            Self::Priority => {
                writes("pods") || stores && request.is_for("scheduling.k8s.io", "priorityclasses")
            }
            Self::DefaultTolerationSeconds => writes("pods"),
            Self::DefaultStorageClass | Self::PersistentVolumeClaimResize => writes("persistentvolumeclaims"),
            Self::StorageObjectInUseProtection => stores && creates,
            Self::CertificateApproval => writes_signing_request("approval"),
            Self::CertificateSigning => {
                writes_signing_request("status")
                    || stores && request.is_for("certificates.k8s.io", "podcertificaterequests")
            }
            Self::ClusterTrustBundleAttest => {
                stores && request.is_for("certificates.k8s.io", "clustertrustbundles")
            }
            Self::CertificateSubjectRestriction => writes_signing_request(""),
            Self::DefaultIngressClass => stores && request.is_for("networking.k8s.io", "ingresses"),
            Self::DenyServiceExternalIPs => {
                writes("services") && (is_enabled() || request.server_options().deny_service_external_ips)
            }
            Self::PodTopologyLabels => creates && request.is_for("", "pods"),
            Self::NodeDeclaredFeatureValidator | Self::PodResizeValidator => {
                writes("pods") && request.subresource() == "resize"
            }
            Self::ResourceClaimAuthorization => stores && request.resource().group == "resource.k8s.io",
            Self::ReservedAddresses => {
                writes("services")
                    || writes("pods")
                    || creates && (request.is_for("", "pods") || request.is_for("", "bindings"))
            }
            Self::MutatingAdmissionPolicy
            | Self::MutatingAdmissionWebhook
            | Self::ValidatingAdmissionPolicy
            | Self::ValidatingAdmissionWebhook => true,
        }
    }

    async fn mutate(&self, request: &Request<'_>, object: &mut Value) -> Result<(), Status> {
        match self {
            Self::NamespaceLifecycle if request.operation() == Operation::Delete => {
                namespace::deletable(request)?
            }
            Self::NamespaceLifecycle => namespace::exists(request).await?,
            Self::LimitRanger => limit_ranger::apply(request, object).await?,
            Self::ServiceAccount if request.operation() == Operation::Create => {
                service_account::apply(request, object).await?
            }
            Self::NodeRestriction => {
                restrict_node(request, object).await?;
                node_restriction::check_submitted(request, object)?
            }
            Self::TaintNodesByCondition => taints::apply(request, object),
            Self::AlwaysPullImages => always_pull_images::apply(request, object),
            Self::Priority => priority::apply(request, object).await?,
            Self::DefaultTolerationSeconds => tolerations::apply(request, object),
            Self::DefaultStorageClass | Self::DefaultIngressClass => {
                default_class::apply(request, object).await?
            }
            Self::StorageObjectInUseProtection => storage_protection::apply(request, object),
            Self::RuntimeClass => runtime_class::apply(request, object).await?,
            Self::PodTopologyLabels => topology_labels::apply(request, object).await?,
            // Box these large futures, or they would inflate the allocation for every other plugin's call.
            Self::MutatingAdmissionPolicy => Box::pin(policies::mutate(request, object)).await?,
            Self::MutatingAdmissionWebhook => Box::pin(webhooks::mutate(request, object)).await?,
            _ => {}
        }
        Ok(())
    }

    async fn validate(&self, request: &Request<'_>, object: &Value) -> Result<(), Status> {
        match self {
            Self::LimitRanger => limit_ranger::check(request, object).await,
            Self::ServiceAccount => service_account::check(request, object).await,
            Self::NodeRestriction => {
                restrict_node(request, object).await?;
                pod_ips::check(request, object).await?;
                node_restriction::check_addresses(request, object)
            }
            Self::AlwaysPullImages => always_pull_images::check(request, object),
            Self::PodSecurity => pod_security::check(request, object).await,
            Self::Priority => priority::check(request, object),
            Self::PersistentVolumeClaimResize => claim_resize::check(request, object).await,
            Self::RuntimeClass => runtime_class::check(request, object).await,
            Self::CertificateApproval | Self::CertificateSigning | Self::CertificateSubjectRestriction => {
                certificates::check(request, object)
            }
            Self::ClusterTrustBundleAttest => certificates::check_attestation(request, object),
            Self::DenyServiceExternalIPs => external_ips::check(request, object),
            Self::NodeDeclaredFeatureValidator => pod_resize::check_features(request, object).await,
            Self::PodResizeValidator => pod_resize::check(request, object).await,
            Self::ResourceClaimAuthorization => resource_claims::check(request, object).await,
            Self::ReservedAddresses => reserved_addresses::check(request, object).await,
            Self::ValidatingAdmissionPolicy => Box::pin(policies::validate(request, object)).await,
            Self::ValidatingAdmissionWebhook => Box::pin(webhooks::validate(request, object)).await,
            _ => Ok(()),
        }
    }
}

/// The rules of NodeRestriction that apply in each mutating round and to the final object.
async fn restrict_node(request: &Request<'_>, object: &Value) -> Result<(), Status> {
    if request.is_posted() {
        return node_restriction::check_posted(request).await;
    }
    node_restriction::check(request, request.stores_object().then_some(object))?;
    node_restriction::check_registration(request).await?;
    node_restriction::check_pod_certificate(request, object).await
}
