//! Allocates and releases an object's claims (cluster IPs and node ports) in the transaction that writes the
//! object.

use std::collections::BTreeSet;

use api::Status;
use serde_json::{Value, json};
use store_client::{Compare, Op, Revision};

use super::Core;
use crate::{
    Resource, clock,
    contract::Encoded,
    storage::{TxnExtras, codec},
    strategy::{
        claims::{Allocations, Claim, Claims},
        service_cidr,
    },
};

/// The label that identifies the manager of an IPAddress, and its value for cluster IPs.
pub(super) const MANAGED_BY: &str = "ipaddress.kubernetes.io/managed-by";
pub(super) const ALLOCATOR: &str = "ipallocator.k8s.io";
/// The label that holds the IP family of an IPAddress.
pub(super) const IP_FAMILY: &str = "ipaddress.kubernetes.io/ip-family";

impl Core {
    /// Picks the cluster IPs and node ports that a Service leaves unspecified, and returns the transaction
    /// operations that allocate its new ones and release its old ones. Fails if an explicitly requested value
    /// is taken.
    pub(crate) async fn claim(
        &self,
        claims: &dyn Claims,
        old: Option<&Value>,
        object: &mut Value,
        retry: bool,
    ) -> Result<TxnExtras, Status> {
        let named = claims.of(object);
        let own = old.map(|old| claims.of(old)).unwrap_or_default();
        if retry {
            // Wait until the cache includes the conflicting allocation, so that it is not picked again.
            self.storage.catch_up().await?;
        }
        let mut allocations = self.allocations().await?;
        let foreign =
            |allocations: &Allocations| named.difference(&own).find(|claim| allocations.has(claim)).cloned();
        if foreign(&allocations).is_some() {
            // The requested IP or port may have been released too recently for the cache to show it, so let
            // the cache catch up and check again.
            self.storage.catch_up().await?;
            allocations = self.allocations().await?;
            if let Some(claim) = foreign(&allocations) {
                return Err(claims.taken(object, &claim));
            }
        }
        if claims.choose(&self.options, &allocations, old, object).is_err() {
            // The cache may not yet contain a recently added ServiceCIDR.
            self.storage.catch_up().await?;
            claims.choose(&self.options, &self.allocations().await?, old, object)?;
        }
        self.exchange(&own, &claims.of(object), object).await
    }

    /// Returns the transaction operations that release all of an object's cluster IPs and node ports.
    pub(crate) async fn release(&self, row: &Resource, object: &Value) -> Result<TxnExtras, Status> {
        match row.strategy.claims() {
            Some(claims) => Box::pin(self.exchange(&claims.of(object), &BTreeSet::new(), object)).await,
            None => Ok(TxnExtras::default()),
        }
    }

    pub(super) async fn allocations(&self) -> Result<Allocations, Status> {
        let cache = |plural: &str| self.cache_of("networking.k8s.io", "v1", plural);
        let addresses =
            cache("ipaddresses").ok_or_else(|| Status::internal("IP addresses are not served"))?;
        let cidrs = cache("servicecidrs").ok_or_else(|| Status::internal("ServiceCIDRs are not served"))?;
        let ports = self.ports();
        cidrs.wait_filled(crate::limits::CACHE_FILL_MAX).await?;
        addresses.wait_filled(crate::limits::CACHE_FILL_MAX).await?;
        ports.wait_filled(crate::limits::CACHE_FILL_MAX).await?;
        let reached = self.storage.applied_revision();
        let cidrs = cidrs.snapshot(reached).iter().map(|cidr| cidr.tree()).collect::<Result<Vec<_>, _>>()?;
        let ranges = service_cidr::allocatable(&self.options.service_cidrs, &cidrs);
        let known = cidrs.iter().flat_map(service_cidr::ranges).chain(ranges.iter().copied()).collect();
        Ok(Allocations {
            addresses: addresses.snapshot(reached),
            ports: ports.snapshot(reached),
            ranges,
            known,
        })
    }

    async fn exchange(
        &self,
        before: &BTreeSet<Claim>,
        after: &BTreeSet<Claim>,
        holder: &Value,
    ) -> Result<TxnExtras, Status> {
        let mut side = TxnExtras::default();
        for claim in after.difference(before) {
            let key = self.claim_key(claim);
            side.compare.push(Compare::mod_revision(key.clone(), Revision(0)));
            side.ops.push(Op::put(key, codec::encode(&record(claim, holder))?));
        }
        let addresses = self.cache_of("networking.k8s.io", "v1", "ipaddresses");
        for claim in before.difference(after) {
            let stored = match (claim, &addresses) {
                (Claim::Address(_), Some(cache)) => self.storage.read(cache, "", &claim.name()).await?,
                _ => None,
            };
            match stored {
                Some(stored) => side = side.and(self.delete_record(claim, &stored)?),
                None => side.ops.push(Op::delete(self.claim_key(claim))),
            }
        }
        Ok(side)
    }

    /// Returns the transaction operations that delete a stored allocation. An IPAddress with finalizers only
    /// becomes terminating, and keeps its address reserved.
    pub(super) fn delete_record(&self, claim: &Claim, stored: &Encoded) -> Result<TxnExtras, Status> {
        let (key, mut record) = (self.claim_key(claim), stored.tree()?);
        let compare = vec![Compare::mod_revision(key.clone(), Revision(stored.revision))];
        let ops = if api::meta::finalizers(&record).next().is_none() {
            vec![Op::delete(key)]
        } else if api::meta::is_terminating(&record) {
            Vec::new()
        } else {
            record["metadata"]["deletionTimestamp"] = clock::now().into();
            record["metadata"]["deletionGracePeriodSeconds"] = 0.into();
            vec![Op::put(key, codec::encode(&record)?)]
        };
        Ok(TxnExtras { compare, ops })
    }

    pub(super) fn claim_key(&self, claim: &Claim) -> bytes::Bytes {
        let prefix = match claim {
            Claim::Address(_) => crate::catalog::prefix("networking.k8s.io", "ipaddresses"),
            Claim::Port(_) => super::core::ports_location().prefix,
        };
        format!("{prefix}{}", claim.name()).into()
    }
}

/// Builds the stored record of a cluster IP or node port allocation. For a cluster IP, it is the `IPAddress`
/// object that upstream would create.
pub(super) fn record(claim: &Claim, holder: &Value) -> Value {
    let parent = json!({"resource": "services", "namespace": api::meta::namespace(holder),
        "name": api::meta::name(holder)});
    let mut metadata = json!({"name": claim.name(), "uid": clock::uid(), "creationTimestamp": clock::now()});
    match claim {
        Claim::Address(ip) => {
            let family = if ip.is_ipv4() { "IPv4" } else { "IPv6" };
            metadata["labels"] = json!({IP_FAMILY: family, MANAGED_BY: ALLOCATOR});
            json!({"apiVersion": "networking.k8s.io/v1", "kind": "IPAddress", "metadata": metadata,
                "spec": {"parentRef": parent}})
        }
        Claim::Port(_) => {
            json!({"apiVersion": "ranges/v1", "kind": "NodePort", "metadata": metadata, "spec": {"parentRef": parent}})
        }
    }
}
