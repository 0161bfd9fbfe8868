//! `kontiki envtest`: replacements for the binaries that controller-runtime's envtest starts.
//!
//! ```text
//!   go test ──► $KUBEBUILDER_ASSETS/etcd            ──► kontiki envtest -- etcd FLAGS             an in-memory store
//!           └─► $KUBEBUILDER_ASSETS/kube-apiserver  ──► kontiki envtest -- kube-apiserver FLAGS   an API server on that store
//! ```
//!
//! envtest runs each binary with `--help` to discover optional flags, starts it, polls `/health` or
//! `/healthz`, and finally sends SIGTERM. It generates the serving certificate and the client CA itself.

mod assets;
mod flags;

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _},
    path::PathBuf,
};

use apiserver::Pem;
use futures::FutureExt as _;
use kontiki::{CancellationToken, Cidrs, Component, ControlPlane, program, store, testing};
use operations::{files, pki::Pki};

use self::flags::Flags;
use crate::ephemeral;

/// An error from writing the envtest assets or running a server.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// There is no default location for the assets.
    #[error("neither XDG_CACHE_HOME nor HOME is set; pass --cache-dir")]
    NoCacheDirectory,
    /// The command names a binary that has no replacement.
    #[error("expected etcd or kube-apiserver, not {0:?}")]
    UnknownBinary(String),
    /// A required flag is absent.
    #[error("--{0} is required")]
    MissingFlag(&'static str),
    /// A flag's value cannot be parsed. Contains the flag name and the value.
    #[error("invalid value for --{0}: {1:?}")]
    InvalidFlag(&'static str, String),
    /// A file could not be read or written.
    #[error(transparent)]
    File(#[from] kontiki::FileError),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] store::Error),
    /// The API server failed.
    #[error(transparent)]
    Cluster(#[from] testing::Error),
    /// The runtime could not be started.
    #[error(transparent)]
    Program(#[from] program::Error),
}

/// Print a directory for KUBEBUILDER_ASSETS, to run Go tests that use envtest.
///
/// Use it as `KUBEBUILDER_ASSETS=$(kontiki envtest) go test ./...`. The directory holds replacements for etcd
/// and kube-apiserver, which keep their state in memory and exit with the test process.
#[derive(clap::Args)]
pub struct Envtest {
    /// Also run the built-in controllers and the scheduler
    #[arg(long)]
    with_controllers: bool,
    /// Number of simulated nodes, on which pods become ready but nothing runs; implies --with-controllers
    #[arg(long, value_name = "N", default_value_t = 0)]
    simulated_nodes: u32,
    /// Parent of the printed directory [default: ~/.cache/kontiki/envtest]
    #[arg(long, value_name = "DIR")]
    cache_dir: Option<PathBuf>,
    /// The binary to act as, and its flags
    #[arg(last = true, hide = true)]
    command: Vec<String>,
}

impl Envtest {
    /// Writes the assets and prints their directory or, when invoked by an asset script, acts as etcd or
    /// kube-apiserver.
    pub fn run(self) -> Result<(), Error> {
        let Some((binary, arguments)) = self.command.split_first() else {
            let controllers = if self.with_controllers { " --with-controllers" } else { "" };
            let options = format!("--simulated-nodes={}{controllers}", self.simulated_nodes);
            println!("{}", assets::install(self.cache_dir, &options)?.display());
            return Ok(());
        };
        let flags = Flags::parse(arguments);
        if flags.has("help") || flags.has("version") {
            println!("kontiki {} as {binary}; see `kontiki help envtest`", env!("CARGO_PKG_VERSION"));
            return Ok(());
        }
        let serving = match binary.as_str() {
            "etcd" => etcd(flags).boxed_local(),
            "kube-apiserver" => self.api_server(flags).boxed_local(),
            _ => return Err(Error::UnknownBinary(binary.clone())),
        };
        ephemeral::run_as_child("warn", serving)?
    }

    async fn api_server(&self, mut flags: Flags) -> Result<(), Error> {
        let ip: IpAddr = flags.take("bind-address")?.unwrap_or(Ipv4Addr::LOCALHOST.into());
        let address = SocketAddr::new(ip, flags.require("secure-port")?);
        let directory: PathBuf = flags.take("cert-dir")?.unwrap_or_default();
        let certificate = flags.take("tls-cert-file")?.unwrap_or_else(|| directory.join("apiserver.crt"));
        let key = flags.take("tls-private-key-file")?.unwrap_or_else(|| directory.join("apiserver.key"));
        let mut keys = Pki::create().map_err(testing::Error::from)?;
        if let Some(path) = flags.take::<PathBuf>("client-ca-file")? {
            keys = keys.trusting(&String::from_utf8_lossy(&files::read(&path)?));
        }
        let options = server_options(&mut flags, self.with_controllers || self.simulated_nodes > 0)?;
        flags.warn_about_unused();
        let server = ControlPlane::builder().options(options).keys(keys);
        let pair = (Pem::Path(certificate), Pem::Path(key));
        Ok(testing::serve_envtest(server, pair, self.simulated_nodes, address).await?)
    }
}

fn server_options(flags: &mut Flags, has_controllers: bool) -> Result<kontiki::Options, Error> {
    let mut options = kontiki::Options::default();
    (options.controllers, options.scheduler) = (has_controllers, has_controllers);
    // Tests written for kube-apiserver expect no default StorageClass or IngressClass, and no DNS Service.
    options.disable = vec![
        Component::LocalStorage,
        Component::Ingress,
        Component::Dns,
        Component::LoadBalancer,
        Component::History,
        Component::Monitoring,
        Component::Console,
    ];
    options.etcd_servers = flags.take_list("etcd-servers");
    options.disabled_admission_plugins = flags.take_list("disable-admission-plugins");
    for name in flags.take_list("enable-admission-plugins") {
        match name.as_str() {
            "AlwaysPullImages" | "DenyServiceExternalIPs" => options.enabled_admission_plugins.push(name),
            _ => tracing::warn!("the admission plugin {name} is enabled by default, or not implemented"),
        }
    }
    if let Some(services) = flags.take::<Cidrs>("service-cluster-ip-range")? {
        options.service_cidr = services;
        if services.iter().count() > 1 {
            options.cluster_cidr = "10.244.0.0/16,fd00:10:244::/56".parse().expect("the CIDRs are valid");
        }
    }
    options.token_auth_file = flags.take("token-auth-file")?;
    options.authentication_config = flags.take("authentication-config")?;
    options.authorization_config = flags.take("authorization-config")?;
    options.audit.policy_file = flags.take("audit-policy-file")?;
    options.audit.log_path = flags.take("audit-log-path")?;
    Ok(options)
}

async fn etcd(mut flags: Flags) -> Result<(), Error> {
    const LISTEN: &str = "listen-client-urls";
    let url: String = flags.require(LISTEN)?;
    let address = url
        .strip_prefix("http://")
        .and_then(|rest| rest.trim_end_matches('/').to_socket_addrs().ok()?.next());
    let mut options = store::Options::in_memory();
    options.listen_client.push(address.ok_or(Error::InvalidFlag(LISTEN, url))?);
    options.client_urls = flags.take_list("advertise-client-urls");
    flags.warn_about_unused();
    Ok(store::Server::start(options).await?.run(CancellationToken::new()).await?)
}
