//! Tests the server over real sockets, with upstream name servers on loopback.

mod nightly;
mod relay;

use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use client::{Client, Informers, fake};
use hickory_server::proto::{
    op::{Message, Query, ResponseCode},
    rr::{
        Name, RData, Record, RecordType,
        rdata::{A, SOA},
    },
};
use k8s_openapi::api::{
    core::v1::{ConfigMap, Node, Pod, Service},
    discovery::v1::EndpointSlice,
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream, UdpSocket, UnixStream},
    task::AbortHandle,
    time::timeout,
};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{Feed, Options, Server, Sockets, limits};

const DEADLINE: Duration = Duration::from_secs(60);

struct Running {
    address: SocketAddr,
    client: Client,
    feed: Feed,
    agent: AbortHandle,
    _stop: DropGuard,
}

impl Running {
    async fn start() -> Self {
        Self::with_resolv_conf(PathBuf::new()).await
    }

    async fn with_resolv_conf(resolv_conf: PathBuf) -> Self {
        let (objects, stop) = (Arc::new(fake::Objects::new()), CancellationToken::new());
        let (server, address) = serving(resolv_conf, &stop);
        let feed = Feed::new(&Informers::new(objects.clone(), stop.clone()), "n1");
        let ((ours, theirs), feeding, fed) = (UnixStream::pair().unwrap(), feed.clone(), server.clone());
        let agent = tokio::spawn(async move { feeding.run(ours).await }).abort_handle();
        tokio::spawn(async move { fed.follow(theirs).await });
        server.wait_complete().await;
        Self { address, client: Client::new(objects), feed, agent, _stop: stop.drop_guard() }
    }

    async fn configure(&self, data: Value) {
        let map = json!({"metadata": {"namespace": "kube-system", "name": "kube-dns"}, "data": data});
        self.client.create::<ConfigMap>(&serde_json::from_value(map).unwrap()).await.unwrap();
    }

    /// Sends a query and returns the response code and the answer data.
    async fn lookup(&self, name: &str, kind: RecordType) -> (ResponseCode, Vec<String>) {
        let answer = lookup(self.address, name, kind).await;
        (answer.metadata.response_code, answer.answers.iter().map(|record| record.data.to_string()).collect())
    }

    async fn wait_for(&self, name: &str, kind: RecordType, expect: &[&str]) {
        let answered = async { while self.lookup(name, kind).await.1 != expect {} };
        timeout(DEADLINE, answered).await.unwrap_or_else(|_| panic!("{name} never became {expect:?}"));
    }
}

fn sockets() -> Sockets {
    // The kernel picks a free UDP port, but another test may be using that number for TCP.
    (0..10).find_map(|_| Sockets::bind("127.0.0.1:0".parse().unwrap()).ok()).unwrap()
}

fn serving(resolv_conf: PathBuf, stop: &CancellationToken) -> (Arc<Server>, SocketAddr) {
    let sockets = sockets();
    let address = sockets.udp.local_addr().unwrap();
    let options = Options { listen: vec![address], domain: "cluster.local".into(), resolv_conf };
    let server = Arc::new(Server::new(options).unwrap());
    let (running, stop) = (server.clone(), stop.clone());
    tokio::spawn(async move { running.serve(&[sockets], stop).await });
    (server, address)
}

fn question(name: &str, kind: RecordType) -> Vec<u8> {
    let mut question = Message::query();
    question.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    question.to_vec().unwrap()
}

async fn lookup(server: SocketAddr, name: &str, kind: RecordType) -> Message {
    exchange(server, &question(name, kind)).await
}

async fn exchange(server: SocketAddr, query: &[u8]) -> Message {
    exchange_from("127.0.0.1:0", server, query).await
}

async fn exchange_from(client: &str, server: SocketAddr, query: &[u8]) -> Message {
    let (socket, mut buffer) = (UdpSocket::bind(client).await.unwrap(), [0; 4096]);
    socket.send_to(query, server).await.unwrap();
    let bytes = timeout(DEADLINE, socket.recv(&mut buffer)).await.unwrap().unwrap();
    Message::from_vec(&buffer[..bytes]).unwrap()
}

/// Starts a name server that resolves every name starting with `www`, and counts its queries.
async fn other_server(answer: [u8; 4]) -> (SocketAddr, Arc<AtomicUsize>) {
    serve(UdpSocket::bind("127.0.0.1:0").await.unwrap(), answer)
}

fn serve(socket: UdpSocket, answer: [u8; 4]) -> (SocketAddr, Arc<AtomicUsize>) {
    let queries = Arc::new(AtomicUsize::new(0));
    let handles = (socket.local_addr().unwrap(), queries.clone());
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((bytes, client)) = socket.recv_from(&mut buffer).await {
            queries.fetch_add(1, Ordering::SeqCst);
            let mut message = Message::from_vec(&buffer[..bytes]).unwrap().into_response();
            let name = message.queries[0].name().clone();
            if name.to_string().starts_with("www.") {
                message.add_answer(Record::from_rdata(name, 300, RData::A(A(answer.into()))));
            } else {
                let soa = SOA::new(Name::root(), Name::root(), 1, 300, 300, 300, 300);
                message.add_authority(Record::from_rdata(name.base_name(), 300, RData::SOA(soa)));
                message.metadata.response_code = ResponseCode::NXDomain;
            }
            socket.send_to(&message.to_vec().unwrap(), client).await.unwrap();
        }
    });
    handles
}

#[tokio::test]
async fn a_service_created_while_running_is_found_in_both_families() {
    let dns = Running::start().await;
    let service = json!({"metadata": {"namespace": "default", "name": "web"},
        "spec": {"clusterIP": "10.96.0.9", "clusterIPs": ["10.96.0.9", "fd00::9"], "ports": [{"port": 80}]}});
    dns.client.create::<Service>(&serde_json::from_value(service).unwrap()).await.unwrap();
    let name = "web.default.svc.cluster.local.";
    dns.wait_for(name, RecordType::A, &["10.96.0.9"]).await;
    assert_eq!(dns.lookup(name, RecordType::AAAA).await.1, ["fd00::9"]);
    let reverse = Name::from("fd00::9".parse::<std::net::IpAddr>().unwrap()).to_string();
    assert_eq!(dns.lookup(&reverse, RecordType::PTR).await.1, [name]);
    let counted = async {
        let mut metrics = String::new();
        while !metrics
            .lines()
            .any(|line| line.starts_with("coredns_dns_requests_total{") && line.ends_with("type=\"AAAA\"} 1"))
        {
            tokio::task::yield_now().await;
            metrics.clear();
            dns.feed.write_metrics(&mut metrics);
        }
    };
    timeout(DEADLINE, counted).await.unwrap();
    dns.agent.abort();
    assert_eq!(
        dns.lookup("WEB.default.svc.cluster.local.", RecordType::A).await.1,
        ["10.96.0.9"],
        "without the agent"
    );
}

#[tokio::test]
async fn an_import_is_found_unless_its_zone_is_a_stub_domain() {
    let dns = Running::start().await;
    let owner = json!({"apiVersion": "multicluster.x-k8s.io/v1beta1", "kind": "ServiceImport", "name": "www",
        "uid": "1", "controller": true});
    let service = json!({"metadata": {"namespace": "ns", "name": "derived", "ownerReferences": [owner]},
        "spec": {"clusterIP": "10.96.0.9"}});
    dns.client.create::<Service>(&serde_json::from_value(service).unwrap()).await.unwrap();
    let name = "www.ns.svc.clusterset.local.";
    dns.wait_for(name, RecordType::A, &["10.96.0.9"]).await;
    let reverse = dns.lookup("9.0.96.10.in-addr.arpa.", RecordType::PTR).await;
    assert_eq!(reverse.1, [name]);
    let (other, _) = other_server([192, 0, 2, 1]).await;
    dns.configure(json!({"stubDomains": json!({"clusterset.local": [other]}).to_string()})).await;
    dns.wait_for(name, RecordType::A, &["192.0.2.1"]).await;
}

#[tokio::test]
async fn an_unsynced_server_does_not_return_nxdomain() {
    let stop = CancellationToken::new();
    let (_server, address) = serving(PathBuf::new(), &stop);
    let answer = lookup(address, "web.default.svc.cluster.local.", RecordType::A).await;
    assert_eq!(answer.metadata.response_code, ResponseCode::ServFail);
}

#[tokio::test]
async fn an_answer_that_is_too_long_for_udp_comes_whole_over_tcp() {
    let dns = Running::start().await;
    let service = json!({"metadata": {"namespace": "ns", "name": "db"}, "spec": {"clusterIP": "None"}});
    dns.client.create::<Service>(&serde_json::from_value(service).unwrap()).await.unwrap();
    let endpoints: Vec<Value> = (0..100).map(|n| json!({"addresses": [format!("10.0.0.{n}")]})).collect();
    let metadata = json!({"namespace": "ns", "name": "db-1", "labels": {"kubernetes.io/service-name": "db"}});
    let slice = json!({"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints});
    dns.client.create::<EndpointSlice>(&serde_json::from_value(slice).unwrap()).await.unwrap();
    let name = "db.ns.svc.cluster.local.";
    let truncated = async { while !lookup(dns.address, name, RecordType::A).await.metadata.truncation {} };
    timeout(DEADLINE, truncated).await.unwrap();
    let (mut stream, query) = (TcpStream::connect(dns.address).await.unwrap(), question(name, RecordType::A));
    for _ in 0..2 {
        stream.write_u16(u16::try_from(query.len()).unwrap()).await.unwrap();
        stream.write_all(&query).await.unwrap();
        let mut answer = vec![0; usize::from(stream.read_u16().await.unwrap())];
        stream.read_exact(&mut answer).await.unwrap();
        assert_eq!(Message::from_vec(&answer).unwrap().answers.len(), 100);
    }
}

#[tokio::test]
async fn one_client_cannot_hold_all_forwarded_queries() {
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let dns = Running::start().await;
    let stubs =
        json!({"slow": [silent.local_addr().unwrap()], "fast": [other_server([198, 51, 100, 1]).await.0]});
    dns.configure(json!({"stubDomains": stubs.to_string()})).await;
    dns.wait_for("www.ready.fast.", RecordType::A, &["198.51.100.1"]).await;
    let (greedy, query) = (UdpSocket::bind("127.0.0.2:0").await.unwrap(), question("a.slow.", RecordType::A));
    // Repeat the query until the server refuses it.
    for _ in 0..limits::UDP_QUERIES_MAX {
        greedy.send_to(&query, dns.address).await.unwrap();
        tokio::task::yield_now().await;
        if greedy.try_recv(&mut [0; 512]).is_ok() {
            break;
        }
    }
    assert_eq!(dns.lookup("www.other.fast.", RecordType::A).await.0, ResponseCode::NoError);
    let elsewhere = question("www.greedy.fast.", RecordType::A);
    let response = exchange_from("127.0.0.2:0", dns.address, &elsewhere).await;
    assert_eq!(response.metadata.response_code, ResponseCode::NoError, "the same client, another domain");
}

#[tokio::test]
async fn one_client_cannot_hold_all_tcp_connections() {
    let dns = Running::start().await;
    let query = question("dns-version.cluster.local.", RecordType::TXT);
    let answered = async |client: &str| {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(SocketAddr::new(client.parse().unwrap(), 0)).unwrap();
        let mut stream = socket.connect(dns.address).await.unwrap();
        stream.write_all(&[&[0, u8::try_from(query.len()).unwrap()][..], &query].concat()).await.ok()?;
        timeout(DEADLINE, stream.read_u16()).await.unwrap().ok().map(|_| stream)
    };
    let mut held = Vec::new();
    for _ in 0..limits::TCP_CONNECTIONS_PER_CLIENT_MAX {
        held.push(answered("127.0.0.2").await.unwrap());
    }
    assert!(answered("127.0.0.3").await.is_some());
    assert!(answered("127.0.0.2").await.is_none());
    held.pop();
    timeout(DEADLINE, async { while answered("127.0.0.2").await.is_none() {} }).await.unwrap();
}

#[tokio::test]
async fn the_longest_stub_domain_is_queried_and_its_answers_are_cached() {
    let dns = Running::start().await;
    let (upstream, _) = other_server([192, 0, 2, 1]).await;
    let (corp, _) = other_server([192, 0, 2, 2]).await;
    let (lab, queries) = other_server([192, 0, 2, 3]).await;
    let stubs = json!({"corp.test": [corp], "lab.corp.test": [lab]});
    dns.configure(
        json!({"stubDomains": stubs.to_string(), "upstreamNameservers": json!([upstream]).to_string()}),
    )
    .await;
    dns.wait_for("www.other.test.", RecordType::A, &["192.0.2.1"]).await;
    assert_eq!(dns.lookup("www.corp.test.", RecordType::A).await.1, ["192.0.2.2"]);
    let query_lab = async || {
        assert_eq!(dns.lookup("www.lab.corp.test.", RecordType::A).await.1, ["192.0.2.3"]);
        assert_eq!(dns.lookup("none.lab.corp.test.", RecordType::A).await.0, ResponseCode::NXDomain);
    };
    for _ in 0..20 {
        query_lab().await;
    }
    // Expect two queries, plus retransmissions on a slow machine.
    assert!(queries.load(Ordering::SeqCst) < 20, "{queries:?}");
}

#[tokio::test]
async fn a_stub_domain_can_delegate_a_part_of_the_cluster_domain() {
    let dns = Running::start().await;
    let (other, _) = other_server([192, 0, 2, 1]).await;
    let stubs = json!({"east.svc.cluster.local": [other], "cluster.local": [other]});
    dns.configure(json!({"stubDomains": stubs.to_string()})).await;
    dns.wait_for("www.east.svc.cluster.local.", RecordType::A, &["192.0.2.1"]).await;
    assert_eq!(dns.lookup("www.west.svc.cluster.local.", RecordType::A).await.0, ResponseCode::NXDomain);
}

#[tokio::test]
async fn autopath_answers_the_first_question_of_a_pod() {
    let dns = Running::start().await;
    let (upstream, _) = other_server([192, 0, 2, 1]).await;
    dns.configure(json!({"autopath": "true", "upstreamNameservers": json!([upstream]).to_string()})).await;
    dns.wait_for("www.other.test.", RecordType::A, &["192.0.2.1"]).await;
    let first = "www.other.test.shop.svc.cluster.local.";
    assert_eq!(dns.lookup(first, RecordType::A).await.0, ResponseCode::NXDomain, "the client is no pod");

    let pod =
        json!({"metadata": {"namespace": "shop", "name": "p"}, "spec": {"nodeName": "n1", "containers": []}});
    let mut pod: Pod = dns.client.create(&serde_json::from_value(pod).unwrap()).await.unwrap();
    pod.status = serde_json::from_value(json!({"podIPs": [{"ip": "127.0.0.1"}]})).unwrap();
    dns.client.update_status(&pod).await.unwrap();
    dns.wait_for(first, RecordType::A, &["www.other.test.", "192.0.2.1"]).await;
    for unknown in ["none.shop.svc.cluster.local.", "www.other.test.bank.svc.cluster.local."] {
        assert_eq!(dns.lookup(unknown, RecordType::A).await, (ResponseCode::NXDomain, vec![]), "{unknown}");
    }
}

#[tokio::test]
async fn a_changed_resolv_conf_is_followed() {
    // `resolv.conf` cannot specify ports, so give each name server its own IP address.
    let [.., a, b] = std::process::id().to_be_bytes();
    let servers = [1, 2].map(|n| std::net::Ipv4Addr::new(127, 50 + n, a, b));
    for server in servers {
        let Ok(socket) = UdpSocket::bind((server, 53)).await else {
            return test_support::skip("the right to bind port 53");
        };
        serve(socket, server.octets());
    }
    let path = std::env::temp_dir().join(format!("kontiki-resolv-{}.conf", std::process::id()));
    let dns = Running::with_resolv_conf(path.clone()).await;
    for server in servers {
        std::fs::write(&path, format!("nameserver {server}\n")).unwrap();
        dns.wait_for("www.example.org.", RecordType::A, &[&server.to_string()]).await;
    }
    std::fs::remove_file(path).unwrap();
}

#[tokio::test]
async fn a_node_name_resolves_unless_it_could_mean_another_host() {
    let dns = Running::start().await;
    let addresses =
        json!([{"type": "InternalIP", "address": "192.0.2.1"}, {"type": "Hostname", "address": "alias"}]);
    for name in ["example.com", "localhost", "n2"] {
        let node = json!({"metadata": {"name": name}, "status": {"addresses": addresses}});
        dns.client.create::<Node>(&serde_json::from_value(node).unwrap()).await.unwrap();
    }
    dns.wait_for("n2.", RecordType::A, &["192.0.2.1"]).await;
    assert_eq!(dns.lookup("n2.", RecordType::AAAA).await, (ResponseCode::NoError, vec![]));
    for name in ["example.com.", "localhost.", "alias.", "www.n2."] {
        assert_ne!(dns.lookup(name, RecordType::A).await.1, ["192.0.2.1"], "{name}");
    }
}
