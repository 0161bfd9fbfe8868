//! The Kontiki web console: its listener, its sessions, and the endpoints that the UI needs in addition to
//! the Kubernetes API.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! ```text
//! kontiki console ── API port ── POST /kontiki/v1/console ──> code ─┐
//!                                                                   │ in the URL fragment
//! browser ─── console port ──┬─ files (web/)                        │
//!                            ├─ /console/v1/session <───────────────┘ or an OIDC authorization code
//!                            └─ session ─> credential ─> API server ─┬─ resources, logs, exec, history
//!                                                                    └─ /kontiki/v1/{table,search,overview,yaml}
//! ```
//!
//! # Request handling
//!
//! The console has no identity or permissions of its own. A session stores the certificate or token that the
//! user signed in with. Each request is forwarded with that credential to the API server, which
//! authenticates, authorizes and audits it as usual. A session therefore ends when its credential expires or
//! is revoked, or after at most 12 hours. Sessions are persisted in the store and are valid on all servers.
//!
//! # Invariants
//!
//! * Without a session, only static files and sign-in are available. A session requires two secrets: a
//!   cookie, which scripts cannot read, and a token, which other ports on the same host cannot read.
//! * `Host` must match the server certificate, and `Origin` must be the console's origin, including for
//!   WebSockets.
//! * Only static files can run scripts on this origin. Proxy requests are rejected, and API responses have
//!   non-executable media types.
//! * A session cannot obtain a sign-in code, so it cannot extend itself.
//! * All resource use is bounded by the constants in `limits` (invariant S8). The UI's resource tables use
//!   server memory only while they are being viewed.
//!
//! # Not supported
//!
//! The console does not support refresh tokens (an OpenID Connect session expires with its ID token), tables
//! for aggregated APIs, or a serving certificate other than the API server's.

mod codes;
mod files;
mod headers;
mod limits;
mod listener;
mod oidc;
pub mod overview;
mod search;
mod search_terms;
mod sessions;
mod site;
mod table;
mod threads;
mod view;
mod yaml;

use std::{net::SocketAddr, sync::Arc};

use apiserver::frontend::Frontend;
use futures::{FutureExt as _, future::BoxFuture};
use store_client::Kv;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::{
    codes::Codes, files::Pages, oidc::Oidc, search::Search, sessions::Sessions, site::Site, table::Tables,
    threads::Threads, yaml::Yaml,
};
pub use self::{files::Files, oidc::OidcOptions};

/// The default console port.
pub const PORT: u16 = api::listeners::CONSOLE.port;

/// Returns the method and path of each route that the console handles itself. Other requests go to the static
/// files or the API server.
pub fn routes() -> impl Iterator<Item = (&'static str, &'static str)> {
    site::ROUTES.into_iter().map(|(method, path, _)| (method, path))
}

/// Console configuration.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The name of this server, shown in the UI.
    pub server: String,
    /// The listen address. No port is opened if this or `files` is `None`.
    pub listen: Option<SocketAddr>,
    /// The static files of the UI.
    pub files: Option<Files>,
    /// Enables OpenID Connect sign-in in addition to sign-in codes.
    pub oidc: Option<OidcOptions>,
    /// The store's cluster ID. Sessions with a different ID, such as those in a restored backup, are invalid.
    pub cluster_id: u64,
}

/// Registers the console's endpoints with an API server and returns the task that serves the console port
/// until `stop` is canceled. `kv` is the API server's backing store.
pub fn start(
    options: Options,
    server: &apiserver::Handle,
    kv: Arc<dyn Kv>,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    let Options { server: name, listen, files, oidc, cluster_id } = options;
    let (access, threads, sessions) = (server.access(), Threads::new(), Sessions { kv, cluster_id });
    let port = watch::Sender::new(match (listen, &files) {
        (None, _) => Err("this server has no console listen address: see --console-listen"),
        (_, None) => Err("this server was built without Node.js, and has no console"),
        (Some(address), Some(_)) => Ok(address.port()),
    });
    let tables = Arc::new(Tables::new(access.clone(), threads.clone()));
    access.serve("table", tables.clone());
    access.serve("search", Arc::new(Search::new(access.clone(), threads)));
    access.serve("yaml", Arc::new(Yaml { threads: Threads::new() }));
    access.serve("console", Arc::new(Codes { sessions: sessions.clone(), port: port.subscribe() }));

    let (frontend, ending) = (Frontend::new(server.clone()), stop.clone());
    let listening = async move {
        let (Some(address), Some(files)) = (listen, files) else { return };
        let (pages, oidc) = (Pages::new(files), oidc.map(Oidc::new));
        let site = Site { frontend, sessions, pages, oidc, threads: Threads::new(), server: name };
        let socket = listener::bind(address).await;
        if let Ok(bound) = socket.local_addr() {
            port.send_modify(|port| *port = Ok(bound.port()));
        }
        listener::accept(socket, Arc::new(site), &ending).await;
    };
    async move {
        stop.run_until_cancelled(futures::future::join(listening, tables.sweep())).await;
    }
    .boxed()
}
