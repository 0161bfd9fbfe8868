//! Node registration.
//!
//! Creates the Node and keeps its status up to date.

use std::{sync::Arc, time::Duration};

use api::{Reason, objects::PatchType};
use client::{error::chain, events::EventType, refs};
use k8s_openapi::api::core::v1::{Node, NodeStatus};
use serde_json::{Map, Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::{
    cloud,
    events::{self, Event},
    runtime::Description,
    status::{self, Inputs},
};
use crate::{limits, resources, shared::Shared, sys::Facts};

/// The agent's last write of the Node's status.
struct Write {
    /// The status as the agent computed it.
    computed: NodeStatus,
    /// The same status as the API stored it: normalized, and with other components' resources and addresses.
    stored: NodeStatus,
    at: jiff::Timestamp,
}

/// Registers the Node and updates its status.
pub struct Registrar {
    shared: Arc<Shared>,
    port: u16,
    ready: watch::Sender<bool>,
    pod_cidr: Option<String>,
    runtime: Description,
    is_cordoned: bool,
    /// The store revision of the last Node status write. If the watch delivers an older version of the Node,
    /// that version is ignored.
    written_revision: u64,
}

impl Registrar {
    /// Creates a registrar for a node that serves on `port` (0 if none). `ready` tracks the Ready condition.
    pub fn new(shared: Arc<Shared>, port: u16, ready: watch::Sender<bool>) -> Self {
        Self {
            shared,
            port,
            ready,
            pod_cidr: None,
            is_cordoned: false,
            runtime: Description::default(),
            written_revision: 0,
        }
    }

    /// Registers, then writes the status whenever it changes, and at least every few minutes.
    pub async fn run(mut self, shutdown: CancellationToken) {
        shutdown.run_until_cancelled(self.run_loop()).await;
    }

    async fn run_loop(&mut self) {
        let shared = Arc::clone(&self.shared);
        let name = &shared.options.node_name;
        shared.node_event(EventType::Normal, "Starting", "Starting kubelet.");
        let mut backoff = retry::REQUEST.backoff();
        let deferred = loop {
            match self.register().await {
                Ok(deferred) => break deferred,
                Err(error) => warn!(error = chain(&error), "the node could not be registered"),
            }
            backoff.wait().await;
        };
        info!(node = name, "registered");
        let label = Box::pin(async {
            let Some(patch) = deferred else { return };
            while let Err(error) = shared.client.all::<Node>().merge(name, &patch).await {
                warn!(error = chain(&error), "the node's labels could not be written");
                backoff.wait().await;
            }
        });
        tokio::join!(label, Box::pin(self.report()));
    }

    async fn report(&mut self) {
        let shared = Arc::clone(&self.shared);
        let options = &shared.options;
        let mut last: Option<Box<Write>> = None;
        let mut devices = self.shared.devices.changes();
        let mut shutting_down = self.shared.shutting_down.subscribe();
        let mut changes = self.shared.own_node.changes();
        let mut backoff = retry::REQUEST.backoff();
        loop {
            let pause = match Box::pin(self.update(&mut last)).await.inspect(|_| backoff.reset()) {
                Ok(true) => options.status_interval,
                // Poll quickly while not ready, so that the node becomes schedulable promptly.
                Ok(false) => options.status_interval.min(Duration::from_millis(500)),
                Err(error) if error.is_not_found() => {
                    warn!("the Node object was not found; registering again");
                    last = None;
                    if let Err(error) = self.register().await {
                        warn!(error = chain(&error), "the node could not be registered");
                    } else {
                        backoff.reset();
                    }
                    backoff.next_delay().min(options.status_interval)
                }
                Err(error) => {
                    warn!(error = chain(&error), "the node's status could not be written");
                    backoff.next_delay().min(options.status_interval)
                }
            };
            let changed = async {
                changes.next().await;
                tokio::time::sleep(limits::NODE_CHANGE_PAUSE).await;
            };
            tokio::select! {
                // The Node may have been assigned a pod CIDR or marked unreachable.
                () = changed => {}
                () = tokio::time::sleep(pause) => {}
                // Update the status as soon as the CSI volumes change, because pods wait until their volumes
                // are listed in `volumesInUse`.
                () = self.shared.csi.changed() => {}
                () = devices.next() => {}
                // Report a shutdown immediately. Otherwise, replacement pods are scheduled to this node and
                // rejected.
                _ = shutting_down.changed() => {}
            }
        }
    }

    /// Creates or updates the Node. Returns a patch to retry if its labels could not be written: an admission
    /// webhook must approve them, and the webhook's pod may be waiting for this node to become ready.
    async fn register(&mut self) -> Result<Option<Value>, client::Error> {
        let inputs = self.inputs().await;
        let options = &self.shared.options;
        let node = status::registration(options, &inputs);
        match self.shared.client.create(&node).await {
            Ok(_) => {
                let status = node.status.unwrap_or_default();
                self.record(events::of_status(&options.node_name, &NodeStatus::default(), &status));
                Ok(None)
            }
            // Admission runs before the check for an existing Node, so a policy for new Nodes can reject this
            // one.
            Err(error) if error.is(Reason::AlreadyExists) || error.is(Reason::Forbidden) => {
                let labels = status::labels(options, &inputs.facts);
                let mut annotations = json!(status::annotations(options));
                // Null removes the annotation if the node no longer uses a cloud provider.
                annotations[cloud::PROVIDED_NODE_IP] = cloud::provided_node_ip(options).into();
                let patch = json!({"metadata": {"labels": labels, "annotations": annotations}});
                if self.shared.client.all::<Node>().merge(&options.node_name, &patch).await.is_ok() {
                    return Ok(None);
                }
                let required = json!({"metadata": {"annotations": annotations}});
                let merged = self.shared.client.all::<Node>().merge(&options.node_name, &required).await;
                merged.map(|_| Some(patch)).map_err(|why| if why.is_not_found() { error } else { why })
            }
            Err(error) => Err(error),
        }
    }

    /// Computes the status and writes it if needed. Returns whether the node is ready.
    async fn update(&mut self, last: &mut Option<Box<Write>>) -> Result<bool, client::Error> {
        let shared = Arc::clone(&self.shared);
        let options = &shared.options;
        let name = options.node_name.clone();
        let node = Box::pin(self.fetch(&name)).await?;
        let present = status::stored(&node);
        // If another writer changed the status, diff against the stored status.
        let before = match last.as_ref() {
            Some(write) if write.stored == present => write.computed.clone(),
            _ => present,
        };
        let inputs = self.inputs().await;
        let status = status::of(options, &inputs, &before);
        let ready = status::is_ready(&status);
        let in_use = status.volumes_in_use.clone().unwrap_or_default();
        let age =
            last.as_ref().and_then(|write| Duration::try_from(inputs.now.duration_since(write.at)).ok());
        let labels = status::missing_labels(options, &inputs.facts, &node);
        if !labels.is_empty()
            || age.is_none_or(|age| {
                age >= options.status_report_interval || status::differs(&before, &status, age)
            })
        {
            let mut patch = json!({"status": diff(&before, &status)});
            if !labels.is_empty() {
                patch["metadata"] = json!({"labels": labels});
            }
            let written: Node =
                self.shared.client.all().patch_status(&name, PatchType::Strategic, &patch).await?;
            debug!(node = name, ready, "wrote the node's status");
            self.written_revision = refs::revision(&written.metadata);
            self.record(events::of_status(&name, &before, &status));
            *last =
                Some(Box::new(Write { computed: status, stored: status::stored(&written), at: inputs.now }));
            self.sync_pod_cidr(&written).await;
        }
        self.shared.csi.record_reported(in_use);
        self.ready.send_if_modified(|seen| std::mem::replace(seen, ready) != ready);
        Ok(ready && self.pod_cidr.is_some())
    }

    /// Reads the Node, and applies what other writers changed.
    async fn fetch(&mut self, name: &str) -> Result<Arc<Node>, client::Error> {
        let node = match self.shared.own_node.by_name(name) {
            Some(node) if refs::revision(&node.metadata) >= self.written_revision => node,
            _ => Arc::new(self.shared.client.all::<Node>().get(name).await?),
        };
        self.sync_pod_cidr(&node).await;
        let is_cordoned = node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
        if std::mem::replace(&mut self.is_cordoned, is_cordoned) != is_cordoned {
            self.record([events::of_cordon(name, is_cordoned)]);
        }
        let status = status::stored(&node);
        if self.shared.allocations.is_complete() {
            crate::device::registration::forget_expired(&self.shared.devices, &status);
        }
        let advertised = status::extended_resource_changes(&status, &self.shared.devices.counts());
        if !advertised.is_empty() {
            // Use a resource version precondition, because an administrator may have changed the Node's
            // capacity since it was read.
            let metadata = json!({"resourceVersion": node.metadata.resource_version});
            let patch = json!({"metadata": metadata, "status": {"allocatable": advertised}});
            match self.shared.client.all::<Node>().merge_status(name, &patch).await {
                Err(error) if !error.is_conflict() => return Err(error),
                _ => {}
            }
        }
        Ok(node)
    }

    fn record(&self, events: impl IntoIterator<Item = Event>) {
        for (kind, reason, message) in events {
            self.shared.node_event(kind, &reason, message);
        }
    }

    /// Passes the node's pod CIDRs to the runtime.
    async fn sync_pod_cidr(&mut self, node: &Node) {
        let Some(spec) = &node.spec else { return };
        // CRI expects dual-stack CIDRs to be comma-separated.
        let all = spec.pod_cidrs.as_ref().filter(|all| !all.is_empty()).map(|all| all.join(","));
        let cidr = all.or_else(|| spec.pod_cidr.clone()).filter(|c| !c.is_empty());
        let Some(cidr) = cidr.filter(|c| self.pod_cidr.as_ref() != Some(c)) else { return };
        match self.shared.runtime.update_pod_cidr(&cidr).await {
            Ok(()) => {
                info!(cidr, "updated the runtime's pod CIDR");
                self.pod_cidr = Some(cidr);
            }
            Err(e) => warn!(error = %e, "the runtime refused the pod CIDR"),
        }
    }

    async fn inputs(&mut self) -> Inputs {
        let read = self.shared.host.facts(&self.shared.options).await;
        // Report the capacity detected at startup, which admission and limits are based on.
        let Facts { cpus, memory_bytes, .. } = self.shared.facts;
        let facts = Facts { cpus, memory_bytes, huge_pages: self.shared.facts.huge_pages.clone(), ..read };
        Box::pin(self.runtime.refresh(&*self.shared.runtime)).await;
        let version = &self.runtime.version;
        if !version.runtime_name.is_empty() {
            self.shared.node.write().runtime.clone_from(&version.runtime_name);
        }
        let volumes_in_use = self.shared.host.volumes_in_use(&self.shared).await;
        Inputs {
            facts,
            devices: self.shared.devices.counts(),
            shutting_down: *self.shared.shutting_down.borrow(),
            fault: self
                .shared
                .readiness_checks
                .iter()
                .find_map(|check| check())
                .or_else(|| self.shared.relist_health.fault()),
            pressure: self.shared.pressure.read().clone(),
            volumes_in_use,
            port: self.port,
            runtime: self.runtime.clone(),
            now: self.shared.clock.now(),
        }
    }
}

/// Builds a patch that replaces the address list, because merging by type would collapse two InternalIPs.
/// Preserves types that the agent does not write, such as a cloud provider's ExternalIP.
fn addresses_patch(before: &NodeStatus, after: &NodeStatus) -> Value {
    let ours = after.addresses.as_deref().unwrap_or_default();
    let others =
        before.addresses.iter().flatten().filter(|one| ours.iter().all(|own| own.type_ != one.type_));
    ours.iter().chain(others).map(|address| json!(address)).chain([json!({"$patch": "replace"})]).collect()
}

/// Returns a patch with the changed fields. Conditions are sent unmodified, because the server merges them by
/// type.
fn diff(before: &NodeStatus, after: &NodeStatus) -> Value {
    let addresses = addresses_patch(before, after);
    let is_reinstalled = status::is_reinstalled(before, after);
    let encode = |status: &NodeStatus| match serde_json::to_value(status) {
        Ok(Value::Object(map)) => map,
        _ => Map::new(),
    };
    let before = encode(before);
    let changed = encode(after).into_iter().filter(|(key, value)| before.get(key) != Some(value));
    let mut changed: Map<String, Value> = changed.collect();
    if let Some(sent) = changed.get_mut("addresses") {
        *sent = addresses;
    }
    // Maps are merged, so resources that the machine no longer has must be withdrawn explicitly.
    for field in ["capacity", "allocatable"] {
        let Some(Value::Object(sent)) = changed.get_mut(field) else { continue };
        let names = before.get(field).and_then(Value::as_object).into_iter().flat_map(Map::keys);
        for name in names {
            if name.starts_with("hugepages-") {
                sent.entry(name.clone()).or_insert(Value::Null);
            } else if is_reinstalled && resources::is_extended(name) {
                sent.entry(name.clone()).or_insert_with(|| json!("0"));
            }
        }
    }
    Value::Object(changed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reinstalled_machine_offers_only_the_devices_of_its_plugins() {
        let status = |machine_id: &str, amounts: Value| {
            let system = json!({"machineID": machine_id});
            let status = json!({"nodeInfo": system, "capacity": amounts, "allocatable": amounts});
            serde_json::from_value::<NodeStatus>(status).unwrap()
        };
        for (old, new, gpus) in [("a", "b", Some("0")), ("a", "a", None), ("", "b", None), ("a", "", None)] {
            let before = status(old, json!({"a.com/gpu": "2", "a.com/nic": "1"}));
            let patch = diff(&before, &status(new, json!({"a.com/nic": "1"})));
            for sent in [&patch["capacity"], &patch["allocatable"]] {
                assert_eq!(sent["a.com/gpu"].as_str(), gpus, "{old} {new}");
                assert_eq!(sent["a.com/nic"], "1");
            }
        }
    }

    #[test]
    fn a_huge_page_size_that_is_gone_is_removed() {
        let [before, after] =
            [json!({"hugepages-1Gi": "2Gi", "a.com/b": "1"}), json!({"hugepages-2Mi": "0"})]
                .map(|capacity| serde_json::from_value::<NodeStatus>(json!({"capacity": capacity})).unwrap());
        assert_eq!(diff(&before, &after), json!({"capacity": {"hugepages-1Gi": null, "hugepages-2Mi": "0"}}));
    }
}
