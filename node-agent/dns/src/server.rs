//! The DNS server. It has no API connection: it serves the data received from the agent, even after the agent
//! exits.

use std::{io, net::SocketAddr, path::PathBuf, sync::Arc};

use async_recursion::async_recursion as boxed;
use hickory_server::proto::rr::Name;
use tasks::TaskSet;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::UnixStream,
    sync::watch,
    task::JoinSet,
    time::sleep,
};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::{
    config::{Config, Invalid},
    forward::{Forwarder, Host},
    handler::{Configured, Handler},
    limits,
    listen::{self, Sockets},
    metrics::Metrics,
    table::Table,
    zone::Zone,
};

/// DNS server options.
#[derive(Clone, Debug)]
pub struct Options {
    /// The listen addresses, usually the node's cluster DNS address. Queries are never forwarded
    /// to them.
    pub listen: Vec<SocketAddr>,
    /// The cluster's domain, such as `cluster.local`.
    pub domain: String,
    /// The node's `resolv.conf`, whose servers resolve external names. Changes take effect within seconds.
    pub resolv_conf: PathBuf,
}

/// The cluster domain is not a valid DNS name.
#[derive(Debug, thiserror::Error)]
#[error("cluster domain {domain:?} is not a valid DNS name: {why}")]
pub struct Error {
    domain: String,
    why: String,
}

/// A DNS server.
pub struct Server {
    options: Options,
    handler: Arc<Handler>,
}

impl Server {
    /// Creates a server without cluster data. Fails if the domain is invalid.
    pub fn new(options: Options) -> Result<Self, Error> {
        let domain = Name::from_utf8(format!("{}.", options.domain.trim_end_matches('.')))
            .map_err(|why| Error { domain: options.domain.clone(), why: why.to_string() })?;
        let (zone, host) = (Zone { domain: domain.to_lowercase() }, Host::read(&options.resolv_conf));
        let configured = configured(&options, Config::default(), host.unwrap_or_default());
        let handler = Handler {
            zone,
            table: watch::Sender::new(Table::default()),
            configured: watch::Sender::new(configured),
            metrics: Metrics::new(),
        };
        Ok(Self { options, handler: Arc::new(handler) })
    }

    /// Applies updates from a [`Feed`](crate::Feed) until it disconnects.
    #[boxed]
    pub async fn follow(&self, agent: UnixStream) -> io::Result<()> {
        let (mut agent, mut line, mut data) = (BufReader::new(agent), Vec::new(), None);
        loop {
            line.clear();
            agent.read_until(b'\n', &mut line).await?;
            match line.strip_suffix(b"\n") {
                None => return Ok(()),
                Some([]) => {
                    let new = self.handler.table.borrow().config();
                    if data.as_ref() != Some(&new) {
                        self.configure(Config::read(&new));
                        data = Some(new);
                    }
                    self.handler
                        .table
                        .send_if_modified(|table| !std::mem::replace(&mut table.is_complete, true));
                    let mut metrics = String::new();
                    self.handler.metrics.write(&mut metrics);
                    let length = u32::try_from(metrics.len()).map_err(io::Error::other)?;
                    agent.write_all(&[&length.to_be_bytes()[..], metrics.as_bytes()].concat()).await?;
                }
                Some(line) => {
                    self.handler.table.send_if_modified(|table| {
                        if let Err(why) = table.apply(line) {
                            warn!(error = %why, "cluster DNS failed to parse an update from the agent");
                        }
                        false
                    });
                }
            }
        }
    }

    /// Waits for the initial snapshot. Until then, queries for cluster names get SERVFAIL.
    #[boxed]
    pub async fn wait_complete(&self) {
        // The sender lives in `self`, so this cannot fail.
        _ = self.handler.table.subscribe().wait_for(|table| table.is_complete).await;
    }

    /// Serves until shutdown, then drains in-flight queries. The sockets stay open.
    #[boxed]
    pub async fn serve(&self, sockets: &[Sockets], shutdown: CancellationToken) -> io::Result<()> {
        let (tasks, mut listeners) = (TaskSet::new(), JoinSet::new());
        for sockets in sockets {
            let ((udp, tcp), handler, tasks) = (sockets.register()?, self.handler.clone(), tasks.clone());
            listeners.spawn(async move {
                tokio::join!(listen::udp(udp, &handler, &tasks), listen::tcp(tcp, &handler, &tasks));
            });
        }
        info!(addresses = ?self.options.listen, "serving cluster DNS");
        shutdown.run_until_cancelled(self.follow_resolv_conf()).await;
        listeners.shutdown().await;
        // Ignore a drain timeout: only persistent TCP connections last that long, and their clients
        // reconnect.
        tasks.drain(limits::DRAIN_TIMEOUT).await;
        Ok(())
    }

    fn configure(&self, config: Result<Config, Invalid>) {
        let current = self.handler.configured.borrow().clone();
        match config {
            Ok(config) if config == current.config => {}
            Ok(config) => {
                info!(
                    stub_domains = config.stub_domains.len(),
                    autopath = config.autopath,
                    "cluster DNS was configured"
                );
                self.replace(config, current.host.clone());
            }
            Err(why) => {
                warn!(error = %why, "invalid ConfigMap kube-system/kube-dns; keeping the current DNS configuration")
            }
        }
    }

    /// Polls `resolv.conf` for changes. Never returns.
    async fn follow_resolv_conf(&self) {
        loop {
            sleep(limits::RESOLV_CONF_CHECK).await;
            let current = self.handler.configured.borrow().clone();
            if let Some(host) = Host::read(&self.options.resolv_conf).filter(|host| *host != current.host) {
                info!(servers = ?host.servers, "the node's name servers have changed");
                self.replace(current.config.clone(), host);
            }
        }
    }

    fn replace(&self, config: Config, host: Host) {
        self.handler.configured.send_replace(configured(&self.options, config, host));
    }
}

fn configured(options: &Options, config: Config, host: Host) -> Arc<Configured> {
    let forwarder = Forwarder::new(&config, &host, &options.listen);
    Arc::new(Configured { config, host, forwarder })
}
