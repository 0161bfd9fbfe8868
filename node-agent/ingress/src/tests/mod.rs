//! Integration tests with an in-memory API, loopback servers as pods, and real TCP and UDP clients.

mod attacks;
mod framing;
mod http_routes;
mod ingress;
mod listeners;
mod nginx;
mod peers;
mod pool;
mod protocols;
mod streams;
mod tls;
mod trusted_proxies;

use std::{
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
    },
    time::Duration,
};

use client::{Client, Object, fake, informer::Informers};
use k8s_openapi::api::{
    core::v1::{ConfigMap, Secret, Service},
    discovery::v1::EndpointSlice,
    networking::v1::{Ingress, IngressClass},
};
use routes::gateway::kinds::{Gateway, GatewayClass};
use serde_json::{Value, json};
use tokio_util::sync::{CancellationToken, DropGuard};

use self::peers::{Authority, Connection, Issued, Pod, TestResponse, get};
use crate::{Metrics, Options, Server, TrustedProxies};

/// The plaintext HTTP port, chosen below the ephemeral port range. Each `Site` fixture has its own loopback
/// address, so all tests can use the same ports.
const PLAIN: u16 = 18_471;
const SECURE: u16 = 18_472;

/// Timeout for all waits.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A test node whose objects are in the namespace `ns`.
struct Site {
    api: Client,
    address: IpAddr,
    metrics: Metrics,
    _stop: DropGuard,
}

/// Retries `attempt` until it returns a value.
async fn eventually<T>(what: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = tokio::time::Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Some(found) = attempt().await {
            return found;
        }
        assert!(tokio::time::Instant::now() < deadline, "waited for {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

impl Site {
    async fn start() -> Self {
        Self::behind(TrustedProxies::default()).await
    }

    /// Starts a fixture with one pod behind an Ingress for `a.io/`.
    async fn with_ingress(annotations: &[(&str, &str)]) -> Self {
        let site = Self::start().await;
        site.pod("web").await;
        site.ingress("web", "a.io/", "web", annotations).await;
        site
    }

    async fn behind(trusted_proxies: TrustedProxies) -> Self {
        static SITES: AtomicU8 = AtomicU8::new(2);
        let [_, _, high, low] = std::process::id().to_be_bytes();
        let address = IpAddr::from([127, high, low, SITES.fetch_add(1, Ordering::Relaxed)]);
        let (objects, shutdown) = (Arc::new(fake::Objects::new()), CancellationToken::new());
        let options = Options {
            address,
            ports: [PLAIN, SECURE],
            reserved: Vec::new(),
            trusted_proxies,
            node_name: "n1".into(),
            pod_cidrs: Vec::new(),
            service_cidrs: Vec::new(),
            memory_bytes: 1 << 30,
            process: None,
        };
        let informers = Informers::new(objects.clone(), shutdown.clone());
        let server = Server::new(options, objects.clone(), informers);
        let _stop = shutdown.clone().drop_guard();
        let site = Self { api: Client::new(objects), address, metrics: server.metrics(), _stop };
        tokio::spawn(server.run(shutdown));
        let class = json!({"metadata": {"name": "k"}, "spec": {"controller": api::INGRESS_CONTROLLER, "controllerName": api::GATEWAY_CONTROLLER}});
        site.api.create::<IngressClass>(&serde_json::from_value(class.clone()).unwrap()).await.unwrap();
        site.api.create::<GatewayClass>(&serde_json::from_value(class).unwrap()).await.unwrap();
        site
    }

    fn at(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.address, port)
    }

    /// Creates an object, or replaces it.
    async fn put<K: Object>(&self, name: &str, mut object: Value) {
        let known = self.api.scoped::<K>("ns").get_opt(name).await.unwrap();
        (object["metadata"]["namespace"], object["metadata"]["name"]) = ("ns".into(), name.into());
        object["metadata"]["resourceVersion"] =
            json!(known.as_ref().map(|known| &known.metadata().resource_version));
        let object: K = serde_json::from_value(object).unwrap();
        match known {
            Some(_) => self.api.update(&object).await.unwrap(),
            None => self.api.create(&object).await.unwrap(),
        };
    }

    /// Creates a Service on TCP and UDP port 80, whose pods listen on the given loopback ports.
    async fn service(&self, name: &str, pods: &[u16]) {
        let ports = |port: u16| json!([{"name": "tcp", "port": port}, {"name": "udp", "port": port, "protocol": "UDP"}]);
        // All endpoints in a slice share a port, so each pod needs its own slice.
        for (number, port) in pods.iter().enumerate() {
            let slice = json!({"metadata": {"labels": {"kubernetes.io/service-name": name}},
                "addressType": "IPv4", "ports": ports(*port), "endpoints": [{"addresses": ["127.0.0.1"]}]});
            self.put::<EndpointSlice>(&format!("{name}-{number}"), slice).await;
        }
        self.put::<Service>(name, json!({"spec": {"ports": ports(80)}})).await;
    }

    /// Creates a Service backed by one new pod.
    async fn pod(&self, service: &str) -> Pod {
        let pod = Pod::start(None).await;
        self.service(service, &[pod.port]).await;
        pod
    }

    async fn secret(&self, name: &str, data: &[(&str, &str)]) {
        let data = data.iter().map(|(key, text)| (*key, k8s_openapi::ByteString(text.as_bytes().to_vec())));
        self.put::<Secret>(name, json!({"data": data.collect::<std::collections::BTreeMap<_, _>>()})).await;
    }

    async fn certificate(&self, name: &str, issued: &Issued) {
        self.secret(name, &[("tls.crt", &issued.certificate), ("tls.key", &issued.key)]).await;
    }

    async fn authority(&self, name: &str, pem: &str) {
        self.put::<ConfigMap>(name, json!({"data": {"ca.crt": pem}})).await;
    }

    /// Creates an Ingress from `host/path` to a Service. It uses the TLS Secret `cert` once that exists,
    /// and by default does not redirect to HTTPS.
    async fn ingress(&self, name: &str, url: &str, service: &str, annotations: &[(&str, &str)]) {
        let (host, path) = url.split_at(url.find('/').unwrap());
        let backend = json!({"service": {"name": service, "port": {"number": 80}}});
        let rule = json!({"host": host, "http": {"paths": [{"path": path, "pathType": "Prefix", "backend": backend}]}});
        let annotations = [("ssl-redirect", "false")]
            .iter()
            .chain(annotations)
            .map(|(name, value)| (format!("nginx.ingress.kubernetes.io/{name}"), json!(value)));
        let spec = json!({"ingressClassName": "k", "rules": [rule], "tls": [{"secretName": "cert"}]});
        self.put::<Ingress>(
            name,
            json!({"metadata": {"annotations": Value::from_iter(annotations)}, "spec": spec}),
        )
        .await;
    }

    /// Creates or replaces the Gateway `gw`.
    async fn gateway(&self, listeners: Value, tls: Value) {
        self.put::<Gateway>(
            "gw",
            json!({"spec": {"gatewayClassName": "k", "listeners": listeners, "tls": tls}}),
        )
        .await;
    }

    /// Attaches a route to one listener of `gw`.
    async fn route<K: Object>(&self, listener: &str, rules: Value) {
        let spec = json!({"parentRefs": [{"name": "gw", "sectionName": listener}], "rules": rules});
        self.put::<K>(listener, json!({"spec": spec})).await;
    }

    /// Waits until the metrics contain `text`.
    async fn counts(&self, text: &str) {
        eventually(text, async || self.metrics.to_string().contains(text).then_some(())).await;
    }

    /// Sends a plaintext request on a new connection.
    async fn fetch(&self, request: http::request::Builder, body: &str) -> TestResponse {
        Connection::plain(self.at(PLAIN)).await.unwrap().send(request, body).await.unwrap()
    }

    /// Polls `host/path` until it returns `code`.
    async fn until(&self, url: &str, code: u16) -> TestResponse {
        let attempt = async || {
            Connection::plain(self.at(PLAIN)).await?.send(get(url), "").await.filter(|got| got.code == code)
        };
        eventually(&format!("{code} from {url}"), attempt).await
    }
}

/// The `backendRefs` of a rule.
fn to(service: &str) -> Value {
    json!([{"name": service, "port": 80}])
}
