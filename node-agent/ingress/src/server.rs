//! Follows the cluster, and opens and closes ports as it wants.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use api::objects::Objects;
use arc_swap::ArcSwap;
use async_recursion::async_recursion as boxed;
use client::{Client, events::Recorder, informer::Informers};
use routes::{Fault, Plan, port::Port};
use tokio::sync::Notify;
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};

use crate::{
    Metrics,
    followed::Followed,
    limits,
    listen::{Socket, Terminator},
    materials::Materials,
    proxy::{Proxy, TrustedProxies},
};

/// How the server behaves.
#[derive(Clone, Debug)]
pub struct Options {
    /// Where all ports are.
    pub address: IpAddr,
    /// Ports of Ingresses: for plain requests and for TLS. Gateways name their own.
    pub ports: [u16; 2],
    /// Ports that others of this node have, which no Gateway gets.
    pub reserved: Vec<u16>,
    /// Who is believed about the addresses of clients.
    pub trusted_proxies: TrustedProxies,
    /// Name of the node, for events.
    pub node_name: String,
}

/// The ingress of one node.
pub struct Server {
    options: Options,
    proxy: Arc<Proxy>,
    terminator: Arc<Terminator>,
    objects: Arc<dyn Objects>,
    informers: Informers,
    /// Ends the watches of Secrets and ConfigMaps.
    shutdown: CancellationToken,
    tasks: TaskTracker,
}

/// The ports of one protocol that are listened on: what each does, and what closes it.
type Open = HashMap<u16, (Arc<ArcSwap<Port>>, DropGuard)>;

impl Server {
    /// Serves nothing until [`Server::run`]. Fails only where keys cannot be made.
    pub fn new(
        options: Options,
        objects: Arc<dyn Objects>,
        informers: Informers,
        shutdown: CancellationToken,
    ) -> Result<Self, String> {
        let (proxy, terminator) =
            (Arc::new(Proxy::new(options.trusted_proxies.clone())), Arc::new(Terminator::new()?));
        Ok(Self { options, proxy, terminator, objects, informers, shutdown, tasks: TaskTracker::new() })
    }

    /// What it has served.
    pub fn metrics(&self) -> Metrics {
        self.proxy.metrics.clone()
    }

    /// Serves until shutdown, then lets open requests end for [`limits::DRAIN_TIMEOUT`].
    #[boxed]
    pub async fn run(self, shutdown: CancellationToken) {
        let api = Client::new(Arc::clone(&self.objects));
        let (recorder, events) = Recorder::new(api, "kontiki-ingress", &self.options.node_name);
        self.tasks.spawn(events.run(shutdown.clone()));
        shutdown.run_until_cancelled(async { tokio::join!(self.follow(&recorder), self.sweep()) }).await;
        self.tasks.close();
        if tokio::time::timeout(limits::DRAIN_TIMEOUT, self.tasks.wait()).await.is_err() {
            tracing::warn!("requests were still open when the time to drain was over");
        }
    }

    /// Serves a new plan after each change. When this is dropped, all ports close.
    async fn follow(&self, recorder: &Recorder) {
        let changed = Arc::new(Notify::new());
        let mut followed = Followed::new(&self.informers, &changed);
        let mut materials =
            Materials::new(Arc::clone(&self.objects), Arc::clone(&changed), self.shutdown.clone());
        let (mut tcp, mut udp, mut told) = (Open::new(), Open::new(), BTreeSet::new());
        loop {
            followed.wait_synced().await;
            let mut plan = materials.plan(|lookup| followed.plan(lookup, self.options.ports)).await;
            report(&plan, recorder, &mut told);
            self.proxy.metrics.retain(&plan);
            plan.ports.retain(|number, _| !self.options.reserved.contains(number));
            self.serve(plan.ports, &mut tcp, |socket| drop(self.tasks.spawn(socket.run_tcp())));
            self.serve(plan.udp_ports, &mut udp, |socket| drop(self.tasks.spawn(socket.run_udp())));
            changed.notified().await;
            tokio::time::sleep(limits::PLAN_DELAY).await;
        }
    }

    async fn sweep(&self) {
        loop {
            tokio::time::sleep(limits::IDLE_TIMEOUT).await;
            self.proxy.sweep();
        }
    }

    /// Opens what is wanted, closes what is not, and tells every port what it does now.
    fn serve(&self, wanted: BTreeMap<u16, Port>, open: &mut Open, start: impl Fn(Socket)) {
        open.retain(|number, _| wanted.contains_key(number));
        for (number, port) in wanted {
            if let Some((known, _)) = open.get(&number) {
                known.store(Arc::new(port));
                continue;
            }
            let (port, stop) = (Arc::new(ArcSwap::from_pointee(port)), CancellationToken::new());
            open.insert(number, (Arc::clone(&port), stop.clone().drop_guard()));
            start(Socket {
                address: SocketAddr::new(self.options.address, number),
                port,
                proxy: Arc::clone(&self.proxy),
                terminator: Arc::clone(&self.terminator),
                tasks: self.tasks.clone(),
                stop,
            });
        }
    }
}

/// Tells each fault of an Ingress once, and again when it came back.
fn report(plan: &Plan, recorder: &Recorder, told: &mut BTreeSet<(String, String)>) {
    let id = |fault: &Fault| (fault.ingress.metadata.uid.clone().unwrap_or_default(), fault.message.clone());
    for fault in plan.faults.iter().filter(|fault| !told.contains(&id(fault))) {
        recorder.warning(&*fault.ingress, fault.reason, fault.message.as_str());
    }
    *told = plan.faults.iter().map(id).collect();
}
