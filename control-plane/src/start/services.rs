//! Starts the services built on the API server's [`endpoint`](apiserver::endpoint): history, monitoring and
//! the console. Each is a cargo feature and a [`Component`] that can be disabled.

use super::Wiring;
use crate::{Component, Error};

pub(super) fn start(wiring: &Wiring<'_>) -> Result<(), Error> {
    let is_enabled = |component| !wiring.plan.options.disable.contains(&component);
    // Node and volume metrics. They stay empty if monitoring is disabled.
    #[cfg(feature = "monitoring")]
    let charts = monitoring::charts::Charts::default();
    #[cfg(feature = "history")]
    if is_enabled(Component::History) {
        history::serve(&wiring.api.access());
    }
    #[cfg(feature = "monitoring")]
    if is_enabled(Component::Monitoring) {
        start_monitoring(wiring, &charts)?;
    }
    #[cfg(feature = "console")]
    if is_enabled(Component::Console) {
        super::overview::serve(
            wiring,
            #[cfg(feature = "monitoring")]
            charts,
        );
        start_console(wiring);
    }
    Ok(())
}

#[cfg(feature = "monitoring")]
fn start_monitoring(wiring: &Wiring<'_>, charts: &monitoring::charts::Charts) -> Result<(), Error> {
    use monitoring::{prometheus::Alerts, state};

    let (super::Plan { options, mode, .. }, access) = (wiring.plan, wiring.api.access());
    let location = options.prometheus.as_deref().map(str::parse).transpose().map_err(Error::options)?;
    let prometheus = monitoring::Prometheus::new(access.clone(), location);
    access.serve(state::PATH, std::sync::Arc::new(state::State::new(access.clone())));
    access.serve("logs", std::sync::Arc::new(monitoring::logs::Logs::new(access.clone())));
    access.serve("alerts", std::sync::Arc::new(Alerts(prometheus.clone())));
    charts.serve(&access, prometheus);
    if !mode.is_hosted() {
        let file = (!mode.is_in_memory()).then(|| options.data_dir.join("charts"));
        let sampling = charts.clone().run(access.clone(), file, wiring.stop());
        wiring.tasks.spawn_essential_infallible("the charts", sampling);
    }
    Ok(())
}

#[cfg(feature = "console")]
fn start_console(wiring: &Wiring<'_>) {
    let own = &wiring.plan.options;
    let oidc = own.console_oidc_client_id.clone().map(|client_id| console::OidcOptions {
        client_id,
        client_secret_file: own.console_oidc_client_secret_file.clone(),
        scopes: own.console_oidc_scopes.clone(),
    });
    let options = console::Options {
        server: own.name.clone(),
        listen: own.console_listen.filter(|_| !wiring.plan.mode.is_hosted()),
        files: own.console_files.clone(),
        oidc,
        cluster_id: wiring.backend.member().map_or(0, store::Handle::cluster_id),
    };
    let serving = console::start(options, &wiring.api, wiring.backend.kv(), wiring.stop());
    wiring.tasks.spawn_essential_infallible("the console", serving);
}
