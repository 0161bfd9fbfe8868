//! Hosts the cluster set plugins on this server.

use std::{net::SocketAddr, sync::Arc};

use api::objects::Objects;
use apiserver::pki::endorsed;
use client::{Monitor, Plugin, PluginError, grpc::Remote};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use registry::Caller;
use tokio_util::sync::CancellationToken;

use crate::{
    Options,
    plugins::{self, Hosting},
};

/// Returns a future that runs the multicluster plugins while the cluster is in a cluster set, until `stop` is
/// canceled. `port` is the API port.
pub(crate) fn host(
    options: &Options,
    port: u16,
    api: &apiserver::Handle,
    hosting: Hosting,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    let api_url =
        format!("https://{}", SocketAddr::new(options.virtual_ip.unwrap_or(options.advertise), port));
    let (health, console_url) = (Arc::new(Health::default()), options.console_origin());
    api.add_report(health.clone());
    let server = Server { api: api.clone(), hosting, health, api_url, console_url };
    multicluster::run(Arc::new(server), multicluster::parts(), stop)
}

struct Server {
    api: apiserver::Handle,
    hosting: Hosting,
    health: Arc<Health>,
    api_url: String,
    console_url: Option<String>,
}

impl multicluster::Server for Server {
    fn connect(&self, user: &str, groups: &[String]) -> Arc<dyn Objects> {
        let caller = Caller { user: user.to_owned(), groups: groups.to_vec(), ..Caller::default() };
        Arc::new(Remote::from_channel(self.api.local_channel(caller)))
    }

    fn connect_as_server(&self) -> Arc<dyn Objects> {
        Arc::new(Remote::from_channel(self.api.local_channel(Caller::server())))
    }

    fn supervise(
        &self,
        plugins: Vec<Arc<dyn Plugin>>,
        stop: CancellationToken,
    ) -> Result<BoxFuture<'static, ()>, PluginError> {
        let (running, report) = plugins::host(plugins, &self.api, self.hosting.clone(), stop)?;
        *self.health.0.lock() = report.monitor;
        let health = self.health.clone();
        Ok(Box::pin(async move {
            running.await;
            *health.0.lock() = Monitor::default();
        }))
    }

    fn api_url(&self) -> String {
        self.api_url.clone()
    }

    fn console_url(&self) -> Option<String> {
        self.console_url.clone()
    }

    fn endorsed(&self, announced: &str, trusted: &str, cross: &str) -> Option<String> {
        endorsed(announced, trusted, cross)
    }
}

/// Reports the currently running plugins at `/metrics` and `/healthz/plugins`.
#[derive(Default)]
struct Health(Mutex<Monitor>);

impl apiserver::Report for Health {
    fn metrics(&self, text: &mut String) {
        let mut all = String::new();
        self.0.lock().write_metrics(&mut all);
        // Omit the `kontiki_plugin_*` metric families. The server's other plugins already export them, and a
        // family may appear only once per response.
        text.extend(all.split_inclusive('\n').filter(|line| !line.contains("kontiki_plugin_")));
    }

    fn health(&self) -> Vec<(String, api::Health)> {
        self.0.lock().health()
    }
}

#[cfg(test)]
mod tests;
