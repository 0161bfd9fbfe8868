//! The web console of a Kontiki cluster: its port, its sessions, and what its pages need beyond the Kubernetes API.
//!
//! ```text
//! kontiki console ── API port ── POST /kontiki/v1/console ──> code ─┐
//!                                                                   │ in the URL, behind `#`
//! browser ── console's port ─┬─ files (web/)                        │
//!                            ├─ /console/v1/session <───────────────┘ or a code of an OpenID provider
//!                            └─ session ─> credential ─> API server ─┬─ resources, logs, exec, the past
//!                                                                    └─ /kontiki/v1/{table,search,overview}
//! ```
//!
//! # A request
//!
//! The console has no rights and no identity. A session keeps the certificate or token that its user signed in with, and each request
//! is handed to the API server with it, where it is authenticated, authorized and audited like any other. So a session ends when its
//! credential expires or is revoked, and after 12 hours at the latest. Sessions are in the store, and work on all servers.
//!
//! # Invariants
//!
//! * Without a session only the files and the sign-in are served. A session takes two secrets: a cookie, which scripts cannot read,
//!   and a token, which other ports of the same host cannot read.
//! * `Host` is a name of the server's certificate, and `Origin` is the console's own, on WebSockets too.
//! * Only the files can run scripts on this origin. Proxies are refused, and answers of the API have inert media types.
//! * A session cannot get a code, and so cannot prolong itself.
//! * S8: the bounds are in `limits`. Tables hold memory only while somebody looks at them.
//!
//! # Not here
//!
//! Refresh tokens: a session by OpenID Connect ends with its ID token. Tables of aggregated APIs. A certificate other than the server's.

mod codes;
mod files;
mod headers;
mod limits;
mod listener;
mod oidc;
pub mod overview;
mod search;
mod sessions;
mod site;
mod table;
mod threads;
mod view;
mod words;

use std::{net::SocketAddr, sync::Arc};

use apiserver::frontend::Frontend;
use futures::{FutureExt as _, future::BoxFuture};
use store_client::Kv;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::{
    codes::Codes, files::Pages, oidc::Oidc, search::Search, sessions::Sessions, site::Site, table::Tables,
    threads::Threads,
};
pub use self::{files::Files, oidc::OidcOptions};

/// The usual port of the console.
pub const PORT: u16 = api::listeners::CONSOLE.port;

/// The method and path of each request that the console's port answers itself. Other requests are for files or for the API server.
pub fn routes() -> impl Iterator<Item = (&'static str, &'static str)> {
    site::ROUTES.into_iter().map(|(method, path, _)| (method, path))
}

/// What a console is started with.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The name of this server, which the pages show.
    pub server: String,
    /// Where the pages are served. Without it, or without `files`, no port is opened.
    pub listen: Option<SocketAddr>,
    /// The pages.
    pub files: Option<Files>,
    /// Sign-in by OpenID Connect, besides that by a code.
    pub oidc: Option<OidcOptions>,
    /// The id of the store's cluster. Sessions of another id, such as those in a restored backup, do not count.
    pub cluster_id: u64,
}

/// Adds the console's paths to an API server, and gives the task that serves its port until `stop`. `kv` is the store below that server.
pub fn start(
    options: Options,
    server: &apiserver::Handle,
    kv: Arc<dyn Kv>,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    let Options { server: name, listen, files, oidc, cluster_id } = options;
    let (access, threads, sessions) = (server.access(), Threads::new(), Sessions { kv, cluster_id });
    let port = watch::Sender::new(match (listen, &files) {
        (None, _) => Err("this server has no address for the console: see --console-listen"),
        (_, None) => Err("this server was built without Node.js, and has no console"),
        (Some(address), Some(_)) => Ok(address.port()),
    });
    let tables = Arc::new(Tables::new(access.clone(), threads.clone()));
    access.serve("table", tables.clone());
    access.serve("search", Arc::new(Search::new(access.clone(), threads)));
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
