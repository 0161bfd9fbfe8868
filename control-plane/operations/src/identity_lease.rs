//! The identity Lease of an API server, by which Kubernetes tools count the servers. Kontiki itself relies on the
//! Leases of [`presence`](crate::presence).

use std::{net::SocketAddr, time::Duration};

use api::{
    Status,
    objects::{Scope, Target},
};
use jiff::Timestamp;
use registry::{ListOptions, Registry};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

use crate::presence::{delete_object, leases, server_identity, upsert, write_options};

const NAMESPACE: &str = "kube-system";
const LABEL: &str = "apiserver.kubernetes.io/identity";
const COMPONENT: &str = "kube-apiserver";
/// Lease duration in seconds, as upstream.
const LIFETIME_S: u64 = 3600;
/// Interval for deleting expired Leases, and for renewals on a single server, whose store is otherwise idle.
const SLOW_PERIOD: Duration = Duration::from_secs(LIFETIME_S / 4);

/// Renews one server's identity Lease.
pub(crate) struct Holder {
    lease: Value,
    collected: Option<Instant>,
}

impl Holder {
    pub(crate) fn new(server: &str, address: SocketAddr) -> Self {
        let name = lease_name(server);
        let holder = format!("{name}_{:032x}", rand::random::<u128>());
        let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
            "metadata": {"name": name, "namespace": NAMESPACE, "labels": {LABEL: COMPONENT, "kubernetes.io/hostname": server},
                "annotations": {"kubernetes.io/peer-advertise-address": address.to_string()}},
            "spec": {"holderIdentity": holder, "leaseDurationSeconds": LIFETIME_S}});
        Self { lease, collected: None }
    }

    /// Renews the Lease, and occasionally deletes those of servers that are gone.
    pub(crate) async fn renew(&mut self, registry: &Registry, is_alone: bool) -> Result<(), Status> {
        let is_due = self.collected.is_none_or(|at| at.elapsed() >= SLOW_PERIOD);
        if is_due || !is_alone {
            self.lease["spec"]["renewTime"] =
                Timestamp::now().strftime("%Y-%m-%dT%H:%M:%S.%6fZ").to_string().into();
            upsert(registry, leases(), self.lease.clone()).await?;
        }
        if is_due {
            self.collected = Some(Instant::now());
            delete_expired(registry).await?;
        }
        Ok(())
    }
}

/// Deletes the Lease of a server that is leaving the cluster.
pub(crate) async fn delete(registry: &Registry, server: &str) -> Result<(), Status> {
    delete_object(registry, Target::new(leases(), NAMESPACE, &lease_name(server))).await
}

async fn delete_expired(registry: &Registry) -> Result<(), Status> {
    let scope = Scope { resource: leases(), namespace: NAMESPACE.to_owned() };
    let options = ListOptions { label_selector: format!("{LABEL}={COMPONENT}"), ..ListOptions::default() };
    for stored in registry.list(&scope, &options).await?.items {
        let lease = stored.tree()?;
        if is_expired(&lease["spec"], Timestamp::now()) {
            let deletion = json!({"preconditions": {"resourceVersion": api::meta::resource_version(&lease)}});
            let target = Target::new(leases(), NAMESPACE, &stored.name);
            registry.delete(&server_identity(), &target, deletion, &write_options()).await?;
        }
    }
    Ok(())
}

/// A Lease without a renewal time or a duration counts as expired.
fn is_expired(spec: &Value, now: Timestamp) -> bool {
    let renewed = spec["renewTime"].as_str().and_then(|time| time.parse::<Timestamp>().ok());
    let lifetime_s = spec["leaseDurationSeconds"].as_i64();
    renewed
        .zip(lifetime_s)
        .is_none_or(|(renewed, lifetime_s)| renewed.as_second() + lifetime_s < now.as_second())
}

/// Returns the name that kube-apiserver uses on this host: 128 bits of a hash, in lowercase base32.
fn lease_name(host: &str) -> String {
    const ALPHABET: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";
    let mut hash = Sha256::new();
    for part in [host, COMPONENT] {
        hash.update(u16::try_from(part.len()).unwrap_or(u16::MAX).to_be_bytes());
        hash.update(part);
    }
    let digest = hash.finalize();
    let bit = |at: usize| usize::from(at < 128 && digest[at / 8] & (0x80 >> (at % 8)) != 0);
    let letter =
        |start: usize| char::from(ALPHABET[(start..start + 5).fold(0, |bits, at| bits * 2 + bit(at))]);
    format!("apiserver-{}", (0..128).step_by(5).map(letter).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_matches_upstream() {
        assert_eq!(lease_name("server-1"), "apiserver-ivcd3cgyhcasg77bedm3gpsjua");
    }

    #[test]
    fn old_and_incomplete_leases_are_expired() {
        let now = "2026-01-01T00:01:00Z".parse().unwrap();
        for (lifetime_s, expected) in [(Some(61), false), (Some(59), true), (None, true)] {
            let spec =
                json!({"renewTime": "2026-01-01T00:00:00.000000Z", "leaseDurationSeconds": lifetime_s});
            assert_eq!(is_expired(&spec, now), expected);
        }
    }

    #[tokio::test]
    async fn a_server_that_leaves_the_cluster_loses_its_lease() {
        let kv = std::sync::Arc::new(store_client::memory::MemoryKv::new());
        let registry = Registry::start(kv, Default::default(), Default::default()).await.unwrap();
        registry::bootstrap::ensure(&registry).await.unwrap();
        Holder::new("a", ([192, 0, 2, 1], 6443).into()).renew(&registry, true).await.unwrap();
        let target = Target::new(leases(), NAMESPACE, &lease_name("a"));
        registry.get(&target, "").await.unwrap();
        crate::presence::forget(&registry, "a").await.unwrap();
        assert_eq!(registry.get(&target, "").await.unwrap_err().code, 404);
    }
}
