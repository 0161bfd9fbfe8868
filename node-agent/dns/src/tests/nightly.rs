//! Compares responses with those of CoreDNS, given the same objects and the same upstream server.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Namespace;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::TcpListener,
    process::Command,
    time::sleep,
};

use super::{
    relay::{FORWARDED, dig, forwarding_to, resolver},
    *,
};

/// Each of these names is queried with every type. `@` stands for `.ns.svc.cluster.local.`.
const NAMES: &str = "web@ WeB@ db@ empty@ portless@ none@ out@ in@ chain@ dangling@ db-0.db@ db-1.db@ 10-244-0-3.db@ \
    10-244-0-2.db@ 10-244-1-1.web@ _http._tcp.web@ _dns._udp.web@ _http._udp.web@ http.tcp.web@ _sql._tcp.db@ _tcp.web@ a.b.c.web@ \
    cluster.local. svc.cluster.local. pod.cluster.local. ns.svc.cluster.local. none.svc.cluster.local. \
    example.org.cluster.local. dns-version.cluster.local. 10-1-2-3.ns.pod.cluster.local. \
    fd00--3.ns.pod.cluster.local. 10-1-2-3.none.pod.cluster.local. 1-2.ns.pod.cluster.local.";
/// TXT is omitted because CoreDNS 1.8, unlike later versions, never responds to it with NXDOMAIN.
const TYPES: &str = "A AAAA SRV CNAME MX NS HTTPS";

const QUERIES: &[&str] = &[
    "cluster.local. SOA",
    "cluster.local. AXFR tcp",
    "web@ SOA",
    "web@ TXT",
    "web@ A do ad cd",
    "web@ A norec",
    "web@ A edns1",
    "web@ A status",
    "large@ A",
    "large@ A 1232",
    "large@ A 4096",
    "large@ A tcp",
    "large@ SRV tcp",
    "9.0.96.10.in-addr.arpa. PTR",
    "2.0.244.10.in-addr.arpa. PTR",
    "3.0.244.10.in-addr.arpa. PTR",
    "4.0.244.10.in-addr.arpa. PTR",
    "2.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.d.f.ip6.arpa. PTR",
    "version.bind. TXT chaos",
];

/// The names and types whose responses are expected to differ.
const DIFFERENCES: &[(&str, &str)] = &[
    // A CNAME applies to every type (RFC 1034), but CoreDNS omits it.
    ("out@ in@ chain@ dangling@", "SRV MX NS HTTPS"),
    // CoreDNS responds with NXDOMAIN, although there are records at or below these names (RFC 8020).
    ("_tcp.web@ dns-version.cluster.local.", TYPES),
    // CoreDNS responds with port 0.
    ("10-1-2-3.ns.pod.cluster.local. fd00--3.ns.pod.cluster.local.", "SRV"),
    // CoreDNS has this record only if it does not listen on loopback.
    ("cluster.local.", "NS"),
];

#[tokio::test]
async fn responses_match_those_of_coredns() {
    let Some(program) = test_support::program("coredns") else { return test_support::skip("coredns") };
    let upstream = resolver();
    let dns = forwarding_to(&[upstream]).await;
    let api = serve_api(create_objects(&dns.client).await).await;
    let coredns = sockets().udp.local_addr().unwrap();
    let corefile = format!(
        ".:{} {{\nbind 127.0.0.1\nkubernetes cluster.local in-addr.arpa ip6.arpa {{\nendpoint http://{api}\n\
         pods insecure\nfallthrough in-addr.arpa ip6.arpa\n}}\nforward . {upstream}\n}}\n",
        coredns.port()
    );
    let mut command = Command::new(program);
    command.args(["-conf", "stdin"]).stdin(std::process::Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(corefile.as_bytes()).await.unwrap();
    let ask = async |server, line: &str| dig(server, &line.replace('@', ".ns.svc.cluster.local.")).await;
    for server in [dns.address, coredns] {
        let synced = async {
            while TcpStream::connect(server).await.is_err()
                || ask(server, "large@ A tcp").await.answers.is_empty()
                || ask(server, "10-1-2-3.ns.pod.cluster.local. A tcp").await.answers.is_empty()
            {
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(DEADLINE, synced).await.unwrap();
    }

    let known: BTreeSet<_> = DIFFERENCES.iter().flat_map(|(names, types)| combine(names, types)).collect();
    let others = QUERIES.iter().chain(FORWARDED).map(ToString::to_string);
    let mut faults = Vec::new();
    for line in combine(NAMES, TYPES).chain(others) {
        let [ours, theirs] = [ask(dns.address, &line).await, ask(coredns, &line).await].map(describe);
        if (ours != theirs) != known.contains(&line) {
            faults.push(format!("{line}\n  Kontiki: {ours}\n  CoreDNS: {theirs}"));
        }
    }
    assert!(faults.is_empty(), "unexpectedly different or equal:\n{}", faults.join("\n"));
}

fn combine(names: &str, types: &str) -> impl Iterator<Item = String> {
    names.split(' ').flat_map(|name| types.split(' ').map(move |kind| format!("{name} {kind}")))
}

/// Renders a response without what may vary: record order, the SOA serial, and which records are truncated.
fn describe(mut message: Message) -> String {
    // CoreDNS clears this flag in its own responses, which makes nslookup try another server.
    message.metadata.recursion_available = false;
    let record = |record: &Record| match &record.data {
        // Weights are relative, and all are equal.
        RData::SRV(srv) => format!("{} SRV {} {} {}", record.name, srv.priority, srv.port, srv.target),
        RData::SOA(soa) => format!("{} SOA {} {}", record.name, soa.mname, soa.minimum),
        // The TTLs of forwarded records decrease in the cache.
        data => {
            let ttl = if record.name.to_string().ends_with(".org.") { 0 } else { record.ttl };
            format!("{} {ttl} {} {data}", record.name, record.record_type())
        }
    };
    let sections = [&message.answers, &message.authorities, &message.additionals].map(|section| {
        let mut records: Vec<_> = section.iter().filter(|_| !message.truncation).map(record).collect();
        records.sort();
        records
    });
    let edns = message.edns.as_ref().map(|edns| edns.flags().dnssec_ok);
    format!("{:?} {} {edns:?} {sections:?}", message.response_code, message.flags())
}

/// Creates the objects, and returns the API responses that CoreDNS needs, by path.
async fn create_objects(client: &Client) -> Value {
    let ports = json!([{"name": "http", "protocol": "TCP", "port": 80}, {"name": "dns", "protocol": "UDP", "port": 53}]);
    let headless = || json!({"clusterIP": "None", "clusterIPs": ["None"]});
    let external = |name: &str| json!({"type": "ExternalName", "externalName": name});
    let services = [
        ("web", json!({"clusterIP": "10.96.0.9", "clusterIPs": ["10.96.0.9", "fd01::9"], "ports": ports})),
        ("out", external("alias.example.org")),
        ("in", external("web.ns.svc.cluster.local")),
        ("chain", external("out.ns.svc.cluster.local")),
        ("dangling", external("none.example.org")),
        ("db", headless()),
        ("empty", headless()),
        ("portless", headless()),
        ("large", headless()),
    ]
    .map(|(name, spec)| json!({"metadata": {"namespace": "ns", "name": name}, "spec": spec}));
    let sql = json!([{"name": "sql", "protocol": "TCP", "port": 5432}]);
    let unnamed = |ip: &str| json!({"addresses": [ip]});
    let named = |ip: &str, name: &str, ready: bool| json!({"addresses": [ip], "hostname": name, "conditions": {"ready": ready}});
    let slices = [
        ("web-a", &ports, vec![unnamed("10.244.1.1")]),
        (
            "db-a",
            &sql,
            vec![
                named("10.244.0.2", "db-0", true),
                named("10.244.0.4", "db-1", false),
                unnamed("10.244.0.3"),
            ],
        ),
        // An endpoint is listed twice while it moves between slices.
        ("db-b", &sql, vec![unnamed("10.244.0.3")]),
        ("db-6", &sql, vec![named("fd00::2", "db-0", true)]),
        ("portless-a", &json!([]), vec![unnamed("10.244.2.1")]),
        ("large-a", &sql, (0..100).map(|last| unnamed(&format!("10.244.3.{last}"))).collect()),
    ]
    .map(|(name, ports, endpoints)| {
        let labels = json!({"kubernetes.io/service-name": name.split('-').next()});
        json!({"metadata": {"namespace": "ns", "name": name, "labels": labels}, "ports": ports,
            "addressType": if name.ends_with('6') { "IPv6" } else { "IPv4" }, "endpoints": endpoints})
    });
    json!({
        "/version": {"major": "1", "minor": "36"},
        "/apis/discovery.k8s.io/v1": {"kind": "APIResourceList", "groupVersion": "discovery.k8s.io/v1"},
        "/api/v1/namespaces": create::<Namespace>(client, &[json!({"metadata": {"name": "ns"}})]).await,
        "/api/v1/services": create::<Service>(client, &services).await,
        "/apis/discovery.k8s.io/v1/endpointslices": create::<EndpointSlice>(client, &slices).await,
    })
}

async fn create<K: client::Object>(client: &Client, items: &[Value]) -> Value {
    for item in items {
        client.create::<K>(&serde_json::from_value(item.clone()).unwrap()).await.unwrap();
    }
    json!({"metadata": {"resourceVersion": "1"}, "items": items})
}

/// Serves fixed responses over HTTP. Watches fail, so the client lists.
async fn serve_api(responses: Value) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (mut stream, mut head) = (BufReader::new(stream), String::new());
            while stream.read_line(&mut head).await.is_ok_and(|length| length > 2) {}
            let body = &responses[head.split([' ', '?']).nth(1).unwrap_or_default()];
            let code = if body.is_null() || head.contains("watch=true") { 404 } else { 200 };
            let response = format!("HTTP/1.0 {code} \r\nContent-Type: application/json\r\n\r\n{body}");
            _ = stream.write_all(response.as_bytes()).await;
        }
    });
    address
}
