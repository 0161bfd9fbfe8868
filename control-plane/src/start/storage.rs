//! A server's backing store: an embedded member or an external etcd.

use std::{collections::BTreeMap, sync::Arc};

use apiserver::pki::Issued;
use client::timers;
use operations::{
    certificates::{CertificateRole, Files, client_tls},
    lineage::Start,
    pki::Pki,
};
use registry::{VersionSource, encryption::Encryption};
use store_client::{
    Kv,
    remote::{self, RemoteKv},
};
use tasks::TaskSet;
use tokio::runtime::{Builder, Runtime};
use tonic::service::Routes;

use super::{Mode, Plan};
use crate::{
    Error,
    limits::{BLOCKING_THREAD_KEEP_ALIVE, STORE_THREADS},
    threads::Threads,
};

// The store and the registry have no options for these timers.
const _: () = {
    use registry::limits::{FRESHNESS_TICK, STALE_TICKS};
    use store::limits::{REQUEST_WORK_MS, SPACE_CHECK_INTERVAL};
    let request_ms = REQUEST_WORK_MS as u128 + 2 * timers::STORE_ELECTION_TIMEOUT.as_millis();
    assert!(timers::STORE_REQUEST_TIMEOUT.as_millis() == request_ms);
    assert!(timers::STORE_SPACE_CHECK.as_millis() == SPACE_CHECK_INTERVAL.as_millis());
    assert!(timers::STALE_CHECK.as_millis() == FRESHNESS_TICK.as_millis());
    assert!(timers::STALE_AFTER.as_millis() == FRESHNESS_TICK.as_millis() * STALE_TICKS as u128);
};

/// The store that backs the API.
pub(super) enum Backend {
    /// A member in this process, with its etcd API and its Raft transport.
    Embedded { member: store::Handle, client_routes: Routes, peer_routes: Routes },
    /// The servers in `etcd_servers`.
    External(RemoteKv),
}

impl Backend {
    pub(super) fn kv(&self) -> Arc<dyn Kv> {
        match self {
            Self::Embedded { member, .. } => Arc::new(member.clone()),
            Self::External(remote) => Arc::new(remote.clone()),
        }
    }

    pub(super) fn member(&self) -> Option<&store::Handle> {
        if let Self::Embedded { member, .. } = self { Some(member) } else { None }
    }

    /// The embedded member, if it has a data directory.
    pub(super) fn on_disk(&self, mode: &Mode) -> Option<&store::Handle> {
        self.member().filter(|_| !mode.is_in_memory())
    }

    pub(super) fn client_routes(&self) -> Option<Routes> {
        if let Self::Embedded { client_routes, .. } = self { Some(client_routes.clone()) } else { None }
    }

    pub(super) fn peer_routes(&self) -> Option<Routes> {
        if let Self::Embedded { peer_routes, .. } = self { Some(peer_routes.clone()) } else { None }
    }

    pub(super) fn remote(&self) -> Option<RemoteKv> {
        if let Self::External(remote) = self { Some(remote.clone()) } else { None }
    }
}

/// Starts the embedded member, or connects to the external store. Also returns the source of the emulated
/// Kubernetes version. With an external etcd, there is no version emulation.
pub(super) async fn start(
    plan: &mut Plan,
    tasks: &TaskSet<Error>,
) -> Result<(Backend, VersionSource), Error> {
    if !plan.options.etcd_servers.is_empty() {
        return Ok((Backend::External(connect(plan)?), VersionSource::default()));
    }
    let threads = Threads(Vec::from_iter(member_runtime(plan)?));
    let server = start_member(plan, tasks, threads.0.first()).await?;
    let (member, version) = (server.handle(), operations::upgrade::emulation::source(&server));
    let (peer_routes, client_routes) = (server.peer_routes(), server.client_routes());
    let running = server.run(tasks.stop_signal().clone());
    tasks.spawn_essential("the store", async move {
        let _threads = threads;
        Ok(running.await?)
    });
    Ok((Backend::Embedded { member, client_routes, peer_routes }, version))
}

/// Creates threads for a member that can have peers. On the API server's threads, Raft's messages would wait
/// behind the reconnects of thousands of nodes, and the resulting elections would cause more reconnects.
fn member_runtime(plan: &Plan) -> Result<Option<Runtime>, Error> {
    let is_needed = plan.mode.has_own_threads() && plan.options.listen_peer.is_some();
    let build = || {
        Builder::new_multi_thread()
            .worker_threads(STORE_THREADS)
            .thread_name("store")
            .thread_keep_alive(BLOCKING_THREAD_KEEP_ALIVE)
            .enable_all()
            .build()
    };
    is_needed.then(build).transpose().map_err(Error::Threads)
}

async fn start_member(
    plan: &mut Plan,
    tasks: &TaskSet<Error>,
    runtime: Option<&Runtime>,
) -> Result<store::Server, Error> {
    let options = member_options(plan)?;
    let started = match (&plan.mode, plan.peer_listener.take()) {
        (Mode::Hosted(host), _) => {
            let options = options.configure(|it| {
                it.peer_tls = None;
                it.client_tls = None;
            });
            store::Server::start_with(options, store::Listeners::default(), host.store.clone())
        }
        (_, Some(listener)) => {
            store::Server::start_on(options, store::Listeners::new(vec![listener], Vec::new()))
        }
        (Mode::Fixture(dependencies), None) => {
            let listeners = store::Listeners::bind(&options)?;
            store::Server::start_with(options, listeners, dependencies.clone())
        }
        (Mode::Persistent | Mode::InMemory, None) => store::Server::start(options),
    };
    let has_no_store = matches!(plan.start, Start::Join(_));
    // The member spawns its tasks on the runtime that starts it.
    let started = match runtime {
        Some(runtime) => {
            let starting = {
                let _entered = runtime.enter();
                // The set waits for this task, so a start that times out releases the data directory.
                tasks.spawn_owned("start of the store", started)
            };
            starting.await.map_err(|_| Error::Ended("the store"))?
        }
        None => started.await,
    };
    started.map_err(|why| match why {
        store::Error::Join { .. } if has_no_store => Error::NoStore(why),
        why => why.into(),
    })
}

fn member_options(plan: &Plan) -> Result<store::Options, Error> {
    let Plan { options, pki, mode, .. } = plan;
    let data_dir = options.data_dir.join("store");
    let mut store = match options.peers.as_slice() {
        [] => store::Options::single(data_dir).configure(|it| it.name = options.name.clone()),
        peers => {
            let members: BTreeMap<_, _> =
                peers.iter().map(|peer| (peer.name.clone(), peer.url.clone())).collect();
            store::Options::member(&options.name, data_dir, members)
        }
    };
    if options.peers.is_empty() {
        store.peer_url = options.operations().peer_url().unwrap_or(store.peer_url);
        store.members = BTreeMap::from([(options.name.clone(), store.peer_url.clone())]);
    }
    if let Start::Resume(peers) | Start::Join(peers) = &plan.start
        && (options.listen_peer.is_some() || mode.is_hosted())
    {
        // The options list only the members that existed at this server's first start, so add those that
        // joined later.
        let later: Vec<_> =
            peers.iter().filter(|url| store.members.values().all(|known| known != *url)).collect();
        store.members.extend(later.into_iter().map(|url| (url.clone(), url.clone())));
    }
    if options.has_joined || plan.start != Start::Found {
        store.cluster_state = store::ClusterState::Existing;
    }
    let tls = if mode.is_in_memory() {
        let Issued { certificate: cert_pem, key: key_pem } =
            CertificateRole::Members.create(&options.operations(), pki)?;
        let mut tls = store::Tls::default();
        (tls.cert_pem, tls.key_pem, tls.ca_pem) = (cert_pem, key_pem, Some(pki.store_ca().to_owned()));
        tls
    } else {
        let Files { certificate: cert, key } = CertificateRole::Members.issue(&options.operations(), pki)?;
        let ca = Some(Pki::store_ca_path(&options.authorities()));
        store::Tls::from_files(store::TlsFiles::new(cert, key, ca))?
    };
    store.heartbeat_interval_ms = timers::STORE_HEARTBEAT.as_millis() as u64;
    store.election_timeout_ms = timers::STORE_ELECTION_TIMEOUT.as_millis() as u64;
    store.in_memory = mode.is_in_memory();
    // The servers of an in-memory cluster start together, so they need not ask for their predecessors.
    store.replace_damaged = !store.in_memory;
    let history = options.history()?;
    store.history_retention = history.store_retention();
    let usual = if history.enabled { crate::limits::HISTORY_WINDOW_S } else { store.history_window_s };
    store.history_window_s = options.history_window_s()?.unwrap_or(usual);
    store.upgrade_delay_s = options.upgrade_delay_s()?.unwrap_or(store.upgrade_delay_s);
    store.upgrade_hold_file = options.upgrades.then(operations::upgrade::pending_file);
    store.cluster_token = options.cluster_token.clone();
    store.listen_peer = options.listen_peer.into_iter().collect();
    store.listen_client = options.listen_etcd.into_iter().collect();
    store.client_urls = options.listen_etcd.iter().map(|address| format!("https://{address}")).collect();
    store.client_tls = Some(tls.clone());
    store.peer_tls = Some(tls);
    Ok(store)
}

/// Creates a client for the store at `etcd_servers`.
fn connect(plan: &Plan) -> Result<RemoteKv, Error> {
    let Plan { options, pki, mode, .. } = plan;
    let identity = if mode.is_in_memory() {
        let Issued { certificate, key } = CertificateRole::Store.create(&options.operations(), pki)?;
        (certificate, key)
    } else {
        CertificateRole::Store.issue(&options.operations(), pki)?.read()?
    };
    let options =
        remote::Options::new(&options.etcd_servers).configure(|it| it.tls = Some(client_tls(pki, identity)));
    RemoteKv::new(options).map_err(|why| Error::Options(format!("etcdServers: {why}")))
}

/// Loads the encryption-at-rest configuration.
pub(super) fn encryption(plan: &Plan) -> Result<Encryption, Error> {
    let (options, connect) = (&plan.options, Box::new(apiserver::key_service::connect));
    Ok(match &options.encryption_provider_config {
        Some(path) => Encryption::open(path, connect)?,
        // Nothing is persisted, so no encryption is needed.
        None if plan.mode.is_in_memory() && options.pki_dir.is_none() => Encryption::default(),
        None => Encryption::open(&Pki::encryption_path(&options.authorities()), connect)?,
    })
}
