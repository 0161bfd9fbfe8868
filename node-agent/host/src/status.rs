//! `kontiki status` on a server or a node. Probes each server directly, so it works while the API is down.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    path::Path,
    time::Duration,
};

use api::objects::{ListOptions, Scope};
use async_recursion::async_recursion as boxed;
pub use client::timers::PRESSURE_TRANSITION;
use client::{error::chain, typed};
use futures::future::join_all;
use http::{Method, Uri};
use k8s_openapi::api::core::v1;
use kontiki::store::clock::now_unix_ms;
use operations::{
    backup,
    http::{Client, Error},
    join::{
        LocalServer,
        server::{ServerSummary, Servers},
    },
    pki::Pki,
    upgrade::{Phase, Upgrade},
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{net::TcpStream, time::timeout};

use crate::{
    config::{Config, Role},
    local::{self, plan, process, state::Layout},
    service::{self, ProbeError, settings},
};

/// Timeout for one request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(6);
/// A readiness path that succeeds whenever the server is serving requests. It ignores a full store, because
/// recovering from that condition requires a running server.
pub(crate) const SERVING_PATH: &str = "/readyz?exclude=store-space";
/// Returns 500 if the server's store rejects writes because it is out of space.
pub(crate) const SPACE_PATH: &str = "/readyz/store-space";
/// Maximum number of Nodes to list. More might exceed the response size limit.
pub const NODES_MAX: usize = 500;
/// Maximum number of objects of any kind to list.
pub(crate) const OBJECTS_MAX: usize = NODES_MAX;

/// The status of a machine and its cluster.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    /// The processes of an installed machine, or of a cluster that `up` started.
    pub roles: Vec<Process>,
    /// The address of a server that is ready; `None` if there is none.
    pub api: Option<String>,
    /// The store's members or, if they cannot be listed, the servers known to this machine.
    pub servers: Vec<Server>,
    /// The virtual IP shared by the servers.
    pub virtual_ip: Option<IpAddr>,
    /// Whether a server responds at the virtual IP.
    pub virtual_ip_answers: bool,
    /// The first [`NODES_MAX`] Nodes; `None` if they could not be listed.
    pub nodes: Option<Vec<Node>>,
    /// Backup status of this machine's server.
    pub backup: Option<backup::Status>,
    /// Whether the backup location survives the loss of a machine, if that is known. Only on a server.
    pub has_remote_backups: Option<bool>,
    /// What the volume controller's checks found wrong with the backup location. Only on a server.
    pub backup_location_faults: Vec<String>,
    /// The local volumes and their backups. Only on a server.
    pub volumes: Vec<volume_backups::Summary>,
    /// The phase and status message of the current or last upgrade. Only on a server.
    pub upgrade: Option<(Phase, String)>,
    /// Deviations from the cluster-wide settings. Only on an installed machine.
    pub settings: Vec<settings::Difference>,
    /// Errors that occurred while collecting the status.
    pub errors: Vec<String>,
}

impl Status {
    /// Returns the name of a server's machine or, if that is unknown, the server's address.
    pub(crate) fn name_of<'a>(&'a self, Server { member, address, .. }: &'a Server) -> &'a str {
        let ip = address.parse::<SocketAddr>().ok().map(|it| it.ip()).filter(|ip| !ip.is_loopback());
        let node = self.nodes.iter().flatten().find(|node| ip.is_some_and(|ip| node.addresses.contains(&ip)));
        member.as_ref().map(|member| &member.name).or(node.map(|node| &node.name)).unwrap_or(address)
    }

    /// Describes what the loss of a machine would cost, if there is no remote backup location.
    pub fn loss_warning(&self) -> Option<String> {
        let servers = if self.servers.len() > 1 { "all servers" } else { "the server" };
        (self.has_remote_backups == Some(false)).then(|| {
            format!(
                "backups are not stored remotely. Losing a machine loses its local volumes, and losing \
                 {servers} loses the cluster. On installed servers, run `kontiki config set \
                 backup-location=LOCATION` with an S3 bucket or a network share."
            )
        })
    }
}

/// The server or the agent of this machine.
#[derive(Debug, Serialize)]
pub struct Process {
    /// Whether the process is the server or the agent.
    pub role: Role,
    /// The process ID, if running.
    pub pid: Option<u32>,
    /// The health check error, if the process is unhealthy.
    pub problem: Option<String>,
}

/// A server of the cluster.
#[derive(Debug, Serialize)]
pub struct Server {
    /// The server's store member, if the members could be listed.
    #[serde(flatten)]
    pub member: Option<ServerSummary>,
    /// The host and port of the server's API.
    pub address: String,
    /// The result of probing the server.
    pub state: State,
}

/// The result of probing a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum State {
    /// The server is serving requests.
    Ready,
    /// The server serves reads, but its store rejects writes because it is out of space.
    NoSpace,
    /// The server is running but reports that it is not ready.
    NotReady,
    /// The server's API responds, but its peer port is unreachable.
    PeerPortClosed,
    /// The server rejects this machine's certificate, or this machine rejects the server's.
    Untrusted(String),
    /// The server's or this machine's certificate is expired or not yet valid, according to the other side's
    /// clock.
    WrongClock(String),
    /// The server does not respond.
    Unreachable(String),
}

impl State {
    /// Returns whether the server is serving requests, possibly read-only.
    pub fn is_serving(&self) -> bool {
        matches!(self, Self::Ready | Self::NoSpace)
    }
}

/// A summary of a Node.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Node {
    /// The node name.
    pub name: String,
    /// Whether the node is ready.
    pub ready: bool,
    /// Why the node is not ready, if its agent has reported that.
    pub reason: Option<String>,
    /// The version of the node's agent.
    pub version: String,
    /// The port of the node's agent.
    pub agent_port: Option<u16>,
    /// The node's other conditions that are true, such as `DiskPressure`.
    pub pressures: Vec<String>,
    /// The local volumes whose data is missing on the node.
    pub missing_volumes: Vec<String>,
    /// The node's `InternalIP` addresses.
    pub addresses: Vec<IpAddr>,
    /// The node's pod CIDR in the primary IP family.
    pub pod_cidr: Option<ipnet::IpNet>,
}

impl Node {
    /// Returns the address of the node's agent.
    pub(crate) fn agent(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(*self.addresses.first()?, self.agent_port?))
    }
}

/// Returns the status of an installed machine and its cluster. Requires root.
#[boxed]
pub async fn of_machine(config: &Config) -> Status {
    let processes = config.roles().into_iter().map(|role| async move {
        let problem = service::health(config, role).await.err().map(|why| chain(&why));
        Process { role, problem, pid: service::pid(role) }
    });
    let server_dir = config.has(Role::Server).then(|| config.data_dir(Role::Server));
    let (roles, mut status) =
        tokio::join!(join_all(processes), collect_status(Access::of(config), server_dir.as_deref()));
    if let Some(api) = &status.api {
        match settings::differences(config, api).await {
            Ok(differences) => status.settings = differences,
            Err(why) => status.errors.push(format!("cannot read the cluster settings: {}", chain(&why))),
        }
    }
    // An agent may know the virtual IP as a server's address, but nobody holds it without a quorum.
    if status.api.is_none()
        && status.servers.len() > 1
        && let Some(shared) = settings::virtual_ip(config)
    {
        status.servers.retain(|server| !server.address.parse().is_ok_and(|at: SocketAddr| at.ip() == shared));
    }
    if let (None, Some(dir), Ok(effective)) =
        (status.has_remote_backups, server_dir, settings::effective(config))
    {
        let location = effective.text("backup-location");
        status.has_remote_backups = Some(location.is_some_and(|location| backup::is_remote(&location, &dir)));
    }
    Status { roles, ..status }
}

/// Returns the cluster status through a manually started server.
#[boxed]
pub async fn of_server(data_dir: &Path, port: Option<u16>) -> Status {
    collect_status(Access::of_server(data_dir, port), Some(data_dir)).await
}

/// Returns the status of a `kontiki up` cluster.
#[boxed]
pub async fn of_local(data_dir: &Path) -> Result<Status, local::Error> {
    let layout = Layout::new(data_dir);
    let cluster = layout.read()?;
    let servers = cluster.servers.iter().map(|server| (Role::Server, layout.server(&server.name)));
    let agents = cluster.agents.iter().map(|agent| (Role::Agent, layout.agent(&agent.name)));
    let roles = servers.chain(agents).map(|(role, dir)| local_process(role, &dir)).collect();
    let data_dirs = cluster.servers.iter().map(|server| layout.server(&server.name).join("data"));
    let newest_backup = data_dirs.max_by_key(|dir| Some(backup::status(dir).ok()??.last?.unix_ms));
    Ok(Status {
        roles,
        ..collect_status(Access::of_local(&layout, &cluster), newest_backup.as_deref()).await
    })
}

fn local_process(role: Role, dir: &Path) -> Process {
    let pid = process::running(dir);
    let problem = pid.is_none().then(|| {
        let (name, log) = (dir.file_name().unwrap_or_default().to_string_lossy(), process::log_tail(dir));
        format!(
            "the {role} {name} is not running; its log ends with: {}",
            log.lines().next_back().unwrap_or_default()
        )
    });
    Process { role, pid, problem }
}

/// Formats the age of a backup, such as `3h12m ago`.
pub fn age(backup: &backup::CompletedBackup) -> String {
    let Some(age_ms) = backup.age_ms(now_unix_ms()) else {
        return "before the clock was set back".to_owned();
    };
    let minutes = age_ms / 60_000;
    format!("{}h{:02}m ago", minutes / 60, minutes % 60)
}

#[boxed]
async fn collect_status(access: Result<Access, ProbeError>, server_dir: Option<&Path>) -> Status {
    let mut status = Status::default();
    match server_dir.map(backup::status) {
        Some(Ok(backup)) => status.backup = backup,
        Some(Err(why)) => status.errors.push(chain(&why)),
        None => {}
    }
    // The controller's verdict replaces this, but there is none before the first volume exists.
    status.has_remote_backups =
        status.backup.as_ref().zip(server_dir).map(|(backup, dir)| backup::is_remote(&backup.location, dir));
    let access = match access {
        Ok(access) => access,
        Err(why) => {
            status.errors.push(format!("this machine cannot query a server: {}", chain(&why)));
            return status;
        }
    };
    status.servers = join_all(access.known.iter().map(|address| access.server(address.clone(), None))).await;
    if let Some(port) = access.own_port {
        let queried = first_ready(&status.servers).unwrap_or_else(|| access.known[0].clone());
        if let Ok(members) = access.get::<Servers>(&queried, apiserver::membership::PATH).await {
            status.api = first_ready(&status.servers);
            let only = (members.servers.len() == 1).then_some(queried.as_str());
            let servers = members.servers.into_iter().map(|member| access.member(member, port, only));
            let shared = async {
                let Some(address) = members.virtual_ip else { return false };
                access.state(&SocketAddr::new(address, port).to_string()).await.is_serving()
            };
            (status.servers, status.virtual_ip_answers) = tokio::join!(join_all(servers), shared);
            status.virtual_ip = members.virtual_ip;
        }
    }
    status.api = status.api.take().or_else(|| first_ready(&status.servers));
    let Some(api) = status.api.clone() else { return status };
    match access.list(&api).await {
        Ok(nodes) => status.nodes = Some(nodes.into_iter().map(node).collect()),
        Err(why) => status.errors.push(format!("cannot list the Nodes: {why}")),
    }
    if access.own_port.is_some() {
        let read = async { Ok(Upgrade::find(&access.client.objects(&api).await?).await?) };
        match with_timeout(&api, read).await {
            Ok(found) => status.upgrade = found.map(|found| (found.status.phase, found.status.message)),
            Err(why) => status.errors.push(format!("cannot read the upgrade: {why}")),
        }
        let read = async { Ok(volume_backups::Report::read(&access.client.objects(&api).await?).await?) };
        match with_timeout(&api, read).await {
            Ok(report) => {
                status.has_remote_backups = report.is_remote.or(status.has_remote_backups);
                (status.volumes, status.backup_location_faults) = (report.volumes, report.location_faults);
            }
            Err(why) => status.errors.push(format!("cannot list the volumes: {why}")),
        }
    }
    status
}

fn first_ready(servers: &[Server]) -> Option<String> {
    let first = |state: State| servers.iter().find(|server| server.state == state);
    first(State::Ready).or_else(|| first(State::NoSpace)).map(|server| server.address.clone())
}

fn loopback(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

async fn with_timeout<T>(address: &str, request: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    timeout(RESPONSE_TIMEOUT, Box::pin(request)).await.unwrap_or_else(|_| Err(Error::timeout(address)))
}

fn node(object: v1::Node) -> Node {
    let missing_volumes = client::local_volumes::missing(&object).map(str::to_owned).collect();
    let status = object.status.unwrap_or_default();
    let unready = status.conditions.iter().flatten().find(|it| it.type_ == "Ready" && it.status == "False");
    let reason = unready.and_then(|condition| condition.message.clone());
    let conditions = status.conditions.into_iter().flatten().filter(|condition| condition.status == "True");
    let conditions: Vec<String> = conditions.map(|condition| condition.type_).collect();
    let internal = status.addresses.iter().flatten().filter(|address| address.type_ == "InternalIP");
    Node {
        name: object.metadata.name.unwrap_or_default(),
        ready: conditions.iter().any(|kind| kind == "Ready"),
        reason,
        version: status.node_info.map(|node| node.kubelet_version).unwrap_or_default(),
        agent_port: status.daemon_endpoints.and_then(|all| u16::try_from(all.kubelet_endpoint?.port).ok()),
        pressures: conditions.into_iter().filter(|kind| kind.ends_with("Pressure")).collect(),
        missing_volumes,
        addresses: internal.filter_map(|address| address.address.parse().ok()).collect(),
        pod_cidr: object.spec.and_then(|spec| spec.pod_cidr?.parse().ok()),
    }
}

/// This machine's credentials and its locally known server addresses.
pub(crate) struct Access {
    client: Client,
    /// On a server, the first address is its own.
    known: Vec<String>,
    /// The local server's API port. If set, the client has administrator credentials, and otherwise node
    /// credentials.
    own_port: Option<u16>,
    /// The API ports of the servers that `up` started, by peer URL.
    local_ports: BTreeMap<String, u16>,
}

impl Access {
    pub(crate) fn of(config: &Config) -> Result<Self, ProbeError> {
        let node = service::node_options(config);
        let mut access = if config.has(Role::Server) {
            Self::of_server(&config.data_dir(Role::Server), Some(config.api_port()))?
        } else {
            let options = service::node_options(config)?;
            Self {
                client: service::node_client(&options)?,
                known: Vec::new(),
                own_port: None,
                local_ports: BTreeMap::new(),
            }
        };
        // Skip the local server, which is already listed first.
        let own = node.as_ref().ok().zip(access.own_port);
        let own = own.map(|(options, port)| SocketAddr::new(options.address, port).to_string());
        for url in node.iter().flat_map(|options| &options.servers) {
            let address = url.trim_start_matches("https://").trim_end_matches('/').to_owned();
            if own.as_ref() != Some(&address) && !access.known.contains(&address) {
                access.known.push(address);
            }
        }
        Ok(access)
    }

    pub(crate) fn of_local(layout: &Layout, cluster: &plan::Cluster) -> Result<Self, ProbeError> {
        Ok(Self {
            known: cluster.servers.iter().map(|server| loopback(server.api_port)).collect(),
            local_ports: cluster.servers.iter().map(|server| (server.peer_url(), server.api_port)).collect(),
            ..Self::of_server(layout.root(), Some(cluster.api_port()))?
        })
    }

    fn of_server(data_dir: &Path, port: Option<u16>) -> Result<Self, ProbeError> {
        let own = LocalServer::address(data_dir, port);
        let pki = Pki::load(&LocalServer::pki_dir(data_dir))?;
        let tls = pki.client_tls("kontiki-status", &["system:masters"])?;
        let client = Client::new(&tls)?;
        Ok(Self {
            client,
            known: vec![own.to_string()],
            own_port: Some(own.port()),
            local_ports: BTreeMap::new(),
        })
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, address: &str, path: &str) -> Result<T, Error> {
        with_timeout(address, self.get_slowly(address, path)).await
    }

    /// Like [`Self::get`], but leaves the timeout to the caller.
    pub(crate) async fn get_slowly<T: DeserializeOwned>(
        &self,
        address: &str,
        path: &str,
    ) -> Result<T, Error> {
        self.client.request_json(Method::GET, address, path).await
    }

    /// Sends an idempotent request to the known servers in turn, until one of them accepts or refuses it.
    pub(crate) async fn request_any<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
    ) -> Result<T, Error> {
        let mut outcome = Err(Error::NoServer);
        for address in &self.known {
            outcome = with_timeout(address, self.client.request_json(method.clone(), address, path)).await;
            if matches!(outcome, Ok(_) | Err(Error::Refused { code: 409, .. })) {
                break;
            }
        }
        outcome
    }

    /// Lists the first [`OBJECTS_MAX`] objects of a kind, in all namespaces.
    pub(crate) async fn list<K: client::Object>(&self, address: &str) -> Result<Vec<K>, Error> {
        let scope = Scope { resource: typed::resource_of::<K>(), namespace: String::new() };
        let options = ListOptions { limit: OBJECTS_MAX as _, ..ListOptions::default() };
        let page = async { Ok(self.client.objects(address).await?.objects().list(&scope, &options).await?) };
        with_timeout(address, page).await?.items.iter().map(|item| Ok(typed::decode(item)?)).collect()
    }

    async fn state(&self, address: &str) -> State {
        let check =
            |path: &'static str| with_timeout(address, self.client.request_bytes(Method::GET, address, path));
        match check("/readyz").await {
            Ok(_) => State::Ready,
            Err(Error::Refused { code: 500, .. }) => match check(SPACE_PATH).await {
                Err(Error::Refused { code: 500, .. }) => State::NoSpace,
                Ok(_) | Err(_) => State::NotReady,
            },
            Err(Error::Refused { code: 401 | 403, message, .. }) => State::Untrusted(message),
            Err(Error::Refused { .. } | Error::Decode(_) | Error::NoServer) => State::NotReady,
            Err(Error::Untrusted { why, .. } | Error::Connection { why, .. })
                if operations::http::is_outside_validity(&*why) =>
            {
                State::WrongClock(chain(&*why))
            }
            Err(Error::Untrusted { why, .. } | Error::Tls(why)) => State::Untrusted(why.to_string()),
            Err(Error::Connection { why, .. }) if operations::http::is_tls_alert(&*why) => {
                State::Untrusted(chain(&*why))
            }
            Err(Error::Connection { why, .. }) => State::Unreachable(chain(&*why)),
        }
    }

    async fn server(&self, address: String, member: Option<ServerSummary>) -> Server {
        Server { state: self.state(&address).await, address, member }
    }

    /// Probes a member's API and peer ports. Servers on different machines use the same API port. A single
    /// server may listen only on loopback and have no peer listener, so it is probed at `only`, where it listed
    /// itself. That is another machine if a restore has replaced this one.
    async fn member(&self, member: ServerSummary, port: u16, only: Option<&str>) -> Server {
        let port = self.local_ports.get(&member.peer_url).copied().unwrap_or(port);
        let url = member.peer_url.parse::<Uri>().ok().filter(|_| only.is_none());
        let Some(peer) = url.as_ref().and_then(Uri::authority) else {
            return self.server(only.unwrap_or(self.known[0].as_str()).to_owned(), Some(member)).await;
        };
        let (mut server, connected) = tokio::join!(
            self.server(format!("{}:{port}", peer.host()), Some(member)),
            timeout(RESPONSE_TIMEOUT, TcpStream::connect(peer.as_str())),
        );
        if matches!(server.state, State::Ready | State::NotReady) && !matches!(connected, Ok(Ok(_))) {
            server.state = State::PeerPortClosed;
        }
        server
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_single_server_is_probed_where_it_responded() {
        let dir = tempfile::tempdir().unwrap();
        Pki::open(&LocalServer::pki_dir(dir.path())).unwrap();
        let access = Access::of_server(dir.path(), Some(1)).unwrap();
        let member = serde_json::json!({"name": "new", "peerUrl": "", "votes": true, "leads": true});
        let server = access.member(serde_json::from_value(member).unwrap(), 1, Some("127.0.0.2:1")).await;
        assert_eq!(server.address, "127.0.0.2:1");
    }
}
