//! The test environment for an agent: a runtime, an in-memory API, certificates and a network namespace.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use client::{fake, typed::Client};
use http_body_util::{BodyExt, Empty};
use hyper_util::rt::TokioIo;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{ContainerStatus, Event, Namespace, Pod};
use kontiki_node_agent::{
    Agent, Handle, Options, ServerTls,
    cri::{Remote, Runtime, Selector},
};
use runtime::image::build::{Recipe, build};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject};
use serde_json::{Value, json};
use tokio::{io::AsyncReadExt, net::TcpStream, task::JoinHandle};
use tokio_util::sync::CancellationToken;

/// The timeout for all waits, generous enough for a shared machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const IMAGE: &str = "docker.io/library/kontiki-hello:1";

/// A running agent.
pub struct Running {
    pub handle: Handle,
    shutdown: CancellationToken,
    task: JoinHandle<()>,
}

/// An agent and its test environment.
pub struct Stage {
    pub client: Client,
    pub agent: Option<Running>,
    objects: fake::Objects,
    dir: tempfile::TempDir,
    name: String,
    client_tls: Arc<rustls::ClientConfig>,
    anonymous_tls: Arc<rustls::ClientConfig>,
}

pub fn ready(pod: &Pod) -> bool {
    let conditions = pod.status.as_ref().and_then(|s| s.conditions.as_ref());
    conditions.into_iter().flatten().any(|c| c.type_ == "Ready" && c.status == "True")
}

pub fn row<'a>(pod: &'a Pod, name: &str) -> Option<&'a ContainerStatus> {
    pod.status.as_ref()?.container_statuses.iter().flatten().find(|s| s.name == name)
}

impl Stage {
    /// Runs a test in a fresh environment, or skips it if a prerequisite is missing.
    pub fn play(name: &str, scene: impl AsyncFnOnce(&mut Stage)) {
        if !rustix::process::geteuid().is_root() {
            test_support::skip("root");
            return;
        }
        if !Path::new("/bin/busybox").exists() {
            test_support::skip("/bin/busybox (package busybox-static)");
            return;
        }
        if std::env::var_os("STAGE_INSIDE").is_none() {
            // Re-execute the binary, so that all threads and child processes are in the new namespace.
            let me = std::env::current_exe().unwrap();
            let mut inside = Command::new("unshare");
            inside.arg("--net").arg(me).args(std::env::args_os().skip(1)).env("STAGE_INSIDE", "1");
            let status = inside.status().unwrap();
            std::process::exit(status.code().unwrap_or(1));
        }
        assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        runtime.block_on(async {
            let mut stage = Self::set(name).await;
            scene(&mut stage).await;
            stage.stop_agent().await;
        });
    }

    async fn set(name: &str) -> Self {
        let dir = tempfile::Builder::new().prefix("ka").tempdir().unwrap();
        let name = format!("{name}{}", std::process::id());
        fs::create_dir(dir.path().join("images")).unwrap();
        let recipe = Recipe::hello(IMAGE, "1", Path::new("/bin/busybox"));
        build(&recipe, &dir.path().join("images/hello.tar")).unwrap();
        let shim = vec![std::env::current_exe().unwrap().to_string_lossy().into_owned(), "shim".into()];
        let options = runtime::Options::in_dir(dir.path(), &name, shim);
        let server = runtime::Server::start(options).await.unwrap();
        tokio::spawn(async move { server.serve(CancellationToken::new()).await.unwrap() });
        let objects = fake::Objects::new();
        let client = Client::new(Arc::new(objects.clone()));
        for namespace in ["default", "kube-node-lease"] {
            let namespace: Namespace =
                serde_json::from_value(json!({"metadata": {"name": namespace}})).unwrap();
            client.create(&namespace).await.unwrap();
        }
        let (client_tls, anonymous_tls) = create_certificates(dir.path());
        let mut stage = Self { client, agent: None, objects, dir, name, client_tls, anonymous_tls };
        stage.start_agent();
        stage
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn remote(&self) -> Remote {
        Remote::new(&self.path("run/cri.sock")).unwrap()
    }

    pub fn start_agent(&mut self) {
        self.start_agent_with(Options::default());
    }

    /// Starts the agent with custom options.
    pub fn start_agent_with(&mut self, settings: Options) {
        let options = Options {
            node_name: "n1".into(),
            root_dir: self.path("agent"),
            runtime_endpoint: self.path("run/cri.sock"),
            cluster_dns: vec!["10.96.0.10".parse().unwrap()],
            server_addr: "127.0.0.1:0".parse().unwrap(),
            server_tls: Some(ServerTls {
                certificate: self.path("server.crt"),
                key: self.path("server.key"),
                client_ca: self.path("ca.crt"),
            }),
            cgroup_root: format!("/kontiki-{}", self.name),
            // Disable eviction, because the test machine's disk may be nearly full.
            eviction_hard: BTreeMap::new(),
            ..settings
        };
        let agent = Agent::new(options, Arc::new(self.objects.clone()), Arc::new(self.remote())).unwrap();
        let (handle, shutdown) = (agent.handle(), CancellationToken::new());
        let token = shutdown.clone();
        let task = tokio::spawn(async move { agent.run(token).await.unwrap() });
        self.agent = Some(Running { handle, shutdown, task });
    }

    pub async fn stop_agent(&mut self) {
        let running = self.agent.take().unwrap();
        running.shutdown.cancel();
        running.task.await.unwrap();
    }

    pub async fn create_pod(&self, name: &str, spec: Value) {
        let pod = json!({"metadata": {"name": name, "namespace": "default", "labels": {"app": name}}, "spec": spec});
        self.client.create::<Pod>(&serde_json::from_value(pod).unwrap()).await.unwrap();
    }

    /// Creates a pod and waits until it is ready.
    pub async fn run_pod(&self, name: &str, spec: Value) {
        self.create_pod(name, spec).await;
        self.wait_for_pod(name, "ready", ready).await;
    }

    pub fn api<K: client::Object<Scope = NamespaceResourceScope>>(&self) -> client::Api<'_, K> {
        self.client.namespaced("default")
    }

    /// Polls `find` until it returns a value.
    pub async fn wait_for<T>(&self, what: &str, find: impl AsyncFn(&Stage) -> Option<T>) -> T {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            if let Some(found) = find(self).await {
                return found;
            }
            assert!(Instant::now() < deadline, "{what}: not in time");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    pub async fn wait_for_pod(&self, name: &str, what: &str, check: impl Fn(&Pod) -> bool) -> Pod {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let pod = self.api::<Pod>().get_opt(name).await.unwrap();
            if let Some(pod) = pod.as_ref().filter(|p| check(p)) {
                return pod.clone();
            }
            if Instant::now() > deadline {
                let events = self.api::<Event>().list().await.unwrap();
                let events: Vec<_> = events.iter().map(|e| (&e.reason, &e.message)).collect();
                panic!("{what}: not in time: {:#?} {events:#?}", pod.map(|p| p.status));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Runs a shell script in a container and returns its output.
    pub async fn exec(&self, pod: &str, container: &str, script: &str) -> String {
        let remote = self.remote();
        let labels = [("io.kubernetes.pod.name", pod), ("io.kubernetes.container.name", container)];
        let labels: Selector = labels.map(|(k, v)| (k.to_owned(), v.to_owned())).into();
        let mut found = remote.list_containers(labels).await.unwrap();
        found.sort_by_key(|c| std::cmp::Reverse(c.created_at));
        let command = ["sh", "-c", script].map(str::to_owned).to_vec();
        let done = remote.exec_sync(&found[0].id, command, 10).await.unwrap();
        kontiki_node_agent::cri::exec_output(&done)
    }

    pub async fn get_page(&self, ip: &str) -> String {
        let stream = TcpStream::connect((ip, 8080)).await.unwrap();
        let (code, page) = exchange(stream, "GET", "/", &[]).await;
        assert_eq!(code, 200);
        page
    }

    /// Sends a request to the agent as the API server. After a protocol upgrade, returns the stream's
    /// contents.
    pub async fn fetch(&self, path: &str, headers: &[(&str, &str)]) -> (u16, String) {
        exchange(self.connect(&self.client_tls).await, "GET", path, headers).await
    }

    pub async fn post(&self, path: &str) -> u16 {
        exchange(self.connect(&self.client_tls).await, "POST", path, &[]).await.0
    }

    pub async fn fetch_anonymously(&self, path: &str) -> u16 {
        exchange(self.connect(&self.anonymous_tls).await, "GET", path, &[]).await.0
    }

    /// Opens idle connections from a second address, until the agent refuses one or `count` are open.
    pub async fn hold_connections(
        &self,
        is_anonymous: bool,
        count: usize,
    ) -> Vec<tokio_rustls::client::TlsStream<TcpStream>> {
        let files = rustix::process::Resource::Nofile;
        let maximum = rustix::process::getrlimit(files).maximum;
        rustix::process::setrlimit(files, rustix::process::Rlimit { current: maximum, maximum }).unwrap();
        let tls = if is_anonymous { &self.anonymous_tls } else { &self.client_tls };
        let connector = tokio_rustls::TlsConnector::from(Arc::clone(tls));
        let port = self.agent.as_ref().unwrap().handle.server_port();
        let mut held = Vec::new();
        while held.len() < count {
            let socket = tokio::net::TcpSocket::new_v4().unwrap();
            socket.bind(([127, 0, 0, 2], 0).into()).unwrap();
            let stream = socket.connect(([127, 0, 0, 1], port).into()).await.unwrap();
            let name = ServerName::try_from("127.0.0.1").unwrap();
            let Ok(stream) = connector.connect(name, stream).await else { break };
            held.push(stream);
        }
        held
    }

    async fn connect(&self, tls: &Arc<rustls::ClientConfig>) -> tokio_rustls::client::TlsStream<TcpStream> {
        let port = self.agent.as_ref().unwrap().handle.server_port();
        let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        let name = ServerName::try_from("127.0.0.1").unwrap();
        tokio_rustls::TlsConnector::from(Arc::clone(tls)).connect(name, stream).await.unwrap()
    }

    pub fn is_mounted(&self, path: &str) -> bool {
        let path = self.path(path).to_string_lossy().into_owned();
        fs::read_to_string("/proc/self/mountinfo")
            .unwrap()
            .lines()
            .any(|line| line.split(' ').nth(4) == Some(path.as_str()))
    }

    /// Whether no containers, sandboxes, pod files or mounts remain.
    pub async fn is_empty(&self) -> bool {
        let remote = self.remote();
        let containers = remote.list_containers(Selector::new()).await.unwrap();
        let sandboxes = remote.list_sandboxes(Selector::new()).await.unwrap();
        let left = |dir: &str| fs::read_dir(self.path(dir)).unwrap().count();
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
        let pods = self.path("agent/pods").to_string_lossy().into_owned();
        containers.is_empty()
            && sandboxes.is_empty()
            && left("agent/pods") == 0
            && left("agent/logs/pods") == 0
            && !mounts.contains(&pods)
    }
}

async fn exchange<S>(stream: S, method: &str, path: &str, headers: &[(&str, &str)]) -> (u16, String)
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
{
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection.with_upgrades());
    let mut request = http::Request::builder().method(method).uri(path).header("host", "agent");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let mut response = sender.send_request(request.body(Empty::<Bytes>::new()).unwrap()).await.unwrap();
    let code = response.status().as_u16();
    if code == 101 {
        let mut upgraded = TokioIo::new(hyper::upgrade::on(&mut response).await.unwrap());
        let mut bytes = Vec::new();
        let all = upgraded.read_to_end(&mut bytes);
        // Ignore an abrupt close, because the output has already been read.
        let _ = tokio::time::timeout(Duration::from_secs(10), all).await;
        return (code, String::from_utf8_lossy(&bytes).into_owned());
    }
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (code, String::from_utf8_lossy(&body).into_owned())
}

fn create_certificates(dir: &Path) -> (Arc<rustls::ClientConfig>, Arc<rustls::ClientConfig>) {
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer};
    let ca_key = key_pair::generate().unwrap();
    let mut ca = CertificateParams::new(Vec::<String>::new()).unwrap();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.distinguished_name.push(DnType::CommonName, "test");
    let ca_pem = ca.self_signed(&ca_key).unwrap().pem();
    let issuer = Issuer::new(ca, ca_key);
    let server_key = key_pair::generate().unwrap();
    let server = CertificateParams::new(vec!["127.0.0.1".to_owned()])
        .unwrap()
        .signed_by(&server_key, &issuer)
        .unwrap();
    let client_key = key_pair::generate().unwrap();
    let mut client = CertificateParams::new(Vec::<String>::new()).unwrap();
    client.distinguished_name.push(DnType::CommonName, "kube-apiserver-kubelet-client");
    client.distinguished_name.push(DnType::OrganizationName, "system:masters");
    let client = client.signed_by(&client_key, &issuer).unwrap();
    fs::write(dir.join("ca.crt"), &ca_pem).unwrap();
    fs::write(dir.join("server.crt"), server.pem()).unwrap();
    fs::write(dir.join("server.key"), server_key.serialize_pem()).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca_pem.as_bytes()).unwrap()).unwrap();
    let builder = || {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = rustls::ClientConfig::builder_with_provider(provider);
        builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots.clone())
    };
    let certificate = CertificateDer::from_pem_slice(client.pem().as_bytes()).unwrap();
    let key = PrivateKeyDer::from_pem_slice(client_key.serialize_pem().as_bytes()).unwrap();
    let known = builder().with_client_auth_cert(vec![certificate], key).unwrap();
    (Arc::new(known), Arc::new(builder().with_no_client_auth()))
}
