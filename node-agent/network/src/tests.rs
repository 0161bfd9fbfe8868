//! Tests pod-to-pod traffic across three nodes with real IPv4 and IPv6 packets. Requires root.
//!
//! ```text
//!   node 1 ──┬── router ── node 3         every link carries 1400 bytes
//!   node 2 ──┘                            pod N is on node N
//! ```

mod affinity;
mod bridges;
mod checksums;
mod clusterset;
mod external;
mod host_ports;
mod isolation;
mod localhost;
mod probe;
mod service_cidrs;

use std::{
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs, UdpSocket},
    os::fd::AsFd,
    path::Path,
    process::Command,
    sync::Arc,
    time::{Duration, Instant},
};

use client::{Client, Informers, fake};
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use rustix::net::{AddressFamily, SocketType, ipproto};
use serde_json::{Value, json};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    Family,
    pod::{self, Peer, PodNetwork, PortMapping, cni::PodConfig},
    proxy::{
        self, Proxy,
        tests::{InNamespace, namespace},
    },
};

const DEADLINE: Duration = Duration::from_secs(60);
/// Time to wait for a reply before retransmitting.
const READ_TIMEOUT: Duration = Duration::from_millis(50);
const FAMILIES: [Family; 2] = [Family::V4, Family::V6];

fn enter(name: &str) {
    let file = std::fs::File::open(Path::new("/run/netns").join(name)).unwrap();
    rustix::thread::move_into_link_name_space(file.as_fd(), None).unwrap();
}

/// Runs `work` in a network namespace. Sockets stay in the namespace where they were created, regardless of
/// which thread uses them.
fn inside<T: Send>(namespace: &InNamespace, work: impl FnOnce() -> T + Send) -> T {
    let entered = || {
        enter(&namespace.0);
        work()
    };
    std::thread::scope(|scope| scope.spawn(entered).join().unwrap())
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
}

fn ip(namespace: &InNamespace, arguments: &str) -> String {
    let done = Command::new("ip").args(["-n", &namespace.0]).args(arguments.split(' ')).output().unwrap();
    assert!(done.status.success(), "ip {arguments}: {}", String::from_utf8_lossy(&done.stderr));
    String::from_utf8(done.stdout).unwrap()
}

fn nft(namespace: &InNamespace, command: &str) -> String {
    let done = inside(namespace, || Command::new("nft").arg(command).output()).unwrap();
    assert!(done.status.success(), "nft {command}: {}", String::from_utf8_lossy(&done.stderr));
    String::from_utf8(done.stdout).unwrap()
}

fn bind_in(namespace: &InNamespace, address: impl ToSocketAddrs + Send) -> UdpSocket {
    let socket = inside(namespace, || UdpSocket::bind(address)).unwrap();
    socket.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
    socket
}

fn socket_in(namespace: &InNamespace, family: Family, port: u16) -> UdpSocket {
    let any = if family == Family::V4 { "0.0.0.0" } else { "::" };
    bind_in(namespace, (any, port))
}

/// Creates a network namespace and attaches it as a pod.
fn attach(node: &InNamespace, network: &PodNetwork, id: &str) -> (InNamespace, Vec<IpAddr>) {
    let pod = namespace(&format!("{}-{id}", node.0)).unwrap();
    let path = Path::new("/run/netns").join(&pod.0);
    let attached = inside(node, || block_on(network.attach(id, &path, &PodConfig::default())));
    (pod, attached.unwrap().addresses)
}

fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !condition() {
        assert!(begin.elapsed() < DEADLINE, "waited in vain for {what}");
    }
}

struct Node {
    namespace: InNamespace,
    network: PodNetwork,
    peer: Peer,
    pod: InNamespace,
    pod_addresses: Vec<IpAddr>,
    _state: tempfile::TempDir,
}

impl Node {
    /// Connects a node to one of the router's bridges and starts a pod on the node.
    fn start(name: &str, router: &InNamespace, lan: u8, number: u8) -> Self {
        let node = namespace(&format!("{name}-node{number}")).unwrap();
        ip(
            router,
            &format!("link add node{number} mtu 1400 type veth peer name eth0 mtu 1400 netns {}", node.0),
        );
        ip(router, &format!("link set node{number} master lan{lan} up"));
        ip(&node, "link set lo up");
        ip(&node, "link set eth0 up");
        ip(&node, &format!("address add 192.168.{lan}.{number}/24 dev eth0"));
        ip(&node, &format!("address add fd00:{lan}::{number}/64 dev eth0 nodad"));
        ip(&node, &format!("route add default via 192.168.{lan}.254"));
        ip(&node, &format!("route add default via fd00:{lan}::254"));
        let peer = Peer {
            public_key: None,
            addresses: [format!("192.168.{lan}.{number}"), format!("fd00:{lan}::{number}")]
                .map(|address| address.parse().unwrap())
                .into(),
            pod_cidrs: [format!("10.244.{number}.0/24"), format!("fd01:0:0:{number}::/64")]
                .map(|cidr| cidr.parse().unwrap())
                .into(),
        };
        let state = tempfile::tempdir().unwrap();
        let mut options = pod::Options::new("test", state.path().into());
        options.node_addresses.clone_from(&peer.addresses);
        options.pod_cidrs.clone_from(&peer.pod_cidrs);
        options.service_cidrs = ["10.96.0.0/16", "fd02::/112"].map(|cidr| cidr.parse().unwrap()).into();
        let network = PodNetwork::new(options).unwrap();
        let (pod, pod_addresses) = attach(&node, &network, "pod");
        Self { namespace: node, network, peer, pod, pod_addresses, _state: state }
    }

    fn set_peers(&self, peers: Vec<Peer>) {
        inside(&self.namespace, || block_on(self.network.built_in().unwrap().set_peers(peers))).unwrap();
    }

    fn map_ports(&self, ports: &[PortMapping]) {
        let map = || block_on(self.network.map_ports("pod", &self.pod_addresses, ports));
        inside(&self.namespace, map).unwrap();
    }

    fn pod_address(&self, family: Family) -> IpAddr {
        self.pod_addresses[usize::from(family == Family::V6)]
    }

    /// Binds a UDP socket in the pod.
    fn socket(&self, family: Family, port: u16) -> UdpSocket {
        bind_in(&self.pod, (self.pod_address(family), port))
    }

    /// Returns nft's listing of the service proxy's table; empty if it does not exist yet.
    fn table(&self, family: Family) -> String {
        let list = || Command::new("nft").args(["list", "table", family.nft(), "test"]).output().unwrap();
        String::from_utf8(inside(&self.namespace, list).stdout).unwrap()
    }

    /// Runs the service proxies against a new API that has the Service of [`create_service`].
    fn proxy_service(&self, protocol: &str) -> (Client, DropGuard) {
        let objects = Arc::new(fake::Objects::new());
        let (client, proxy) = (Client::new(objects.clone()), self.proxy(&objects));
        create_service(&client, protocol);
        (client, proxy)
    }

    /// Runs the service proxies until the guard is dropped.
    fn proxy(&self, objects: &Arc<fake::Objects>) -> DropGuard {
        let stop = CancellationToken::new();
        let (name, objects, ending) = (self.namespace.0.clone(), objects.clone(), stop.clone());
        let run = async move {
            let informers = Informers::new(objects, ending.clone());
            let ranges = [("10.96.0.0/16", "10.244.0.0/16"), ("fd02::/112", "fd01::/48")];
            let [four, six] = ranges.map(|(services, pods)| {
                let (service_cidr, cluster_cidr) = (services.parse().unwrap(), pods.parse().unwrap());
                let options = proxy::Options {
                    table: "test".into(),
                    node_name: "n".into(),
                    service_cidr,
                    cluster_cidr,
                    has_ingress: true,
                };
                Proxy::new(options).run(informers.clone(), ending.clone())
            });
            tokio::join!(four, six);
        };
        std::thread::spawn(move || {
            enter(&name);
            block_on(run);
        });
        stop.drop_guard()
    }
}

fn cluster(name: &str) -> Option<(InNamespace, [Node; 3])> {
    if UdpSocket::bind("[::1]:0").is_err() {
        test_support::skip("IPv6");
        return None;
    }
    let router = namespace(name)?;
    inside(&router, || FAMILIES.map(|family| crate::forwarding::enable(family).unwrap()));
    for lan in [1, 2] {
        // Set a fixed MAC address. Otherwise it changes as ports are added, and nodes would send to the old
        // one.
        ip(&router, &format!("link add lan{lan} address 02:00:00:00:00:0{lan} up type bridge"));
        ip(&router, &format!("address add 192.168.{lan}.254/24 dev lan{lan}"));
        ip(&router, &format!("address add fd00:{lan}::254/64 dev lan{lan} nodad"));
    }
    let nodes = [(1, 1), (1, 2), (2, 3)].map(|(lan, number)| Node::start(name, &router, lan, number));
    for node in &nodes {
        node.set_peers(
            nodes.iter().map(|other| other.peer.clone()).filter(|other| *other != node.peer).collect(),
        );
    }
    Some((router, nodes))
}

/// Retries until a round trip succeeds. Returns the source address that the server saw.
fn round_trip(client: &UdpSocket, to: SocketAddr, server: &UdpSocket, bytes: usize) -> IpAddr {
    round_trip_with(|datagram| client.send_to(datagram, to), client, to, server, bytes)
}

/// Like [`round_trip`], but calls `send` to send the client's datagram.
fn round_trip_with(
    send: impl Fn(&[u8]) -> std::io::Result<usize>,
    client: &UdpSocket,
    to: SocketAddr,
    server: &UdpSocket,
    bytes: usize,
) -> IpAddr {
    let datagram: Vec<u8> = (1..=u8::MAX).cycle().take(bytes).collect();
    let (mut buffer, mut seen) = (vec![0; bytes], None);
    wait_for(&format!("{server:?} to answer {bytes} bytes at {to}"), || {
        // Ignore send errors: the kernel uses them to report that an earlier packet was refused or too large.
        let _ = send(&datagram);
        let Ok((received, from)) = server.recv_from(&mut buffer) else { return false };
        seen = Some(from.ip());
        let _ = server.send_to(&buffer[..received], from);
        client.recv_from(&mut buffer).is_ok_and(|response| response == (bytes, to)) && buffer == datagram
    });
    seen.unwrap()
}

fn check_pods_talk(from: &Node, to: &Node, family: Family) {
    let (client, server) = (from.socket(family, 0), to.socket(family, 0));
    let seen = round_trip(&client, server.local_addr().unwrap(), &server, 4000);
    assert_eq!(seen, from.pod_address(family), "pods see each other's addresses");
    let listener = inside(&to.pod, || TcpListener::bind((to.pod_address(family), 0))).unwrap();
    let address = listener.local_addr().unwrap();
    let mut sender = inside(&from.pod, || TcpStream::connect_timeout(&address, DEADLINE)).unwrap();
    let (mut receiver, _) = listener.accept().unwrap();
    receiver.set_read_timeout(Some(DEADLINE)).unwrap();
    std::thread::spawn(move || sender.write_all(&[7; 200_000]));
    assert_eq!(receiver.read_to_end(&mut Vec::new()).unwrap(), 200_000);
}

#[test]
fn half_closed_connections_are_tracked_for_an_hour() {
    let Some((_router, [one, _two, _three])) = cluster("kontiki-close-wait") else { return };
    let _proxy = one.proxy(&Arc::new(fake::Objects::new()));
    let read = || std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait");
    inside(&one.namespace, || wait_for("the timeout", || read().is_ok_and(|seconds| seconds == "3600\n")));
}

#[test]
fn pods_talk_by_routes_on_one_link_and_by_vxlan_across_a_router() {
    let Some((_router, [one, two, three])) = cluster("kontiki-routes") else { return };
    assert!(ip(&one.pod, "link show eth0").contains("mtu 1400"));
    for (family, device, mtu) in [(Family::V4, "kontiki-vxlan4", 1350), (Family::V6, "kontiki-vxlan6", 1330)]
    {
        let route = |to: &Node| ip(&one.namespace, &format!("route get {}", to.pod_address(family)));
        assert!(route(&two).contains("dev eth0") && route(&three).contains(device), "{}", route(&three));
        assert!(ip(&one.namespace, &format!("link show {device}")).contains(&format!("mtu {mtu}")));
        check_pods_talk(&one, &two, family);
        check_pods_talk(&one, &three, family);
        // The router has no pod routes, so replies to the node itself must also use the tunnel.
        let address = one.peer.addresses[usize::from(family == Family::V6)];
        let (node, server) = (bind_in(&one.namespace, (address, 0)), three.socket(family, 0));
        round_trip(&node, server.local_addr().unwrap(), &server, 10);
    }

    // IPv4-only nodes tunnel their pods' IPv6 traffic over IPv4.
    let only_ipv4 = |node: &Node| Peer { addresses: node.peer.addresses[..1].into(), ..node.peer.clone() };
    one.set_peers(vec![only_ipv4(&two), only_ipv4(&three)]);
    three.set_peers(vec![only_ipv4(&one)]);
    assert!(!ip(&one.namespace, "link").contains("kontiki-vxlan6"));
    check_pods_talk(&one, &three, Family::V6);
    one.set_peers(vec![only_ipv4(&two)]);
    assert_eq!(ip(&one.namespace, "neighbour show nud permanent").lines().count(), 1);
    one.set_peers(Vec::new());
    assert!(
        !ip(&one.namespace, "link").contains("vxlan") && !ip(&one.namespace, "route").contains("10.244.2.0")
    );
}

#[test]
fn only_nodes_send_packets_into_a_tunnel() {
    let Some((router, [one, _two, three])) = cluster("kontiki-spoof") else { return };
    let victim = three.socket(Family::V4, 7);
    let tunnel = SocketAddr::new(three.peer.addresses[0], pod::VXLAN_PORT);
    let output = ip(&three.namespace, "link show kontiki-vxlan4");
    let mac = output.split_whitespace().skip_while(|word| *word != "link/ether").nth(1).unwrap();
    let mac: Vec<u8> = mac.split(':').map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect();
    // VXLAN, Ethernet, IP from 10.244.2.2 to 10.244.3.2, UDP to port 7, and one byte that identifies the
    // sender.
    let send = |from: &InNamespace, sender: u8| {
        let (vxlan, ethernet) = ([8, 0, 0, 0, 0, 0x4b, 0x54, 0], [2, 0, 0, 0, 0, 1, 8, 0]);
        let ip = [0x45, 0, 0, 29, 0, 0, 0, 0, 64, 17, 0x5f, 0xe5, 10, 244, 2, 2, 10, 244, 3, 2];
        let packet = [&vxlan[..], &mac, &ethernet, &ip, &[0, 7, 0, 7, 0, 9, 0, 0, sender]].concat();
        inside(from, || UdpSocket::bind("0.0.0.0:0").unwrap().send_to(&packet, tunnel).unwrap());
    };
    for _ in 0..3 {
        wait_for("the packet of a node", || {
            send(&router, b'r');
            send(&one.pod, b'p');
            send(&three.pod, b'p');
            send(&one.namespace, b'n');
            let (mut sender, mut received) = ([0], false);
            while victim.recv(&mut sender).is_ok() {
                assert_eq!(&sender, b"n");
                received = true;
            }
            received
        });
    }
}

/// Creates a dual-stack Service with port 53, node port 30053 and target port 5353.
fn create_service(client: &Client, protocol: &str) {
    let service = json!({"metadata": {"namespace": "default", "name": "s"}, "spec": {"clusterIPs": ["10.96.0.5", "fd02::5"],
        "ports": [{"port": 53, "nodePort": 30053, "protocol": protocol}]}});
    block_on(client.create::<Service>(&serde_json::from_value(service).unwrap())).unwrap();
    for family in FAMILIES {
        let name = family.name().to_lowercase();
        let slice = json!({"metadata": {"namespace": "default", "name": name, "labels": {"kubernetes.io/service-name": "s"}},
            "addressType": family.name(), "ports": [{"port": 5353, "protocol": protocol}], "endpoints": []});
        block_on(client.create::<EndpointSlice>(&serde_json::from_value(slice).unwrap())).unwrap();
    }
}

fn set_endpoint(client: &Client, address: IpAddr) {
    let patch: Value = json!({"endpoints": [{"addresses": [address]}]});
    let name = Family::of(address).name().to_lowercase();
    block_on(client.namespaced::<EndpointSlice>("default").merge(&name, &patch)).unwrap();
}

#[test]
fn a_udp_client_that_never_pauses_moves_on_to_the_next_pod() {
    let Some((router, [one, two, three])) = cluster("kontiki-udp") else { return };
    let (client, _proxy) = one.proxy_service("UDP");
    for (family, service, node_port) in
        [(Family::V4, "10.96.0.5:53", "192.168.1.1:30053"), (Family::V6, "[fd02::5]:53", "[fd00:1::1]:30053")]
    {
        let (pod, outsider) = (one.socket(family, 0), socket_in(&router, family, 0));
        // In the last iteration, the Service's endpoint is the client pod itself.
        for node in [&two, &three, &one] {
            let server = node.socket(family, 5353);
            set_endpoint(&client, node.pod_address(family));
            round_trip(&pod, service.parse().unwrap(), &server, 10);
            round_trip(&outsider, node_port.parse().unwrap(), &server, 10);
        }

        // This flow starts before the host port exists.
        let host_port = SocketAddr::new(two.peer.addresses[usize::from(family == Family::V6)], 5300);
        outsider.send_to(b"early", host_port).unwrap();
        let port = PortMapping {
            protocol: "udp".into(),
            host_ip: Some(host_port.ip()),
            host_port: 5300,
            container_port: 53,
        };
        two.map_ports(&[port]);
        round_trip(&outsider, host_port, &two.socket(family, 53), 10);
    }
}

#[test]
fn only_local_pods_keep_their_address_at_a_node_port() {
    let Some((_router, [one, two, three])) = cluster("kontiki-source") else { return };
    // Some CNI plugins do not masquerade traffic to nodes.
    nft(&two.namespace, "flush ruleset");
    // A tunnel's outer packet would inherit a leftover mark.
    nft(
        &one.namespace,
        "table inet t { chain c { type filter hook postrouting priority 200; meta mark != 0 drop; }; }",
    );
    let (client, _proxy) = one.proxy_service("UDP");
    set_endpoint(&client, three.pod_address(Family::V4));
    for (from, to, is_kept) in
        [(&one, "10.96.0.5:53", true), (&one, "192.168.1.1:30053", true), (&two, "192.168.1.1:30053", false)]
    {
        let (pod, server) = (from.socket(Family::V4, 0), three.socket(Family::V4, 5353));
        let seen = round_trip(&pod, to.parse().unwrap(), &server, 10);
        assert_eq!(seen == from.pod_address(Family::V4), is_kept, "{to} saw {seen}");
    }
}

#[test]
fn only_unanswered_connections_move_on_from_a_removed_endpoint() {
    let Some((router, [one, two, three])) = cluster("kontiki-syn") else { return };
    let (client, _proxy) = one.proxy_service("TCP");
    let [old, _new] =
        [&two, &three].map(|node| inside(&node.pod, || TcpListener::bind("0.0.0.0:5353")).unwrap());
    let connect =
        || inside(&router, || TcpStream::connect_timeout(&([192, 168, 1, 1], 30053).into(), DEADLINE));
    let address = two.pod_address(Family::V4);
    set_endpoint(&client, address);
    wait_for("the endpoint", || one.table(Family::V4).contains(&address.to_string()));
    let (mut established, mut accepted) = (connect().unwrap(), old.accept().unwrap().0);

    nft(
        &two.pod,
        "table ip t { chain c { type filter hook input priority 0; tcp flags == syn counter drop; }; }",
    );
    std::thread::scope(|scope| {
        let attempt = scope.spawn(connect);
        wait_for("a dropped SYN", || !nft(&two.pod, "list table ip t").contains("packets 0"));
        set_endpoint(&client, three.pod_address(Family::V4));
        attempt.join().unwrap().expect("a retransmission reaches the new endpoint");
    });
    established.write_all(b"x").unwrap();
    accepted.set_read_timeout(Some(DEADLINE)).unwrap();
    accepted.read_exact(&mut [0]).unwrap();
}

/// Builds an SCTP INIT packet (RFC 9260), the only packet that NAT rules inspect.
fn sctp_init(from: u16, to: u16) -> Vec<u8> {
    let chunk = [1, 0, 0, 20, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1];
    let mut packet = [&from.to_be_bytes()[..], &to.to_be_bytes(), &[0; 8], &chunk].concat();
    let bit = |crc: u32, _| (crc >> 1) ^ if crc & 1 == 1 { 0x82f6_3b78 } else { 0 };
    let crc32c = !packet.iter().fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), bit));
    packet[8..12].copy_from_slice(&crc32c.to_le_bytes());
    packet
}

#[test]
fn sctp_reaches_pods_by_services_node_ports_and_host_ports() {
    let Some((router, [one, _two, three])) = cluster("kontiki-sctp") else { return };
    let (client, _proxy) = one.proxy_service("SCTP");
    set_endpoint(&client, three.pod_address(Family::V4));
    let port = PortMapping { protocol: "sctp".into(), host_ip: None, host_port: 99, container_port: 5353 };
    three.map_ports(&[port]);
    // Raw sockets work even if the kernel lacks SCTP sockets. They use the same calls as UDP sockets.
    let raw = |namespace| {
        let open = || rustix::net::socket(AddressFamily::INET, SocketType::RAW, Some(ipproto::SCTP));
        UdpSocket::from(inside(namespace, open).unwrap())
    };
    for (from, address, port) in
        [(&one.pod, "10.96.0.5", 53), (&router, "192.168.1.1", 30053), (&router, "192.168.2.3", 99)]
    {
        let (sender, receiver, mut packet) = (raw(from), raw(&three.pod), [0; 100]);
        receiver.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
        let mut source_port = 40_000;
        wait_for(&format!("SCTP to {address}:{port}"), || {
            // Use a new association for each attempt, because flows that predate the rules stay untranslated.
            source_port += 1;
            let _ = sender.send_to(&sctp_init(source_port, port), (address, 0));
            receiver.recv(&mut packet).is_ok()
        });
        assert_eq!(packet[22..24], 5353_u16.to_be_bytes(), "the port behind the 20 bytes of IP");
    }
}

#[test]
fn a_pod_with_a_reused_address_is_reachable_immediately() {
    let Some(node) = namespace("kontiki-reuse-node") else { return };
    let state = tempfile::tempdir().unwrap();
    let mut options = pod::Options::new("test", state.path().into());
    options.mtu = Some(1500);
    // This CIDR has room for only one pod.
    options.pod_cidrs = vec!["10.244.1.0/30".parse().unwrap()];
    let network = PodNetwork::new(options).unwrap();
    for id in ["first", "second"] {
        let (pod, addresses) = attach(&node, &network, id);
        let (address, path) = (addresses[0], Path::new("/run/netns").join(&pod.0));
        let socket = inside(&pod, || UdpSocket::bind((address, 7))).unwrap();
        socket.set_read_timeout(Some(DEADLINE / 6)).unwrap();
        // Send only once. Retrying would hide a stale neighbor entry, because the kernel learns the new MAC
        // address on its own after a few seconds.
        inside(&node, || UdpSocket::bind("0.0.0.0:0").unwrap().send_to(b"x", (address, 7)).unwrap());
        assert!(socket.recv(&mut [0]).is_ok(), "{id}");
        inside(&node, || block_on(network.detach(id, &path))).unwrap();
    }
}

#[test]
fn the_dns_address_is_not_the_source_on_an_unnumbered_interface() {
    let Some(node) = namespace("kontiki-unnumbered") else { return };
    inside(&node, || block_on(crate::address::add([10, 96, 0, 10].into()))).unwrap();
    ip(&node, "link add pod up type veth peer name eth0");
    ip(&node, "link set eth0 up");
    ip(&node, "address add 192.0.2.1/24 dev eth0");
    ip(&node, "route add 10.244.0.2 dev pod");
    let route = ip(&node, "route get 10.244.0.2");
    assert!(route.contains("src 192.0.2.1"), "{route}");
}

#[test]
fn a_local_traffic_policy_refuses_only_external_clients_of_a_node_without_endpoints() {
    let Some((router, [one, two, _three])) = cluster("kontiki-local-policy") else { return };
    let (client, _proxy) = one.proxy_service("UDP");
    let balanced: [IpAddr; 2] = ["203.0.113.1", "2001:db8::1"].map(|address| address.parse().unwrap());
    let spec = json!({"externalTrafficPolicy": "Local", "type": "LoadBalancer"});
    let status = json!({"loadBalancer": {"ingress": balanced.map(|ip| json!({"ip": ip}))}});
    block_on(client.namespaced::<Service>("default").merge("s", &json!({"spec": spec, "status": status})))
        .unwrap();
    for ((family, node), balanced) in FAMILIES.into_iter().zip(&one.peer.addresses).zip(balanced) {
        set_endpoint(&client, two.pod_address(family));
        ip(&router, &format!("route add {balanced} via {node}"));
        for address in [SocketAddr::new(balanced, 53), SocketAddr::new(*node, 30053)] {
            let server = two.socket(family, 5353);
            round_trip(&one.socket(family, 0), address, &server, 10);
            round_trip(&socket_in(&one.namespace, family, 0), address, &server, 10);
            socket_in(&router, family, 0).send_to(b"external", address).unwrap();
            let mut packet = [0; 8];
            while server.recv(&mut packet).is_ok() {
                assert_ne!(&packet, b"external", "{address}");
            }
        }
    }
}
