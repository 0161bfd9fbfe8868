//! The table of controllers, and what makes a plugin of each row.

use std::sync::Arc;

use async_trait::async_trait;
use client::{Context, Identity, Leadership, Plugin, PluginError, Rights};

use crate::{
    Options, OptionsError, attachdetach, bootstraptoken, certificates, clusterrole, cronjob, daemonset,
    deployment, devicetainteviction, disruption, endpoints, endpointslicemirroring, ephemeralvolume,
    garbagecollector, job, loadbalancer, localvolume, namespace, nodedeparture, nodeipam, nodelifecycle,
    nodettl, persistentvolume, podautoscaler, podgc, replicaset, resourceclaim, resourcequota,
    serviceaccount, serviceaccounttoken, servicecidr, statefulset, storagemigration, volumeexpand,
    volumeprotection,
};

/// The name of the Lease and of the field manager that all controllers share, as upstream's.
pub const GROUP: &str = "kube-controller-manager";

/// The verbs of an informer, and `get`.
pub(crate) const READ: &[&str] = &["get", "list", "watch"];

/// The name, which is upstream's for `--controllers`; upstream's service account in `kube-system`; the rights; and how it starts.
type Row = (&'static str, Option<&'static str>, fn() -> Rights, fn(&Context, &Options));

/// The controllers of pods, nodes, Services and volumes.
#[rustfmt::skip]
const KUBERNETES: &[Row] = &[
    ("deployment", Some("deployment-controller"), deployment::rights, deployment::start),
    ("replicaset", Some("replicaset-controller"), replicaset::rights, replicaset::start),
    ("replicationcontroller", Some("replication-controller"), replicaset::legacy_rights, replicaset::start_legacy),
    ("daemonset", Some("daemon-set-controller"), daemonset::rights, daemonset::start),
    ("statefulset", Some("statefulset-controller"), statefulset::rights, statefulset::start),
    ("job", Some("job-controller"), job::rights, job::start),
    ("cronjob", Some("cronjob-controller"), cronjob::rights, cronjob::start),
    ("disruption", Some("disruption-controller"), disruption::rights, disruption::start),
    ("horizontalpodautoscaling", Some("horizontal-pod-autoscaler"), podautoscaler::rights, podautoscaler::start),
    ("podgc", Some("pod-garbage-collector"), podgc::rights, podgc::start),
    ("endpointslice", Some("endpointslice-controller"), endpoints::rights, endpoints::start),
    ("endpointslicemirroring", Some("endpointslicemirroring-controller"), endpointslicemirroring::rights, endpointslicemirroring::start),
    ("service", Some("service-controller"), loadbalancer::rights, loadbalancer::start),
    ("ingress-status", None, loadbalancer::ingress::rights, loadbalancer::ingress::start),
    ("gateway-status", None, loadbalancer::gateway::rights, loadbalancer::gateway::start),
    ("traffic-claims", None, loadbalancer::claims::rights, loadbalancer::claims::start),
    ("service-cidr-controller", Some("service-cidrs-controller"), servicecidr::rights, servicecidr::start),
    ("nodelifecycle", Some("node-controller"), nodelifecycle::rights, nodelifecycle::start),
    ("nodeipam", Some("node-controller"), nodeipam::rights, nodeipam::start),
    ("node-departure", None, nodedeparture::rights, nodedeparture::start),
    ("csrapproving", Some("certificate-controller"), certificates::approver_rights, certificates::start_approver),
    ("ttl", Some("ttl-controller"), nodettl::rights, nodettl::start),
    ("persistentvolume-binder", Some("persistent-volume-binder"), persistentvolume::rights, persistentvolume::start),
    ("persistentvolume-expander", Some("expand-controller"), volumeexpand::rights, volumeexpand::start),
    ("attachdetach", Some("attachdetach-controller"), attachdetach::rights, attachdetach::start),
    ("local-volume", None, localvolume::rights, localvolume::start),
    ("ephemeral-volume", Some("ephemeral-volume-controller"), ephemeralvolume::rights, ephemeralvolume::start),
    ("pvc-protection", Some("pvc-protection-controller"), volumeprotection::claims::rights, volumeprotection::claims::start),
    ("pv-protection", Some("pv-protection-controller"), volumeprotection::volumes::rights, volumeprotection::volumes::start),
    ("volumeattributesclass-protection-controller", Some("volumeattributesclass-protection-controller"), volumeprotection::attributes::rights, volumeprotection::attributes::start),
    ("resource-claim-controller", Some("resource-claim-controller"), resourceclaim::rights, resourceclaim::start),
    ("device-taint-eviction-controller", Some("device-taint-eviction-controller"), devicetainteviction::rights, devicetainteviction::start),
    ("podcertificaterequest-cleaner-controller", Some("podcertificaterequestcleaner"), certificates::pod_requests::rights, certificates::pod_requests::start),
];

/// The controllers that need none of those kinds.
#[rustfmt::skip]
const GENERIC: &[Row] = &[
    ("namespace", Some("namespace-controller"), namespace::rights, namespace::start),
    ("serviceaccount", Some("service-account-controller"), serviceaccount::rights, serviceaccount::start),
    ("root-ca-cert-publisher", Some("root-ca-cert-publisher"), serviceaccount::publisher_rights, serviceaccount::start_publisher),
    ("serviceaccount-token", None, serviceaccounttoken::rights, serviceaccounttoken::start),
    ("csrsigning", Some("certificate-controller"), certificates::signer_rights, certificates::start_signer),
    ("csrcleaner", Some("certificate-controller"), certificates::cleaner_rights, certificates::start_cleaner),
    ("kube-apiserver-serving-clustertrustbundle-publisher-controller", Some("kube-apiserver-serving-clustertrustbundle-publisher"), certificates::trust_bundle::rights, certificates::trust_bundle::start),
    ("storage-version-migrator-controller", Some("storage-version-migrator-controller"), storagemigration::rights, storagemigration::start),
    ("bootstrapsigner", Some("bootstrap-signer"), bootstraptoken::signer_rights, bootstraptoken::start_signer),
    ("tokencleaner", Some("token-cleaner"), bootstraptoken::cleaner_rights, bootstraptoken::start_cleaner),
    ("clusterrole-aggregation", Some("clusterrole-aggregation-controller"), clusterrole::rights, clusterrole::start),
    ("resourcequota", Some("resourcequota-controller"), resourcequota::rights, resourcequota::start),
    ("garbagecollector", Some("generic-garbage-collector"), garbagecollector::rights, garbagecollector::start),
];

/// All controllers, each a plugin with its own identity and rights. They share one election and one set of informers.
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

/// Those of [`all`] that a control plane without pods and nodes needs: for namespaces, service accounts, certificates, bootstrap tokens,
/// aggregated ClusterRoles, quotas and garbage collection.
pub fn generic(options: Options) -> Result<Vec<Arc<dyn Plugin>>, OptionsError> {
    plugins(GENERIC, options)
}

fn plugins(rows: &[Row], options: Options) -> Result<Vec<Arc<dyn Plugin>>, OptionsError> {
    options.validate()?;
    let options = Arc::new(options);
    let plugin = |&(name, account, rights, start): &Row| -> Arc<dyn Plugin> {
        Arc::new(Controller { name, account, rights, start, options: options.clone() })
    };
    Ok(rows.iter().map(plugin).collect())
}

struct Controller {
    name: &'static str,
    account: Option<&'static str>,
    rights: fn() -> Rights,
    start: fn(&Context, &Options),
    options: Arc<Options>,
}

#[async_trait]
impl Plugin for Controller {
    fn name(&self) -> &str {
        self.name
    }

    fn rights(&self) -> Rights {
        (self.rights)()
    }

    fn identity(&self) -> Identity {
        match self.account {
            Some(account) => Identity::service_account("kube-system", account),
            // Flow schemas count the service accounts of kube-system as part of the control plane.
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
            assert!(!plugin.rights().allows("create", "", "nodes", "", ""), "{}", plugin.name());
        }
    }
}
