//! Publishes the API server's serving CAs as a single ClusterTrustBundle for the signer
//! `kubernetes.io/kube-apiserver-serving`.

use async_trait::async_trait;
use aws_lc_rs::digest::{SHA256, digest};
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, Queue,
    driver::{After, Reconcile},
    informer::Selection,
    refs,
};
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use tokio::sync::watch;

use crate::{ClusterCa, Options, discovery::when_served};

const SIGNER: &str = "kubernetes.io/kube-apiserver-serving";

struct Publisher {
    client: Client,
    bundles: Informer<ClusterTrustBundle>,
    ca: watch::Receiver<ClusterCa>,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(
            &["list", "watch", "create", "update", "delete"],
            "certificates.k8s.io",
            &["clustertrustbundles"],
        )
        .allow_named(&["attest"], "certificates.k8s.io", &["signers"], &[SIGNER])
}

pub(crate) fn start(context: &Context, options: &Options) {
    let ca = options.ca();
    if ca.borrow().certificates.is_empty() {
        return;
    }
    let (queue, key) = (Queue::default(), || ObjectKey::cluster(SIGNER));
    queue.add(key());
    let again = queue.clone();
    options.on_ca_change(context, move || again.add(key()));
    when_served::<ClusterTrustBundle>(context, move |context| {
        let selection = Selection::of_fields(&format!("spec.signerName={SIGNER}"));
        let bundles = context.informers.select::<ClusterTrustBundle>(selection);
        let publisher = Publisher { client: context.client.clone(), bundles, ca };
        context
            .controller_with_queue("clustertrustbundle-publisher", queue)
            .watches(&publisher.bundles, move |_| vec![key()])
            .workers(1)
            .run(publisher);
    });
}

/// Derives the bundle name from its content, as upstream does.
fn name(certificates: &str) -> String {
    let hash = digest(&SHA256, certificates.as_bytes());
    let prefix = format!("{}:", SIGNER.replace('/', ":"));
    hash.as_ref()[..12].iter().fold(prefix, |name, byte| format!("{name}{byte:02x}"))
}

#[async_trait]
impl Reconcile for Publisher {
    type Key = ObjectKey;

    /// Creates the new bundle before deleting the old one, so that pods always find a bundle.
    async fn reconcile(&self, _: &ObjectKey) -> Result<After, Error> {
        let certificates = self.ca.borrow().certificates.clone();
        let name = name(&certificates);
        let known = self.bundles.by_name(&name);
        if known.as_ref().is_none_or(|known| known.spec.trust_bundle != certificates) {
            let mut bundle = known.as_deref().cloned().unwrap_or_default();
            bundle.metadata.name = Some(name.clone());
            bundle.spec.signer_name = Some(SIGNER.to_owned());
            bundle.spec.trust_bundle = certificates;
            match known {
                Some(_) => self.client.update(&bundle).await?,
                None => self.client.create(&bundle).await?,
            };
        }
        for other in self.bundles.list() {
            if refs::name(&*other) != name {
                self.client.delete_seen(&*other).await?;
            }
        }
        Ok(After::Change)
    }
}
