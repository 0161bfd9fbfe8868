//! Distributes a new cluster CA to nodes through the ConfigMap `kube-system/kontiki-cluster-ca`, which a
//! rotation writes.
//!
//! Write access to that ConfigMap must not grant control of the nodes, so a node accepts a new CA only if it
//! is cross-signed by an already trusted CA.

use std::collections::BTreeMap;

use api::protected::{CLUSTER_CA, Protected};
use k8s_openapi::api::core::v1::{ConfigMap, Node};

/// Namespace of the cluster CA ConfigMap.
pub(crate) const NAMESPACE: &str = CLUSTER_CA.namespace;
/// Node annotation with the CA generation that the node has adopted.
pub(crate) const CONFIRMED: &str = "kontiki.io/ca-generation";
/// Time for the node to open new tunnels to the servers, and for requests on its old tunnels to finish.
/// Servers close the old tunnels once all nodes have confirmed the new CA.
const DRAIN: std::time::Duration = std::time::Duration::from_secs(5);

/// Contents of the cluster CA ConfigMap. All certificates are PEM-encoded.
pub(crate) struct Announcement {
    /// Identifies the rotation phase.
    pub(crate) generation: String,
    /// The CAs to trust.
    pub(crate) trusted: String,
    /// The cross certificates, newest first.
    pub(crate) cross: String,
    /// The CA that must have issued a node's certificates; empty to allow any.
    pub(crate) signer: String,
}

impl Announcement {
    pub(crate) fn data(self) -> BTreeMap<String, String> {
        let Self { generation, trusted, cross, signer } = self;
        let entries =
            [("generation", generation), ("ca.crt", trusted), ("cross.crt", cross), ("signer.crt", signer)];
        entries.map(|(key, text)| (key.to_owned(), text)).into()
    }

    pub(crate) fn of(config_map: &Protected<ConfigMap>) -> Self {
        let text =
            |key: &str| config_map.data.as_ref().and_then(|data| data.get(key)).cloned().unwrap_or_default();
        Self {
            generation: text("generation"),
            trusted: text("ca.crt"),
            cross: text("cross.crt"),
            signer: text("signer.crt"),
        }
    }

    /// Writes the node's CA file, renews certificates issued by another CA, and annotates the Node with the
    /// adopted CA generation. Idempotent.
    pub(crate) async fn adopt(
        &self,
        options: &crate::NodeOptions,
        reconnect: &(dyn Fn() -> Result<(), super::Error> + Sync),
    ) -> Result<(), super::Error> {
        use apiserver::pki::{endorsed, is_issued_by};

        use super::{
            Error,
            signing::{self, Usage},
        };
        use crate::files::{read_or_empty, write_private};

        let current = read_or_empty(&options.ca)?;
        if self.trusted != current {
            let Some(trusted) = endorsed(&self.trusted, &current, &self.cross) else {
                return Err(Error::UnendorsedCa);
            };
            // Test the new CA bundle before saving it. Even a correctly cross-signed bundle may lack the
            // servers' CA, and the node could then never connect to receive a corrected one.
            let mut tls = options.tls()?;
            tls.ca = trusted.clone().into_bytes();
            let mut trial = signing::session(options)?;
            trial.http = crate::http::Client::new(&tls)?;
            trial.call(|api| async move { api.all::<Node>().get_opt(&options.name).await.map(drop) }).await?;
            write_private(&options.ca, trusted.as_bytes())?;
        }
        for usage in [Usage::Client, Usage::Serving] {
            if self.signer.is_empty() {
                break;
            }
            let path = usage.files(options).0;
            if !is_issued_by(&read_or_empty(path)?, &self.signer) {
                usage.renew(options).await?;
            }
            let certificate = read_or_empty(path)?;
            if !is_issued_by(&certificate, &self.signer) {
                return Err(Error::WrongIssuer);
            }
            // Add cross certificates for pods that connect to nodes and read `ca.crt` only once, such as
            // metrics-server.
            let chain = crate::pki::with_cross_certificates(&certificate, &self.cross);
            if usage == Usage::Serving && chain != certificate {
                write_private(path, chain.as_bytes())?;
            }
        }
        reconnect()?;
        if !self.signer.is_empty() && self.signer != self.trusted {
            tokio::time::sleep(DRAIN).await;
        }
        // Annotate the Node over a new connection, which proves that the new CA file and certificates work.
        let patch = &serde_json::json!({"metadata": {"annotations": {CONFIRMED: self.generation}}});
        let (session, name) = (signing::session(options)?, options.name.as_str());
        session.call(|api| async move { api.all::<Node>().merge(name, patch).await }).await?;
        Ok(())
    }
}
