//! Which API servers are alive: each keeps a Lease, and all of them publish the live ones behind the service
//! `default/kubernetes` and in `cluster-info`, so that pods, nodes and machines that join reach one that answers.
//!
//! A server is live while it renews its Lease and takes connections. The second is looked at more often, so one that
//! was killed is gone within two seconds.

use std::{net::SocketAddr, time::Duration};

use api::{
    GroupVersionResource, Reason, Status,
    objects::{Scope, Target},
};
use controllers::joining::{CERTIFIED_ADDRESSES, SERVER_LEASE};
use futures::future::join_all;
use jiff::Timestamp;
use registry::{Caller, ListOptions, PatchBody, Registry, WriteOptions};
use serde_json::{Value, json};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::{certificates, control_plane::Options, host::Connect, join::cluster_info::Settings};

/// Where the Leases are.
const NAMESPACE: &str = "kube-system";
/// Time between renewals.
const RENEW: Duration = Duration::from_secs(10);
/// A server whose Lease is older is not published any more.
const LIFETIME_S: i64 = 30;
/// Time between looks at the other servers, and how long each has to take a connection.
const PROBE: Duration = Duration::from_secs(1);

/// One server's part in this.
pub(crate) struct Presence {
    registry: Registry,
    name: String,
    address: SocketAddr,
    annotations: Value,
    settings: Settings,
    connect: Connect,
    renewed: Option<Instant>,
    /// Whether the servers in `settings` are what was last written.
    is_published: bool,
}

impl Presence {
    /// Of a server that is reached at `address`.
    pub(crate) fn new(
        registry: Registry,
        options: &Options,
        ca: &str,
        address: SocketAddr,
        connect: Connect,
    ) -> Self {
        let certified: Vec<String> =
            certificates::api_addresses(options).iter().map(ToString::to_string).collect();
        Self {
            registry,
            name: options.name.clone(),
            address,
            annotations: json!({"kontiki.dev/address": address.to_string(), CERTIFIED_ADDRESSES: certified.join(",")}),
            settings: Settings::new(options, ca, address),
            connect,
            renewed: None,
            is_published: false,
        }
    }

    /// Keeps our Lease and the published addresses up to date until shutdown.
    pub(crate) async fn run(mut self, shutdown: CancellationToken) {
        let mut has_failed = false;
        while let Some(done) = shutdown.run_until_cancelled(Box::pin(self.round())).await {
            if let (Err(why), false) = (&done, has_failed) {
                warn!(%why, "cannot publish the addresses of the API servers");
            }
            has_failed = done.is_err();
            // Others may have published a list without us meanwhile.
            self.is_published &= !has_failed;
            shutdown.run_until_cancelled(tokio::time::sleep(PROBE)).await;
        }
    }

    async fn round(&mut self) -> Result<(), Status> {
        if self.renewed.is_none_or(|at| at.elapsed() >= RENEW) {
            self.renew().await?;
            self.renewed = Some(Instant::now());
        }
        let live = self.live().await?;
        if !self.is_published || live != self.settings.servers {
            match registry::bootstrap::publish_servers(&self.registry, &live).await {
                // Loopback cannot be the endpoint of a Service, and trying again would not change that.
                Err(why) if why.is(Reason::Invalid) && self.address.ip().is_loopback() => {}
                published => published?,
            }
            self.settings.servers = live;
            let config_maps = GroupVersionResource::new("", "v1", "configmaps");
            upsert(&self.registry, config_maps, self.settings.config_map()).await?;
            self.is_published = true;
        }
        Ok(())
    }

    async fn renew(&self) -> Result<(), Status> {
        let name = lease_name(&self.name);
        let lease = json!({
            "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
            "metadata": {"name": name, "namespace": NAMESPACE, "labels": {SERVER_LEASE: "true"}, "annotations": self.annotations},
            "spec": {
                "holderIdentity": name,
                "leaseDurationSeconds": LIFETIME_S,
                "renewTime": Timestamp::now().strftime("%Y-%m-%dT%H:%M:%S.%6fZ").to_string(),
            },
        });
        upsert(&self.registry, leases(), lease).await
    }

    async fn live(&self) -> Result<Vec<SocketAddr>, Status> {
        let scope = Scope { resource: leases(), namespace: NAMESPACE.to_owned() };
        let options =
            ListOptions { label_selector: format!("{SERVER_LEASE}=true"), ..ListOptions::default() };
        let (leases, now) = (self.registry.list(&scope, &options).await?, Timestamp::now());
        let renewing = leases.items.iter().filter_map(|lease| address_if_live(&lease.json.bytes(), now));
        let others: Vec<SocketAddr> = renewing.filter(|address| *address != self.address).collect();
        let if_listening = |address| if_listening(self.connect, address);
        let mut addresses: Vec<SocketAddr> =
            join_all(others.into_iter().map(if_listening)).await.into_iter().flatten().collect();
        addresses.push(self.address);
        addresses.sort();
        addresses.dedup();
        Ok(addresses)
    }
}

/// Deletes the Lease of a server that leaves.
pub(crate) async fn forget(registry: &Registry, name: &str) -> Result<(), Status> {
    let target = Target::new(leases(), NAMESPACE, &lease_name(name));
    match registry.delete(&ourselves(), &target, Value::Null, &write_options()).await {
        Err(status) if !status.is(Reason::NotFound) => Err(status),
        Ok(_) | Err(_) => Ok(()),
    }
}

async fn if_listening(connect: Connect, address: SocketAddr) -> Option<SocketAddr> {
    tokio::time::timeout(PROBE, connect(address)).await.ok()?.ok().map(|_| address)
}

fn leases() -> GroupVersionResource {
    GroupVersionResource::new("coordination.k8s.io", "v1", "leases")
}

fn lease_name(server: &str) -> String {
    format!("kontiki-{server}")
}

/// The server writes for itself, past authorization: it is the authority.
fn ourselves() -> Caller {
    Caller {
        user: "system:apiserver".to_owned(),
        groups: vec!["system:masters".to_owned()],
        ..Caller::default()
    }
}

fn write_options() -> WriteOptions {
    WriteOptions { field_manager: "kontiki".to_owned(), ..WriteOptions::default() }
}

/// Merges an object into the one that is stored, or creates it.
async fn upsert(registry: &Registry, resource: GroupVersionResource, object: Value) -> Result<(), Status> {
    let target = Target::new(resource, api::meta::namespace(&object), api::meta::name(&object));
    match registry.patch(&ourselves(), &target, PatchBody::Merge(object.clone()), &write_options()).await {
        Err(status) if status.is(Reason::NotFound) => {
            match registry.create(&ourselves(), &target, object, &write_options()).await {
                // Another server was faster, with the same.
                Err(status) if status.is(Reason::AlreadyExists) => Ok(()),
                created => created.map(drop),
            }
        }
        patched => patched.map(drop),
    }
}

fn address_if_live(lease: &[u8], now: Timestamp) -> Option<SocketAddr> {
    let lease: Value = serde_json::from_slice(lease).ok()?;
    let renewed: Timestamp = lease.pointer("/spec/renewTime")?.as_str()?.parse().ok()?;
    let live = now.as_second() - renewed.as_second() <= LIFETIME_S;
    let address = api::meta::annotation(&lease, "kontiki.dev/address")?.parse().ok()?;
    live.then_some(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_stopped_renewing_is_no_longer_live() {
        let lease = json!({
            "metadata": {"annotations": {"kontiki.dev/address": "127.0.0.1:6443"}},
            "spec": {"renewTime": "2026-01-01T00:00:00.000000Z"},
        });
        let at = |text: &str| address_if_live(lease.to_string().as_bytes(), text.parse().unwrap());
        assert_eq!(at("2026-01-01T00:00:30Z"), Some("127.0.0.1:6443".parse().unwrap()));
        assert_eq!(at("2026-01-01T00:00:31Z"), None);
        assert_eq!(address_if_live(b"{", "2026-01-01T00:00:00Z".parse().unwrap()), None);
    }
}
