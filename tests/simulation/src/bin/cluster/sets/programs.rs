//! The processes beside each cluster's server: its placement controller, and a model of its scheduler and
//! nodes.

use std::sync::Arc;
use std::time::Duration;

use api::objects::{Objects, PatchType, WriteOptions};
use client::{Client, Context, Informers, Plugin, PluginError};
use futures::future::BoxFuture;
use kontiki::simulation::engine::server;
use multicluster::{Clusters, Hub, Member, Part, names, placement::Placements};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::limits::POLL_MS;
use super::objects::{self, PODS};
use super::{HUB, NAMES};

/// Why pods do not run in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// All containers crash.
    Broken,
    /// No pod of the Deployment can be scheduled.
    Full,
}

/// The cluster that is in trouble, if any.
pub type Troubled = Arc<Mutex<Option<(usize, Trouble)>>>;

/// Runs a cluster's side of workload placement.
pub async fn place(cluster: usize) {
    let (hub, name, stop) = (server::client([HUB]), NAMES[cluster].to_owned(), CancellationToken::new());
    let context = Context::new(server::client([cluster]), &name, stop.clone());
    let started = if cluster == HUB {
        let clusters = Clusters::new(&context.informers);
        Placements.run_hub(context.clone(), Hub { name, clusters, server: Arc::new(Admission(hub)) }).await
    } else {
        let hub_informers = Informers::new(hub.clone(), stop);
        let (namespace, clusters) = (names::namespace_of(&name), Clusters::new(&hub_informers));
        let member =
            Member { name, namespace, is_hub: false, hub: Client::new(hub), hub_informers, clusters };
        Placements.run_member(context.clone(), member).await
    };
    started.expect("starting the controllers cannot fail");
    std::future::pending::<()>().await;
}

/// Writes the status of a cluster's pods. Failed requests are repeated in the next round.
pub async fn run_pods(cluster: usize, troubled: Troubled) {
    let (server, options) = (server::client([cluster]), WriteOptions::default());
    loop {
        tokio::time::sleep(Duration::from_millis(POLL_MS)).await;
        let trouble = troubled.lock().filter(|(at, _)| *at == cluster).map(|(_, trouble)| trouble);
        for pod in objects::list(&*server, &PODS.named("")).await.unwrap_or_default() {
            let status = status_of(&pod, trouble);
            if pod["status"]["message"] != status["message"] {
                let target = PODS.named(api::meta::name(&pod)).subresource("status");
                let patch = json!({"status": status}).to_string();
                _ = server.patch(&target, PatchType::Merge, patch.into(), &options).await;
            }
        }
    }
}

fn status_of(pod: &Value, trouble: Option<Trouble>) -> Value {
    let trouble =
        trouble.filter(|one| *one == Trouble::Broken || api::meta::label(pod, "app") == Some("web"));
    let condition = |kind: &str, holds: bool, reason: &str| {
        let status = if holds { "True" } else { "False" };
        json!({"type": kind, "status": status, "reason": reason, "lastTransitionTime": client::clock::time()})
    };
    let scheduled = match trouble {
        Some(Trouble::Full) => condition("PodScheduled", false, "Unschedulable"),
        Some(Trouble::Broken) | None => condition("PodScheduled", true, "Scheduled"),
    };
    let waiting = json!({"name": "main", "image": "app", "imageID": "", "ready": false, "restartCount": 0,
        "state": {"waiting": {"reason": "CrashLoopBackOff"}}});
    let containers = Vec::from_iter((trouble == Some(Trouble::Broken)).then_some(waiting));
    json!({"phase": "Running", "message": format!("{trouble:?}"), "containerStatuses": containers,
        "conditions": [scheduled, condition("Ready", trouble.is_none(), "Simulated")]})
}

/// The hub's server, as far as placement uses it: for dry runs. They run as the administrator, because
/// simulated hosts are identified by their address.
struct Admission(Arc<dyn Objects>);

impl multicluster::Server for Admission {
    fn connect(&self, _user: &str, _groups: &[String]) -> Arc<dyn Objects> {
        self.0.clone()
    }

    fn connect_as_server(&self) -> Arc<dyn Objects> {
        self.0.clone()
    }

    fn supervise(
        &self,
        _plugins: Vec<Arc<dyn Plugin>>,
        _stop: CancellationToken,
    ) -> Result<BoxFuture<'static, ()>, PluginError> {
        Err("the simulation starts the controllers itself".into())
    }

    fn api_url(&self) -> String {
        String::new()
    }

    fn console_url(&self) -> Option<String> {
        None
    }

    fn endorsed(&self, _announced: &str, _trusted: &str, _cross: &str) -> Option<String> {
        None
    }
}
