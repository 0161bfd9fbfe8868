//! Keeps the stored hub configuration up to date as servers change and the CA is rotated.

use std::sync::Arc;

use api::protected;
use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, Queue,
    driver::{After, Reconcile},
};
use k8s_openapi::api::core::v1::ConfigMap;

use crate::{
    Member, Server,
    cluster_info::{self, ClusterInfo},
    limits::HUB_TIMEOUT,
    membership::{HubAccess, Membership},
    names::CLUSTER_CA,
};

struct Controller {
    client: Client,
    server: Arc<dyn Server>,
    cluster_info: Informer<ConfigMap>,
    cluster_ca: Informer<ConfigMap>,
}

pub(super) fn start(context: &Context, member: &Member, server: Arc<dyn Server>) {
    let queue = Queue::<()>::default();
    let watch = |(namespace, name): (&str, &str)| {
        let informer: Informer<ConfigMap> = member.hub_informers.select(crate::by_name(namespace, name));
        let queue = queue.clone();
        informer.on_change(move |_| queue.add(()));
        informer
    };
    let (cluster_info, cluster_ca) =
        (watch((cluster_info::NAMESPACE, cluster_info::NAME)), watch(CLUSTER_CA));
    let controller = Controller { client: context.client.clone(), server, cluster_info, cluster_ca };
    context.controller_with_queue("clusterset-hub-access", queue).run(controller);
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ();

    async fn reconcile(&self, (): &()) -> Result<After, Error> {
        let stored = Membership::read(&self.client).await?.and_then(|membership| membership.hub);
        let Some(stored) = stored else { return Ok(After::Change) };
        let current = self.current(stored.clone())?;
        for candidate in candidates(&stored, &current) {
            if Box::pin(reaches_hub(&candidate)).await {
                let is_complete = candidate == current;
                let change = |membership: &mut Membership| {
                    if let Some(hub) = &mut membership.hub {
                        (hub.servers, hub.ca) = (candidate.servers, candidate.ca);
                    }
                };
                Membership::update(&self.client, change).await?;
                return Ok(if is_complete { After::Change } else { After::Delay(HUB_TIMEOUT) });
            }
        }
        Ok(if current == stored { After::Change } else { After::Delay(HUB_TIMEOUT) })
    }
}

/// Returns the hub connection settings to try, in order. An incorrect server list must not block a CA update,
/// and vice versa.
fn candidates(stored: &HubAccess, current: &HubAccess) -> Vec<HubAccess> {
    let only_ca = HubAccess { servers: stored.servers.clone(), ..current.clone() };
    let only_servers = HubAccess { ca: stored.ca.clone(), ..current.clone() };
    let mut all = vec![current.clone(), only_ca, only_servers];
    all.retain(|candidate| candidate != stored);
    all.dedup();
    all
}

/// Checks that the hub is reachable with a configuration before that configuration is stored. If an unusable
/// configuration were stored, the member could never fetch a corrected one (invariant C10).
async fn reaches_hub(access: &HubAccess) -> bool {
    let Ok(hub) = access.client() else { return false };
    tokio::time::timeout(HUB_TIMEOUT, ClusterInfo::read(&hub)).await.is_ok_and(|read| read.is_ok())
}

impl Controller {
    fn current(&self, mut access: HubAccess) -> Result<HubAccess, Error> {
        if let Some(map) =
            self.cluster_info.protected(&protected::CLUSTER_INFO).filter(|_| access.follows_servers)
        {
            let published = ClusterInfo::of(&map)?.urls();
            if !published.is_empty() {
                access.servers = published;
            }
        }
        if let Some(data) =
            self.cluster_ca.protected(&protected::CLUSTER_CA).as_ref().and_then(|map| map.data.as_ref())
        {
            let text = |key: &str| data.get(key).map_or("", String::as_str);
            // Accept a new CA only if the current CA has cross-signed it, so that write access to the
            // ConfigMap is not enough to take over members.
            if let Some(ca) = self.server.endorsed(text("ca.crt"), &access.ca, text("cross.crt")) {
                access.ca = ca;
            }
        }
        Ok(access)
    }
}
