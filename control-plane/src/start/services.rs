//! Starts the services built on the API server's [`endpoint`](apiserver::endpoint): history, monitoring and
//! the console. Each is a cargo feature and a [`Component`](crate::Component) that can be disabled.

use apiserver::endpoint::Access;

use crate::{Error, Options};

/// The components of a server that is bound but not yet serving.
pub(crate) struct Wiring<'a> {
    pub(crate) options: &'a Options,
    #[cfg(feature = "console")]
    pub(crate) api: &'a apiserver::Handle,
    pub(crate) access: Access,
    /// The embedded store member, or `None` with an external store.
    #[cfg(feature = "console")]
    pub(crate) member: Option<store::Handle>,
    /// The store that backs the API.
    #[cfg(feature = "console")]
    pub(crate) kv: std::sync::Arc<dyn store_client::Kv>,
    /// The server's tasks. If one exits before their stop signal is canceled, the server stops.
    #[cfg(any(feature = "monitoring", feature = "console"))]
    pub(crate) tasks: &'a tasks::TaskSet<crate::Error>,
    /// Whether the server has no data directory.
    #[cfg(any(feature = "monitoring", feature = "console"))]
    pub(crate) in_memory: bool,
    /// Whether the embedder supplies the connections, as in a simulation. Such a server opens no sockets.
    #[cfg(any(feature = "monitoring", feature = "console"))]
    pub(crate) is_hosted: bool,
    /// Node and volume metrics. Empty if monitoring is disabled.
    #[cfg(feature = "monitoring")]
    pub(crate) charts: monitoring::charts::Charts,
}

pub(crate) fn start(wiring: &mut Wiring<'_>) -> Result<(), Error> {
    #[cfg(feature = "history")]
    if !wiring.options.disable.contains(&crate::Component::History) {
        history::serve(&wiring.access);
    }
    #[cfg(feature = "monitoring")]
    if !wiring.options.disable.contains(&crate::Component::Monitoring) {
        start_monitoring(wiring)?;
    }
    #[cfg(feature = "console")]
    if !wiring.options.disable.contains(&crate::Component::Console) {
        super::overview::serve(wiring);
        start_console(wiring);
    }
    Ok(())
}

#[cfg(feature = "monitoring")]
fn start_monitoring(wiring: &mut Wiring<'_>) -> Result<(), Error> {
    use monitoring::{prometheus::Alerts, state};

    let location =
        wiring.options.prometheus.as_deref().map(str::parse).transpose().map_err(Error::options)?;
    let prometheus = monitoring::Prometheus::new(wiring.access.clone(), location);
    wiring.access.serve(state::PATH, std::sync::Arc::new(state::State::new(wiring.access.clone())));
    wiring.access.serve("logs", std::sync::Arc::new(monitoring::logs::Logs::new(wiring.access.clone())));
    wiring.access.serve("alerts", std::sync::Arc::new(Alerts(prometheus.clone())));
    let charts = wiring.charts.clone();
    charts.serve(&wiring.access, prometheus);
    if !wiring.is_hosted {
        let file = (!wiring.in_memory).then(|| wiring.options.data_dir.join("charts"));
        let sampling = charts.clone().run(wiring.access.clone(), file, wiring.tasks.stop_signal().clone());
        wiring.tasks.spawn_essential_infallible("the charts", sampling);
    }
    Ok(())
}

#[cfg(feature = "console")]
fn start_console(wiring: &mut Wiring<'_>) {
    let own = wiring.options;
    let oidc = own.console_oidc_client_id.clone().map(|client_id| console::OidcOptions {
        client_id,
        client_secret_file: own.console_oidc_client_secret_file.clone(),
        scopes: own.console_oidc_scopes.clone(),
    });
    let options = console::Options {
        server: own.name.clone(),
        listen: own.console_listen.filter(|_| !wiring.is_hosted),
        files: own.console_files.clone(),
        oidc,
        cluster_id: wiring.member.as_ref().map_or(0, store::Handle::cluster_id),
    };
    let serving = console::start(options, wiring.api, wiring.kv.clone(), wiring.tasks.stop_signal().clone());
    wiring.tasks.spawn_essential_infallible("the console", serving);
}
