//! The surroundings of one instance of the program: its sandbox, command line, environment and network.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
};

use http_client::{BoxError, relay::Relay};
use operations::pki::Pki;
use tokio::{
    net::{TcpListener, TcpSocket, TcpStream},
    process::Command,
    task::JoinSet,
};

use super::{
    limits::{CONNECTIONS_MAX, RELAY_BUFFER_BYTES},
    listener::Endpoint,
    pod::{Environment, Files},
    process,
    replica::free_port,
    sandbox::Sandbox,
};

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Some clients, such as Kopf, use these names and port 443 instead of the environment.
const API_HOSTNAMES: &str = "kubernetes.default.svc kubernetes.default.svc.cluster.local";

/// What one replica gets in every run.
pub(super) struct Template {
    pub(super) name: String,
    pub(super) namespace: String,
    /// The command line, with its placeholders.
    pub(super) arguments: Vec<String>,
    pub(super) environment: Environment,
    pub(super) files: Files,
    /// The paths that the user's command line names, which no volume may hide.
    pub(super) needed: Vec<PathBuf>,
    /// The port of the API in a sandbox.
    pub(super) api_port: u16,
}

pub(super) struct Instance {
    pub(super) arguments: Vec<String>,
    environment: Environment,
    kubeconfig: PathBuf,
    sandbox: Option<Sandbox>,
    webhook_port: u16,
}

impl Instance {
    /// Prepares an instance, and serves `endpoint` to it until `tasks` is dropped. `directory` is the run's,
    /// and contains the webhook certificate.
    pub(super) async fn new(
        template: &Template,
        is_isolated: bool,
        endpoint: Arc<Endpoint>,
        pki: &Pki,
        directory: &Path,
        tasks: &mut JoinSet<()>,
    ) -> Result<Arc<Self>, BoxError> {
        let Template { name, api_port, .. } = template;
        let kubeconfig = directory.join(format!("{name}.kubeconfig"));
        let (mut environment, mut sandbox, mut listener) = (template.environment.clone(), None, None);
        if is_isolated {
            let files = template.files_with_credentials(pki.ca());
            let started = sandbox.insert(
                Sandbox::start(&directory.join(format!("{name}.root")), name, &files, &template.needed)
                    .await?,
            );
            let socket = started.socket().await?;
            socket.bind((Ipv4Addr::LOCALHOST, *api_port).into())?;
            listener = Some(socket.listen(CONNECTIONS_MAX as u32)?);
            environment.insert("KUBERNETES_SERVICE_HOST".into(), Ipv4Addr::LOCALHOST.to_string());
            environment.insert("KUBERNETES_SERVICE_PORT".into(), api_port.to_string());
            environment.insert("HOSTNAME".into(), name.clone());
        }
        endpoint.listen(listener, pki, &kubeconfig, tasks).await?;
        let webhook_port = free_port()?;
        let expand = |argument: &String| {
            let mut argument = argument
                .replace("{kubeconfig}", &kubeconfig.to_string_lossy())
                .replace("{webhook-port}", &webhook_port.to_string())
                .replace("{webhook-certs}", &directory.to_string_lossy());
            while argument.contains("{port}") {
                argument = argument.replacen("{port}", &free_port()?.to_string(), 1);
            }
            Ok(argument)
        };
        let arguments = template.arguments.iter().map(expand).collect::<io::Result<_>>()?;
        Ok(Arc::new(Self { arguments, environment, kubeconfig, sandbox, webhook_port }))
    }

    pub(super) fn command(&self) -> Command {
        let mut command = match &self.sandbox {
            Some(sandbox) => sandbox.command(&self.arguments),
            None => process::command(&self.arguments),
        };
        process::configure(&mut command, &self.kubeconfig, &self.environment);
        command
    }

    async fn connect(&self, port: Option<u16>) -> io::Result<TcpStream> {
        let socket = match &self.sandbox {
            Some(sandbox) => sandbox.socket().await?,
            None => TcpSocket::new_v4()?,
        };
        socket.connect(SocketAddr::from((Ipv4Addr::LOCALHOST, port.unwrap_or(self.webhook_port)))).await
    }
}

impl Template {
    fn files_with_credentials(&self, ca: &str) -> Files {
        let hosts = format!("127.0.0.1 localhost {} {API_HOSTNAMES}\n::1 localhost\n", self.name);
        let mut files = self.files.clone();
        files.insert("/etc/hosts".into(), Some(hosts.into()));
        // The token needs no secrecy, because only the sandbox can reach the endpoint that accepts it.
        for (name, content) in [("token", "chaos"), ("ca.crt", ca), ("namespace", &self.namespace)] {
            files.insert(Path::new(SERVICE_ACCOUNT).join(name), Some(content.into()));
        }
        files
    }
}

/// Relays each connection to the first instance that listens on `port`, or else on its `{webhook-port}`.
pub(super) async fn relay(listener: TcpListener, port: Option<u16>, instances: Vec<Arc<Instance>>) {
    let mut connections = JoinSet::new();
    while let Ok((mut client, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        if connections.len() >= CONNECTIONS_MAX {
            continue;
        }
        for instance in &instances {
            let Ok(mut backend) = instance.connect(port).await else { continue };
            _ = (client.set_nodelay(true), backend.set_nodelay(true));
            connections
                .spawn(async move { Relay::new(RELAY_BUFFER_BYTES).run(&mut client, &mut backend).await });
            break;
        }
    }
}
