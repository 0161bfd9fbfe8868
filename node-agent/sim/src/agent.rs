//! Runs the node agent on an in-memory machine.

use std::{net::Ipv4Addr, sync::Arc};

use api::objects::Objects;
use async_recursion::async_recursion as boxed;
use client::{
    Informers,
    informer::{PartialObject, Selection},
    typed::resource_of,
};
use k8s_openapi::api::{
    core::v1::{Namespace, Node, Pod},
    discovery::v1::EndpointSlice,
    networking::v1::{Ingress, NetworkPolicy, ServiceCIDR},
};
use node_agent::{Agent, Error};
use tokio_util::sync::CancellationToken;

use crate::{Machine, SIMULATED, limits, trim::trim};

/// The root directory of a simulated agent. No file can exist below it, which prevents accidental access to
/// the host's filesystem.
const ROOT_DIR: &str = "/dev/null/simulated";
/// The pods' DNS server. Nothing queries it, but without one the agent records a warning for every pod.
const CLUSTER_DNS: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);

/// How a node watches cluster-wide resources. A node always has its own watches for its Node, its pods and
/// the objects they reference.
#[derive(Clone)]
pub enum Watches {
    /// Like a real node, watch all Services, EndpointSlices, Namespaces, NetworkPolicies, Ingresses,
    /// ServiceCIDRs, CSIDrivers and peers. No network rules are programmed.
    Own,
    /// Read Services and CSIDrivers from informers shared between nodes, and skip the other watches.
    Shared(Informers),
}

impl Machine {
    /// Runs an agent until `shutdown` or [`Self::power_off`]. `objects` should authenticate as the node.
    /// Containers keep running when the agent stops or this future is dropped.
    #[boxed]
    pub async fn run_agent(
        &self,
        objects: Arc<dyn Objects>,
        watches: Watches,
        shutdown: CancellationToken,
    ) -> Result<(), Error> {
        self.run_agent_with(objects, watches, shutdown, Box::new(|agent| agent)).await
    }

    /// Like [`Self::run_agent`], but lets `prepare` configure the agent first.
    #[boxed]
    #[doc(hidden)]
    pub async fn run_agent_with(
        &self,
        objects: Arc<dyn Objects>,
        watches: Watches,
        shutdown: CancellationToken,
        prepare: Box<dyn FnOnce(Agent) -> Agent + Send>,
    ) -> Result<(), Error> {
        let powered_off = self.0.powered_off.notified();
        self.with(|state, _| state.boots += u64::from(std::mem::take(&mut state.is_off)));
        let shutdown = shutdown.child_token();
        let _stop = shutdown.clone().drop_guard();
        let own = Informers::new(Arc::clone(&objects), shutdown.clone());
        if !self.has_disk() {
            let pods = own.select::<Pod>(node_agent::spec::on_node(self.name()));
            pods.decode_with(|json, _| api::json::from_str(json).ok().map(trim));
        }
        let cluster = match watches {
            Watches::Shared(informers) => informers,
            Watches::Own => {
                watch_as_the_network_does(&own);
                own.clone()
            }
        };
        let (machine, clock) = (Arc::new(self.clone()), self.0.options.clock.clone());
        let agent = Agent::simulated(self.agent_options(), objects, machine.clone(), machine, clock.clone())?;
        let agent = agent.on(self.0.kernel.lock().clone(), clock);
        tokio::select! {
            biased;
            () = powered_off => Ok(()),
            ended = prepare(agent.sharing(cluster, own)).run(shutdown) => ended,
        }
    }

    fn agent_options(&self) -> node_agent::Options {
        let options = &self.0.options;
        let mut labels = options.labels.clone();
        labels.insert(SIMULATED.to_owned(), "true".to_owned());
        let disk = options.disk.as_ref();
        node_agent::Options {
            node_name: options.name.clone(),
            node_ip: options.address,
            cluster_dns: vec![CLUSTER_DNS.into()],
            labels,
            register_with_taints: options.taints.clone(),
            root_dir: disk.map_or_else(|| ROOT_DIR.into(), |disk| disk.root_dir.clone()),
            local_volume_trash_seconds: disk
                .map_or(node_agent::limits::TRASH_SECONDS, |disk| disk.trash_seconds),
            pods_max: options.pods_max,
            relist_interval: limits::RELIST,
            ..node_agent::Options::default()
        }
    }
}

/// Starts the watches of a real node's network stack. The server sends full objects, but only metadata is
/// cached.
fn watch_as_the_network_does(informers: &Informers) {
    for resource in [
        resource_of::<EndpointSlice>(),
        resource_of::<Namespace>(),
        resource_of::<NetworkPolicy>(),
        resource_of::<Ingress>(),
        resource_of::<ServiceCIDR>(),
    ] {
        informers.partial(&resource);
    }
    // Real nodes exclude simulated nodes from their watch of peer Nodes. Include them here, so that the watch
    // load matches a real cluster of this size.
    let peers = Selection::default().labels(client::peers::ADDRESSES_ONLY);
    informers.custom::<PartialObject>(&resource_of::<Node>(), peers);
}
