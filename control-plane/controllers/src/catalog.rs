//! The table of controllers, and the adapter that turns each row into a plugin.

use std::sync::Arc;

use async_trait::async_trait;
use client::{Context, Identity, Leadership, Permissions, Plugin, PluginError};

use crate::{
    Options, OptionsError, attachdetach, bootstraptoken, certificates, clusterrole, cronjob, daemonset,
    deployment, devicetainteviction, disruption, endpoints, endpointslicemirroring, ephemeralvolume,
    garbagecollector, job, loadbalancer, localvolume, namespace, nodedeparture, nodeipam, nodelifecycle,
    nodettl, persistentvolume, podautoscaler, podgc, replicaset, resourceclaim, resourcequota,
    serviceaccount, serviceaccounttoken, servicecidr, statefulset, storagemigration, volumeexpand,
    volumeprotection,
};

/// The Lease name and field manager shared by all controllers. Matches upstream.
pub const GROUP: &str = "kube-controller-manager";

/// The verbs that an informer needs, plus `get`.
pub(crate) const READ: &[&str] = &["get", "list", "watch"];

/// A controller's name (as in upstream's `--controllers`), its upstream service account in `kube-system`, its
/// permissions and its start function.
type Row = (&'static str, Option<&'static str>, fn() -> Permissions, fn(&Context, &Options));

/// The controllers for pods, nodes, Services and volumes.
#[rustfmt::skip]
const KUBERNETES: &[Row] = &[
    ("deployment", Some("deployment-controller"), deployment::permissions, deployment::start),
    ("replicaset", Some("replicaset-controller"), replicaset::permissions, replicaset::start),
    ("replicationcontroller", Some("replication-controller"), replicaset::legacy_permissions, replicaset::start_legacy),
    ("daemonset", Some("daemon-set-controller"), daemonset::permissions, daemonset::start),
    ("statefulset", Some("statefulset-controller"), statefulset::permissions, statefulset::start),
    ("job", Some("job-controller"), job::permissions, job::start),
    ("ttl-after-finished", Some("ttl-after-finished-controller"), job::expiry::permissions, job::expiry::start),
    ("cronjob", Some("cronjob-controller"), cronjob::permissions, cronjob::start),
    ("disruption", Some("disruption-controller"), disruption::permissions, disruption::start),
    ("horizontalpodautoscaling", Some("horizontal-pod-autoscaler"), podautoscaler::permissions, podautoscaler::start),
    ("podgc", Some("pod-garbage-collector"), podgc::permissions, podgc::start),
    ("endpointslice", Some("endpointslice-controller"), endpoints::permissions, endpoints::start),
    ("endpointslicemirroring", Some("endpointslicemirroring-controller"), endpointslicemirroring::permissions, endpointslicemirroring::start),
    ("service", Some("service-controller"), loadbalancer::permissions, loadbalancer::start),
    ("ingress-status", None, loadbalancer::ingress::permissions, loadbalancer::ingress::start),
    ("gateway-status", None, loadbalancer::gateway::permissions, loadbalancer::gateway::start),
    ("traffic-claims", None, loadbalancer::claims::permissions, loadbalancer::claims::start),
    ("service-cidr-controller", Some("service-cidrs-controller"), servicecidr::permissions, servicecidr::start),
    ("nodelifecycle", Some("node-controller"), nodelifecycle::permissions, nodelifecycle::start),
    ("nodeipam", Some("node-controller"), nodeipam::permissions, nodeipam::start),
    ("node-departure", None, nodedeparture::permissions, nodedeparture::start),
    ("csrapproving", Some("certificate-controller"), certificates::approver_permissions, certificates::start_approver),
    ("ttl", Some("ttl-controller"), nodettl::permissions, nodettl::start),
    ("persistentvolume-binder", Some("persistent-volume-binder"), persistentvolume::permissions, persistentvolume::start),
    ("persistentvolume-expander", Some("expand-controller"), volumeexpand::permissions, volumeexpand::start),
    ("attachdetach", Some("attachdetach-controller"), attachdetach::permissions, attachdetach::start),
    ("local-volume", None, localvolume::permissions, localvolume::start),
    ("ephemeral-volume", Some("ephemeral-volume-controller"), ephemeralvolume::permissions, ephemeralvolume::start),
    ("pvc-protection", Some("pvc-protection-controller"), volumeprotection::claims::permissions, volumeprotection::claims::start),
    ("pv-protection", Some("pv-protection-controller"), volumeprotection::volumes::permissions, volumeprotection::volumes::start),
    ("volumeattributesclass-protection-controller", Some("volumeattributesclass-protection-controller"), volumeprotection::attributes::permissions, volumeprotection::attributes::start),
    ("resource-claim-controller", Some("resource-claim-controller"), resourceclaim::permissions, resourceclaim::start),
    ("device-taint-eviction-controller", Some("device-taint-eviction-controller"), devicetainteviction::permissions, devicetainteviction::start),
    ("podcertificaterequest-cleaner-controller", Some("podcertificaterequestcleaner"), certificates::pod_requests::permissions, certificates::pod_requests::start),
];

/// The controllers that do not depend on pods, nodes, Services or volumes.
#[rustfmt::skip]
const GENERIC: &[Row] = &[
    ("namespace", Some("namespace-controller"), namespace::permissions, namespace::start),
    ("serviceaccount", Some("service-account-controller"), serviceaccount::permissions, serviceaccount::start),
    ("root-ca-cert-publisher", Some("root-ca-cert-publisher"), serviceaccount::publisher_permissions, serviceaccount::start_publisher),
    ("serviceaccount-token", None, serviceaccounttoken::permissions, serviceaccounttoken::start),
    ("csrsigning", Some("certificate-controller"), certificates::signer_permissions, certificates::start_signer),
    ("csrcleaner", Some("certificate-controller"), certificates::cleaner_permissions, certificates::start_cleaner),
    ("kube-apiserver-serving-clustertrustbundle-publisher-controller", Some("kube-apiserver-serving-clustertrustbundle-publisher"), certificates::trust_bundle::permissions, certificates::trust_bundle::start),
    ("storage-version-migrator-controller", Some("storage-version-migrator-controller"), storagemigration::permissions, storagemigration::start),
    ("bootstrapsigner", Some("bootstrap-signer"), bootstraptoken::signer_permissions, bootstraptoken::start_signer),
    ("tokencleaner", Some("token-cleaner"), bootstraptoken::cleaner_permissions, bootstraptoken::start_cleaner),
    ("clusterrole-aggregation", Some("clusterrole-aggregation-controller"), clusterrole::permissions, clusterrole::start),
    ("resourcequota", Some("resourcequota-controller"), resourcequota::permissions, resourcequota::start),
    ("garbagecollector", Some("generic-garbage-collector"), garbagecollector::permissions, garbagecollector::start),
];

/// Returns all controllers, each as a plugin with its own identity and permissions. They share one leader
/// election and one set of informers. Fails if `options` is invalid.
///
/// ```
/// use kontiki_controllers::{Options, all};
///
/// let mut controllers = all(Options::default())?;
/// controllers.retain(|controller| controller.name() != "cronjob");
/// # Ok::<(), kontiki_controllers::OptionsError>(())
/// ```
pub fn all(options: Options) -> Result<Vec<Arc<dyn Plugin>>, OptionsError> {
    plugins(&[KUBERNETES, GENERIC].concat(), options)
}

/// Returns the subset of [`all`] for a control plane without pods and nodes: the controllers for namespaces,
/// service accounts, certificates, bootstrap tokens, aggregated ClusterRoles, quotas and garbage collection.
pub fn generic(options: Options) -> Result<Vec<Arc<dyn Plugin>>, OptionsError> {
    plugins(GENERIC, options)
}

fn plugins(rows: &[Row], options: Options) -> Result<Vec<Arc<dyn Plugin>>, OptionsError> {
    options.validate()?;
    let options = Arc::new(options);
    let plugin = |&(name, account, permissions, start): &Row| -> Arc<dyn Plugin> {
        Arc::new(Controller { name, account, permissions, start, options: options.clone() })
    };
    Ok(rows.iter().map(plugin).collect())
}

struct Controller {
    name: &'static str,
    account: Option<&'static str>,
    permissions: fn() -> Permissions,
    start: fn(&Context, &Options),
    options: Arc<Options>,
}

#[async_trait]
impl Plugin for Controller {
    fn name(&self) -> &str {
        self.name
    }

    fn permissions(&self) -> Permissions {
        (self.permissions)()
    }

    fn identity(&self) -> Identity {
        match self.account {
            Some(account) => Identity::service_account("kube-system", account),
            // Use a service account in `kube-system`, because the FlowSchemas treat those accounts as part of
            // the control plane.
            None => Identity::service_account("kube-system", &format!("kontiki-{}", self.name)),
        }
    }

    fn leadership(&self) -> Leadership {
        Leadership::Group(GROUP.to_owned())
    }

    fn warm_up(&self, context: &Context) {
        (self.start)(context, &self.options);
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        (self.start)(&context, &self.options);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_generic_controller_writes_nodes() {
        for plugin in generic(Options::default()).unwrap() {
            assert!(!plugin.permissions().allows("create", "", "nodes", "", ""), "{}", plugin.name());
        }
    }
}
