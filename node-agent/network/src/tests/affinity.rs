//! Tests session affinity with clients that have distinct addresses.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use client::{Client, fake};
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use serde_json::{Value, json};

use super::{FAMILIES, InNamespace, Node, block_on, cluster, create_service, inside, ip, wait_for};
use crate::Family;

/// The number of test clients: enough that they never all reach the same endpoint by chance.
const CLIENTS: u8 = 32;

/// Clients on the router, a Service proxied by the first node, and one backend pod per node.
struct Scene<'a> {
    family: Family,
    router: &'a InNamespace,
    nodes: &'a [Node; 3],
    api: &'a Client,
    servers: [UdpSocket; 3],
    clients: Vec<IpAddr>,
    service: SocketAddr,
    node_port: SocketAddr,
    /// Keeps sockets open, because reusing a source port would continue an earlier flow.
    used: Vec<UdpSocket>,
}

impl<'a> Scene<'a> {
    fn new(family: Family, router: &'a InNamespace, nodes: &'a [Node; 3], api: &'a Client) -> Self {
        let (prefix, flags, service) = match family {
            Family::V4 => ("192.168.2.1", "", "10.96.0.5"),
            Family::V6 => ("fd00:2::1", " nodad", "fd02::5"),
        };
        let clients: Vec<IpAddr> = (0..CLIENTS).map(|n| format!("{prefix}{n:02}").parse().unwrap()).collect();
        for client in &clients {
            ip(router, &format!("address add {client} dev lan2{flags}"));
        }
        let node = nodes[0].peer.addresses[usize::from(family == Family::V6)];
        ip(router, &format!("route add {service} via {node}"));
        let servers = nodes.each_ref().map(|node| node.socket(family, 5353));
        servers.iter().for_each(|server| server.set_nonblocking(true).unwrap());
        let (service, node_port) =
            (SocketAddr::new(service.parse().unwrap(), 53), SocketAddr::new(node, 30053));
        Self { family, router, nodes, api, servers, clients, service, node_port, used: Vec::new() }
    }

    /// Sets these pods as the endpoints and waits until the rules are updated.
    fn serve(&self, pods: &[usize]) {
        let addresses = pods.iter().map(|pod| self.nodes[*pod].pod_address(self.family));
        let endpoints: Vec<Value> = addresses.map(|address| json!({"addresses": [address]})).collect();
        let name = self.family.name().to_lowercase();
        block_on(
            self.api.namespaced::<EndpointSlice>("default").merge(&name, &json!({"endpoints": endpoints})),
        )
        .unwrap();
        wait_for("the endpoints", || self.table().matches("set clients-").count() == pods.len());
    }

    /// Changes the affinity timeout and waits until the rules are updated.
    fn remember_for(&self, seconds: u32) {
        set_affinity(self.api, seconds);
        wait_for("the timeout", || self.table().contains(&format!("saddr timeout {}", shown(seconds))));
    }

    fn table(&self) -> String {
        self.nodes[0].table(self.family)
    }

    /// Opens a new flow from each client and returns the pod that each flow reaches.
    fn pods(&mut self, to: SocketAddr) -> Vec<usize> {
        let bind = || self.clients.iter().map(|client| UdpSocket::bind((*client, 0)).unwrap()).collect();
        let sockets: Vec<UdpSocket> = inside(self.router, bind);
        let reached = |socket: &UdpSocket| {
            let (name, mut buffer, mut pod) = (socket.local_addr().unwrap().to_string(), [0; 64], None);
            wait_for("a pod to hear the client", || {
                let _ = socket.send_to(name.as_bytes(), to);
                std::thread::sleep(Duration::from_millis(1));
                pod = self.servers.iter().position(|server| {
                    let mut received =
                        std::iter::from_fn(|| server.recv(&mut buffer).ok().map(|n| buffer[..n].to_vec()));
                    received.any(|packet| packet == name.as_bytes())
                });
                pod.is_some()
            });
            pod.unwrap()
        };
        let pods = sockets.iter().map(reached).collect();
        self.used.extend(sockets);
        pods
    }
}

/// Formats the timeouts used in this test as nft lists them.
fn shown(seconds: u32) -> String {
    if seconds < 60 { format!("{seconds}s") } else { format!("{}h", seconds / 3600) }
}

fn set_affinity(api: &Client, seconds: u32) {
    let config = json!({"clientIP": {"timeoutSeconds": seconds}});
    let patch = json!({"spec": {"sessionAffinity": "ClientIP", "sessionAffinityConfig": config}});
    block_on(api.namespaced::<Service>("default").merge("s", &patch)).unwrap();
}

fn distinct(pods: &[usize]) -> Vec<usize> {
    pods.iter().copied().collect::<BTreeSet<_>>().into_iter().collect()
}

#[test]
fn affinity_survives_pod_churn_until_the_timeout() {
    let Some((router, nodes)) = cluster("kontiki-affinity") else { return };
    let objects = Arc::new(fake::Objects::new());
    let (api, mut proxy) = (Client::new(objects.clone()), nodes[0].proxy(&objects));
    create_service(&api, "UDP");
    for family in FAMILIES {
        set_affinity(&api, 3600);
        let mut scene = Scene::new(family, &router, &nodes, &api);
        scene.serve(&[0, 1]);
        scene.remember_for(3600);
        let first = scene.pods(scene.service);
        assert_eq!(distinct(&first), [0, 1]);
        assert_eq!(scene.pods(scene.node_port), first, "by whichever way it comes");

        scene.serve(&[0, 1, 2]);
        assert_eq!(scene.pods(scene.service), first, "a new pod takes nobody away");

        // Restart the proxy and change the affinity timeout. Seeing the new timeout in nftables shows that
        // the restarted proxy has rewritten the table.
        drop(proxy);
        proxy = nodes[0].proxy(&objects);
        scene.remember_for(7200);
        assert_eq!(scene.pods(scene.service), first, "a restart moves nobody");

        scene.serve(&[1, 2]);
        let second = scene.pods(scene.service);
        assert!(
            first.iter().zip(&second).all(|(was, is)| *is != 0 && (*was == 0 || was == is)),
            "{second:?}"
        );
        scene.serve(&[0, 1, 2]);
        assert_eq!(scene.pods(scene.service), second, "a pod that returns has no clients");

        scene.remember_for(1);
        scene.pods(scene.service);
        wait_for("the clients to be forgotten", || !scene.table().contains("expires"));
        assert_ne!(scene.pods(scene.service), second);
    }
}
