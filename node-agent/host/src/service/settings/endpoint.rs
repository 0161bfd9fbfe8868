//! `/kontiki/v1/settings`, and its client.
//!
//! The settings choose the servers' authenticators, so no RBAC permission or admission webhook may reach them
//! (invariant C13). They are stored outside `/registry/`, and access depends only on the caller's own
//! groups. Parameters are in the query, so the audit log records them.

use std::sync::Arc;

use api::{
    GroupVersionResource, Reason, Status,
    identity::{NODE_TOKENS, NODES, SERVER_TOKENS},
    objects::Target,
};
use apiserver::endpoint::{Call, Query, Service, ServiceResponse};
use http::Method;
use kontiki::{
    Builder, async_trait,
    store::{
        self, KeyRange, Kv, Op, Revision, Txn,
        client::{Compare, Range},
    },
};
use registry::Registry;
use serde_json::{Value, json};

use super::{Error, State, Values, files, join_state, state::Report};
use crate::{
    config::{Config, Role, Scope},
    status::Access,
};

pub(super) const PATH: &str = "/kontiki/v1/settings";
/// The store key that holds the [`State`].
const KEY: &str = "/kontiki/settings";
/// Maximum number of attempts at a write. Servers that start together report at the same time.
const WRITE_ATTEMPTS_MAX: usize = 5;

/// Makes a server that runs with `values` serve the cluster's settings. It does so from its first request,
/// because a 404 tells a joining machine that there is nothing to inherit.
pub fn serve(server: Builder, values: Values) -> Builder {
    server.before_serving(move |name, api, store| {
        let Some(store) = store else { return };
        let registry = api.access().registry().clone();
        let endpoint = Endpoint { name: name.to_owned(), values: values.clone(), store, registry };
        api.access().serve("settings", Arc::new(endpoint));
    })
}

/// Returns the path for a joining machine. The request conflicts if a ready Node has the name `new_node`.
pub(super) fn path_for_joining(new_node: Option<String>) -> String {
    let Some(name) = new_node else { return PATH.to_owned() };
    let mut query = Query::default();
    query.push("newNode", name);
    format!("{PATH}?{}", query.encode())
}

pub(super) async fn get(config: &Config) -> Result<State, Error> {
    Ok(Access::of(config)?.request_any(Method::GET, PATH).await?)
}

/// Like [`get`], but also tries the servers known from joining. A server without a node knows no others.
pub(super) async fn get_from_any(config: &Config) -> Result<State, Error> {
    let (access, joined) = (Access::of(config)?, join_state(config, Role::Server));
    let mut outcome = access.request_any(Method::GET, PATH).await;
    for address in joined["cluster"]["servers"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        if outcome.is_err() {
            outcome = access.get(address, PATH).await;
        }
    }
    Ok(outcome?)
}

/// Starts `change` or, with the parameter `server`, ends that server's turn.
pub(super) async fn post(config: &Config, change: &Values, mut query: Query) -> Result<State, Error> {
    for (key, value) in change {
        query.push("set", format!("{key}={value}"));
    }
    Ok(Access::of(config)?.request_any(Method::POST, &format!("{PATH}?{}", query.encode())).await?)
}

struct Endpoint {
    name: String,
    values: Values,
    store: store::Handle,
    registry: Registry,
}

#[async_trait]
impl Service for Endpoint {
    async fn serve(&self, call: Call) -> Result<ServiceResponse, Status> {
        let is_in = |group: &str| {
            call.caller.impersonator.is_empty() && call.caller.groups.iter().any(|own| own == group)
        };
        let state = match call.method {
            Method::POST if is_in("system:masters") => self.update(Some(&call.query)).await?,
            Method::GET if is_in("system:masters") => self.update(None).await?,
            Method::GET if is_in(SERVER_TOKENS) => {
                self.check_new_node(&call.query).await?;
                published(self.update(None).await?)?
            }
            Method::GET if is_in(NODE_TOKENS) => for_nodes(published(self.update(None).await?)?),
            Method::GET if is_in(NODES) => for_nodes(self.read().await?.0),
            _ => return Err(Status::failure(Reason::Forbidden, "run `kontiki config` on a server")),
        };
        ServiceResponse::json(&state)
    }
}

impl Endpoint {
    /// A join token cannot read Nodes, so the server checks the name.
    async fn check_new_node(&self, query: &Query) -> Result<(), Status> {
        let Some(name) = query.get("newNode").filter(|name| api::names::is_dns_subdomain(name)) else {
            return Ok(());
        };
        let target = Target::new(GroupVersionResource::new("", "v1", "nodes"), "", name);
        let node = match self.registry.get(&target, "").await {
            Err(why) if why.is(Reason::NotFound) => return Ok(()),
            found => api::json::from_slice(&found?).map_err(Status::internal)?,
        };
        if client::nodes::is_ready(&node) {
            return Err(Status::failure(Reason::Conflict, format!("node {name} already exists")));
        }
        Ok(())
    }

    /// Refreshes this server's report, and applies a request. Reads refresh it too, so that a machine that
    /// joins immediately after this server's start inherits the current settings.
    async fn update(&self, request: Option<&Query>) -> Result<State, Status> {
        let values = self.values.clone();
        let report = tokio::task::spawn_blocking(|| Report { digests: files::digests(&values), values });
        let report = report.await.map_err(Status::internal)?;
        for _ in 0..WRITE_ATTEMPTS_MAX {
            let (old, revision) = self.read().await?;
            let members = self.store.members().list().await.map_err(unavailable)?;
            // A member has no name until its first start.
            let names: Vec<_> =
                members.into_iter().map(|one| one.name).filter(|name| !name.is_empty()).collect();
            let mut state = old.clone();
            state.enter_store(self.store.cluster_id());
            state.observe(&names, &self.name, &report);
            if let Some(query) = request {
                apply(&mut state, query)?;
            }
            if state != old {
                let txn = Txn {
                    compare: vec![Compare::mod_revision(KEY, revision)],
                    success: vec![Op::put(KEY, json!(state).to_string())],
                    ..Txn::default()
                };
                if !Kv::txn(&self.store, txn).await.map_err(unavailable)?.succeeded {
                    continue;
                }
            }
            return Ok(state);
        }
        Err(unavailable("the settings were updated concurrently: try again"))
    }

    async fn read(&self) -> Result<(State, Revision), Status> {
        let found = Kv::range(&self.store, Range::new(KeyRange::Key(KEY.into()))).await;
        let Some(found) = found.map_err(unavailable)?.kvs.pop() else { return Ok(Default::default()) };
        Ok((api::json::from_slice(&found.value).map_err(Status::internal)?, found.mod_revision))
    }
}

fn apply(state: &mut State, query: &Query) -> Result<(), Status> {
    let pairs = query.all("set").filter_map(|pair| pair.split_once('='));
    let change: Values = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
    let conflict = |message: String| Err(Status::failure(Reason::Conflict, message));
    if let Some(server) = query.get("server") {
        state.finish_turn(server, &change, query.get("failure"));
    } else if let Some(server) = state.turn().filter(|_| state.change != change) {
        return conflict(format!("another change is waiting for the server {server}"));
    } else if let Some((server, _)) = state.servers.iter().find(|(_, report)| report.is_none()) {
        return conflict(format!("the server {server} has not reported its settings: is it installed?"));
    } else {
        (state.change, state.failure) = (change, None);
    }
    Ok(())
}

/// Makes a joining machine retry until there are settings to inherit.
fn published(state: State) -> Result<State, Status> {
    if state.is_published() { Ok(state) } else { Err(unavailable(Error::Unpublished)) }
}

fn for_nodes(State { mut settings, .. }: State) -> State {
    settings.retain(|key, _| Scope::of(key) == Scope::Machines);
    State { settings, ..State::default() }
}

fn unavailable(why: impl ToString) -> Status {
    Status::unavailable(why.to_string())
}
