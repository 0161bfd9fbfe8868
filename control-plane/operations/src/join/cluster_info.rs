//! The ConfigMap `kube-public/cluster-info`, which provides cluster settings to joining machines.
//!
//! The `kubeconfig` key has kubeadm's format. The `settings` key is specific to Kontiki.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use api::{
    Cidrs, Reason, Status,
    protected::{CLUSTER_INFO, Protected},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use k8s_openapi::api::core::v1::ConfigMap;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{Error, address::Network};
use crate::ServerOptions;

pub(crate) const NAMESPACE: &str = CLUSTER_INFO.namespace;
pub(crate) const NAME: &str = CLUSTER_INFO.name;
/// Timeout and poll interval when waiting for the ConfigMap to be published.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(30);
const PUBLISH_POLL: Duration = Duration::from_millis(200);

/// Cluster-wide settings and server addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Settings {
    /// The certificate of the cluster CA.
    pub(crate) ca: String,
    /// Addresses of the live servers.
    pub(crate) servers: Vec<SocketAddr>,
    /// The API server port.
    pub(crate) port: u16,
    pub(crate) virtual_ip: Option<IpAddr>,
    /// Pod CIDRs.
    pub cluster_cidr: Cidrs,
    /// Service CIDRs.
    pub service_cidr: Cidrs,
    /// DNS suffix of the cluster.
    pub domain: String,
    /// The encryption mode for pod-to-pod traffic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_encryption: Option<crate::PodEncryption>,
    #[serde(default)]
    apis: registry::Apis,
}

impl Settings {
    /// Returns the settings of the server at `address`.
    pub(crate) fn new(options: &ServerOptions, ca: &str, address: SocketAddr) -> Self {
        Self {
            ca: ca.to_owned(),
            servers: vec![address],
            port: address.port(),
            virtual_ip: options.virtual_ip,
            cluster_cidr: options.cluster_cidr,
            service_cidr: options.service_cidr,
            domain: options.domain.clone(),
            pod_encryption: options.pod_encryption,
            apis: options.apis,
        }
    }

    /// Applies the settings to the options of a joined server.
    pub(super) fn configure_server(&self, options: &mut ServerOptions) {
        options.apis = self.apis;
        options.pod_encryption = options.pod_encryption.or(self.pod_encryption);
        options.virtual_ip = options.virtual_ip.or(self.virtual_ip);
        options.cluster_cidr = self.cluster_cidr;
        options.service_cidr = self.service_cidr;
        options.domain.clone_from(&self.domain);
    }

    /// Takes the settings of a restored cluster, and returns whether they differ. A node verifies its CAs and
    /// servers separately, so they are kept.
    pub(super) fn replace(&mut self, restored: Self) -> bool {
        let restored =
            Self { ca: self.ca.clone(), servers: self.servers.clone(), port: self.port, ..restored };
        std::mem::replace(self, restored) != *self
    }

    /// Returns the inputs for a node's address detection.
    pub(super) fn network(&self) -> Network {
        let servers = self.servers.iter().map(SocketAddr::ip).collect();
        Network::new(servers, [self.cluster_cidr, self.service_cidr], self.virtual_ip)
    }

    /// Returns the API URLs, virtual IP first.
    pub(super) fn urls(&self) -> Vec<String> {
        let first = self.virtual_ip.map(|ip| SocketAddr::new(ip, self.port));
        first.iter().chain(&self.servers).map(|address| format!("https://{address}")).collect()
    }

    /// Builds the `cluster-info` ConfigMap.
    pub(crate) fn config_map(&self) -> Value {
        let cluster =
            json!({"server": self.urls().first(), "certificate-authority-data": STANDARD.encode(&self.ca)});
        let kubeconfig =
            json!({"apiVersion": "v1", "kind": "Config", "clusters": [{"name": "", "cluster": cluster}]});
        json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"namespace": NAMESPACE, "name": NAME},
            "data": {"kubeconfig": kubeconfig.to_string(), "settings": json!(self).to_string()},
        })
    }

    /// Builds the RoleBinding that lets nodes read the ConfigMap again after a restore, without a join token.
    pub(crate) fn node_binding(&self) -> Option<Value> {
        let group = "rbac.authorization.k8s.io";
        (self.apis == registry::Apis::Kubernetes).then(|| {
            json!({
                "apiVersion": format!("{group}/v1"), "kind": "RoleBinding",
                "metadata": {"namespace": NAMESPACE, "name": "kontiki:node-cluster-info"},
                "roleRef": {"apiGroup": group, "kind": "Role", "name": "kontiki:cluster-info"},
                "subjects": [{"apiGroup": group, "kind": "Group", "name": api::identity::NODES}],
            })
        })
    }

    /// Returns the address that other machines use to join the cluster.
    pub(super) async fn join_address(client: &client::Client) -> Result<String, Error> {
        Ok(Self::of(&read(client).await?)?.urls().into_iter().next().unwrap_or_default())
    }

    /// Parses the settings from the ConfigMap.
    pub(crate) fn of(config_map: &Protected<ConfigMap>) -> Result<Self, Error> {
        let settings = config_map.data.as_ref().and_then(|data| data.get("settings"));
        api::json::from_str(settings.map_or("", String::as_str)).map_err(Error::ClusterInfo)
    }
}

/// Reads the ConfigMap, waiting for it if necessary. The first server becomes ready shortly before the
/// ConfigMap is published.
pub(crate) async fn read(client: &client::Client) -> Result<Protected<ConfigMap>, client::Error> {
    let deadline = Instant::now() + PUBLISH_TIMEOUT;
    loop {
        match get(client).await {
            Err(why) if why.is_not_found() && Instant::now() < deadline => sleep(PUBLISH_POLL).await,
            result => return result,
        }
    }
}

/// Reads the ConfigMap once.
pub(super) async fn get(client: &client::Client) -> Result<Protected<ConfigMap>, client::Error> {
    client.protected(&CLUSTER_INFO).await?.ok_or_else(|| client::Error::Api {
        doing: "get",
        what: format!("configmap {NAMESPACE}/{NAME}"),
        source: Box::new(Status::failure(Reason::NotFound, "cluster-info is not published yet")),
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_join_address_is_awaited_for_a_bounded_time() {
        let client = client::Client::new(Arc::new(client::fake::Objects::new()));
        Settings::join_address(&client).await.unwrap_err();

        let settings =
            Settings::new(&ServerOptions::in_dir("/data".as_ref()), "", ([192, 0, 2, 1], 6443).into());
        let config_map: ConfigMap = serde_json::from_value(settings.config_map()).unwrap();
        let publish = async {
            sleep(PUBLISH_TIMEOUT / 2).await;
            client.create(&config_map).await.unwrap();
        };
        let (address, ()) = tokio::join!(Settings::join_address(&client), publish);
        assert_eq!(address.unwrap(), "https://192.0.2.1:6443");
    }
}
