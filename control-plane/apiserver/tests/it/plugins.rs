//! Tests that the authorizer enforces the identities and permissions that a supervisor gives to plugins.

use std::sync::Arc;

use api::{
    GroupVersionResource,
    objects::{ListOptions, Scope},
};
use async_trait::async_trait;
use client::{
    Connection, Context, Identity, Leadership, Permissions, Plugin, PluginError, Supervisor, grpc::Remote,
};
use registry::Caller;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::harness::{Cluster, DEADLINE};

/// The list requests that the test plugin makes, as namespace and resource.
const LISTS: [(&str, &str); 4] = [("", "configmaps"), ("default", "secrets"), ("", "secrets"), ("", "pods")];
/// The expected status code for each entry of [`LISTS`].
const STATUS_CODES: [u16; 4] = [200, 200, 403, 403];

/// A plugin that reports the status codes of its first requests.
struct Lister {
    identity: Identity,
    leadership: Leadership,
    status_codes: mpsc::Sender<Vec<u16>>,
}

#[async_trait]
impl Plugin for Lister {
    fn name(&self) -> &str {
        "lister"
    }

    fn permissions(&self) -> Permissions {
        let list = |resource: &str| Permissions::new().allow(&["list"], "", &[resource]);
        list("configmaps").in_namespace("default", list("secrets"))
    }

    fn identity(&self) -> Identity {
        self.identity.clone()
    }

    fn leadership(&self) -> Leadership {
        self.leadership.clone()
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        let mut status_codes = Vec::new();
        for (namespace, resource) in LISTS {
            let resource = GroupVersionResource::new("", "v1", resource);
            let scope = Scope { resource, namespace: namespace.to_owned() };
            let listed = context.client.objects().list(&scope, &ListOptions::default()).await;
            status_codes.push(listed.map_or_else(|status| status.code, |_| 200));
        }
        Ok(self.status_codes.send(status_codes).await?)
    }
}

async fn status_codes(supervisor: Supervisor, identity: Identity, leadership: Leadership) -> Vec<u16> {
    let (status_codes, mut received) = mpsc::channel(1);
    let running =
        supervisor.plugin(Lister { identity, leadership, status_codes }).run(CancellationToken::new());
    tokio::select! {
        ended = running => panic!("the supervisor ended: {ended:?}"),
        status_codes = tokio::time::timeout(DEADLINE, received.recv()) => status_codes.unwrap().unwrap(),
    }
}

#[tokio::test]
async fn a_plugin_has_only_its_declared_permissions_from_its_first_request() {
    let cluster = Cluster::start().await;
    let api = cluster.handle.clone();
    let supervisor =
        Supervisor::new("test", Arc::new(cluster.remote())).identities(move |identity: &Identity| {
            let caller =
                Caller { user: identity.name().to_owned(), groups: identity.groups(), ..Caller::default() };
            Ok(Connection::in_memory(api.local_channel(caller)))
        });
    assert_eq!(status_codes(supervisor, Identity::plugin("lister"), Leadership::Elected).await, STATUS_CODES);
}

#[tokio::test]
async fn the_controller_manager_can_give_controllers_their_identities_by_impersonation() {
    const USER: &str = "system:kube-controller-manager";
    let cluster = Cluster::start().await;
    let own = Remote::from_channel(cluster.channel_as(USER, &[]));
    let granter = Identity::service_account("kube-system", "kontiki-plugin-supervisor");
    let supervisor = Supervisor::new("test", Arc::new(own.impersonating(granter.name(), &granter.groups())));
    let supervisor = supervisor.identities(move |identity: &Identity| {
        let remote = if identity.name() == USER {
            own.clone()
        } else {
            own.impersonating(identity.name(), &identity.groups())
        };
        Ok(Connection::new(Arc::new(remote)))
    });
    let group = Leadership::Group("kube-controller-manager".to_owned());
    assert_eq!(
        status_codes(supervisor, Identity::service_account("kube-system", "lister"), group).await,
        STATUS_CODES
    );
}
