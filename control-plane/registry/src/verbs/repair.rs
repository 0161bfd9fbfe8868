//! Reconciles the stored cluster IP and node port allocations with the Services. A Service and its
//! allocations are written in one transaction, so they differ only after manual edits.

use std::{collections::BTreeSet, time::Duration};

use api::{Status, meta};
use jiff::Timestamp;
use serde_json::{Value, json};
use store_client::{Compare, Op, Revision, Txn};

use super::{
    Core,
    claims::{ALLOCATOR, IP_FAMILY, MANAGED_BY, record},
};
use crate::{
    Options, Resource, Snapshot,
    catalog::WriteRule,
    clock, limits,
    storage::{TxnExtras, codec},
    strategy::{
        claims::{Allocations, Claim, Claims},
        rules::text,
    },
};

impl Core {
    /// Requests a repair if a client has written an IPAddress. The writes of Services do not pass here.
    pub(super) fn request_repair(&self, row: &Resource) {
        if row.has(WriteRule::RecordsAllocations) {
            self.repair_requests.notify_one();
        }
    }

    /// Repairs the allocations. Returns Events about the affected Services and IPAddresses, and the time until
    /// the next repair is due.
    pub(crate) async fn repair_claims(&self) -> Result<(Vec<Value>, Duration), Status> {
        let mut due = limits::ALLOCATION_REPAIR_INTERVAL;
        let services = api::GroupVersionResource::new("", "v1", "services");
        let Some(row) = self.catalog.load().get(&services).cloned() else { return Ok((Vec::new(), due)) };
        let (Some(claims), Some(location)) = (row.strategy.claims(), row.location.as_ref()) else {
            return Ok((Vec::new(), due));
        };
        self.storage.catch_up().await?;
        // Read the allocations before the Services, so that the Service snapshot includes the owner of every
        // allocation.
        let allocations = self.allocations().await?;
        let cache = self.cache(&row)?;
        let services = self.storage.current(&cache).await?;
        let (mut wanted, mut events) = (BTreeSet::new(), Vec::new());
        for service in services.iter() {
            let tree = service.tree()?;
            for claim in claims.of(&tree) {
                if !is_in_range(&self.options, &allocations, &claim) {
                    events.push(event(&tree, &claim, "OutOfRange", "is out of range; recreate the Service"));
                }
                let owner = rightful_owner(claims, &allocations, &services, &claim)?;
                let is_foreign = owner.is_some_and(|owner| meta::uid(&owner) != meta::uid(&tree));
                if is_foreign || !wanted.insert(claim.clone()) {
                    let why = "belongs to several Services; recreate the Service";
                    events.push(event(&tree, &claim, "AlreadyAllocated", why));
                } else if let Some(revision) = faulty_revision(&allocations, &claim, &tree)? {
                    let key = self.claim_key(&claim);
                    let owner = self.storage.key(location, &service.namespace, &service.name);
                    let compare = vec![
                        Compare::mod_revision(key.clone(), Revision(revision)),
                        Compare::mod_revision(owner, Revision(service.revision)),
                    ];
                    if self.write_if(compare, Op::put(key, codec::encode(&record(&claim, &tree))?)).await? {
                        events.push(event(&tree, &claim, "NotAllocated", "was not allocated; repaired"));
                    }
                }
            }
        }
        // The cache omits a Service that cannot be decoded, which may still use any allocation.
        let stored = self.storage.count_keys(&location.prefix, services.revision()).await?;
        if stored != services.len() {
            tracing::warn!("no cluster IP or node port is released while a stored Service cannot be read");
            return Ok((events, due));
        }
        for holder in allocations.addresses.iter().chain(allocations.ports.iter()) {
            let name = holder.name.as_str();
            let Ok(claim) = name.parse().map(Claim::Address).or_else(|_| name.parse().map(Claim::Port))
            else {
                continue;
            };
            // Users and other controllers can create IPAddresses too.
            let is_ours = matches!(claim, Claim::Port(_))
                || holder.labels.iter().any(|(key, value)| key == MANAGED_BY && value == ALLOCATOR);
            if is_ours && !wanted.contains(&claim) {
                let address = holder.tree()?;
                let parent = |field: &str| address["spec"]["parentRef"][field].as_str().unwrap_or_default();
                let names_service = parent("group").is_empty() && parent("resource") == "services";
                let has_parent = services.get(parent("namespace"), parent("name")).is_some();
                let is_address = matches!(claim, Claim::Address(_));
                if is_address
                    && names_service
                    && !has_parent
                    && let Some(left) = grace_left(&address)
                {
                    due = due.min(left);
                    continue;
                }
                let TxnExtras { compare, mut ops } = self.delete_record(&claim, holder)?;
                let Some(deletion) = ops.pop() else { continue };
                if self.write_if(compare, deletion).await? && is_address {
                    let problem = if has_parent { "WrongReference" } else { "NotAllocated" };
                    events.push(event(&address, &claim, problem, "belonged to no Service; released"));
                }
            }
        }
        Ok((events, due))
    }

    async fn write_if(&self, compare: Vec<Compare>, write: Op) -> Result<bool, Status> {
        let txn = Txn { compare, success: vec![write], failure: Vec::new() };
        Ok(self.storage.request(self.storage.kv.txn(txn)).await?.succeeded)
    }
}

/// Returns how much longer an IPAddress may wait for its Service to be created.
fn grace_left(address: &Value) -> Option<Duration> {
    let created: Timestamp = text(address, "/metadata/creationTimestamp").parse().ok()?;
    let end = created.checked_add(limits::ORPHANED_ADDRESS_GRACE).ok()?;
    end.duration_since(clock::timestamp()).try_into().ok()
}

fn is_in_range(options: &Options, allocations: &Allocations, claim: &Claim) -> bool {
    match claim {
        Claim::Address(ip) => allocations.known.iter().any(|cidr| cidr.contains(ip)),
        Claim::Port(number) => (options.node_port_min..=options.node_port_max).contains(number),
    }
}

/// Returns the Service that the claim's IPAddress names, if that Service uses the address.
fn rightful_owner(
    claims: &dyn Claims,
    allocations: &Allocations,
    services: &Snapshot,
    claim: &Claim,
) -> Result<Option<Value>, Status> {
    let Some(stored) = allocations.addresses.get("", &claim.name()) else { return Ok(None) };
    let address = stored.tree()?;
    let (namespace, name) =
        (text(&address, "/spec/parentRef/namespace"), text(&address, "/spec/parentRef/name"));
    let Some(owner) = services.get(namespace, name) else { return Ok(None) };
    let owner = owner.tree()?;
    Ok(claims.of(&owner).contains(claim).then_some(owner))
}

/// Returns the revision of an allocation that does not identify its Service, or 0 if it is missing.
fn faulty_revision(allocations: &Allocations, claim: &Claim, service: &Value) -> Result<Option<i64>, Status> {
    let Some(stored) = allocations.addresses.get("", &claim.name()) else {
        return Ok((!allocations.has(claim)).then_some(0));
    };
    let address = stored.tree()?;
    let parent = &address["spec"]["parentRef"];
    let family = if matches!(claim, Claim::Address(ip) if ip.is_ipv4()) { "IPv4" } else { "IPv6" };
    let is_correct = meta::label(&address, MANAGED_BY) == Some(ALLOCATOR)
        && meta::label(&address, IP_FAMILY) == Some(family)
        && text(parent, "/group").is_empty()
        && parent["resource"] == "services"
        && parent["namespace"] == meta::namespace(service)
        && parent["name"] == meta::name(service);
    Ok((!is_correct).then_some(stored.revision))
}

/// Builds a warning Event. Its name is deterministic, so all servers together report a lasting problem only
/// once until the Event expires.
fn event(object: &Value, claim: &Claim, problem: &str, why: &str) -> Value {
    let (subject, component) = match claim {
        Claim::Address(_) if object["kind"] == "IPAddress" => ("IPAddress", "ipallocator-repair-controller"),
        Claim::Address(_) => ("ClusterIP", "ipallocator-repair-controller"),
        Claim::Port(_) => ("Port", "portallocator-repair-controller"),
    };
    let (namespace, name, now) = (meta::namespace(object), meta::name(object), clock::now());
    let reason = format!("{subject}{problem}");
    let about = json!({"apiVersion": object["apiVersion"], "kind": object["kind"], "namespace": namespace,
        "name": name, "uid": meta::uid(object)});
    let namespace = if namespace.is_empty() { "default" } else { namespace };
    json!({"metadata": {"namespace": namespace, "name": format!("{name}.{}", reason.to_lowercase())},
        "involvedObject": about, "type": "Warning", "reason": reason, "source": {"component": component},
        "message": format!("{subject} {} {why}", claim.name()),
        "count": 1, "firstTimestamp": now, "lastTimestamp": now})
}
