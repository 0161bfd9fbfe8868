//! The identities and rights that a supervisor gives to plugins, as the authorizer sees them.

use std::sync::Arc;

use api::{
    GroupVersionResource,
    objects::{ListOptions, Scope},
};
use async_trait::async_trait;
use client::{
    Connection, Context, Identity, Leadership, Plugin, PluginError, Rights, Supervisor, grpc::Remote,
};
use registry::Caller;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::harness::{Cluster, DEADLINE};

/// What it asks to list, as namespace and resource.
const LISTS: [(&str, &str); 4] = [("", "configmaps"), ("default", "secrets"), ("", "secrets"), ("", "pods")];
/// The status of each of these.
const ANSWERS: [u16; 4] = [200, 200, 403, 403];

/// Reports the answers to its very first requests.
struct Lister {
    identity: Identity,
    leadership: Leadership,
    answers: mpsc::Sender<Vec<u16>>,
}

#[async_trait]
impl Plugin for Lister {
    fn name(&self) -> &str {
        "lister"
    }

    fn rights(&self) -> Rights {
        let list = |resource: &str| Rights::new().allow(&["list"], "", &[resource]);
        list("configmaps").in_namespace("default", list("secrets"))
    }

    fn identity(&self) -> Identity {
        self.identity.clone()
    }

    fn leadership(&self) -> Leadership {
        self.leadership.clone()
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        let mut answers = Vec::new();
        for (namespace, resource) in LISTS {
            let resource = GroupVersionResource::new("", "v1", resource);
            let scope = Scope { resource, namespace: namespace.to_owned() };
            let listed = context.client.objects().list(&scope, &ListOptions::default()).await;
            answers.push(listed.map_or_else(|status| status.code, |_| 200));
        }
        Ok(self.answers.send(answers).await?)
    }
}

async fn answers(supervisor: Supervisor, identity: Identity, leadership: Leadership) -> Vec<u16> {
    let (answers, mut received) = mpsc::channel(1);
    let running = supervisor.plugin(Lister { identity, leadership, answers }).run(CancellationToken::new());
    tokio::select! {
        ended = running => panic!("the supervisor ended: {ended:?}"),
        answers = tokio::time::timeout(DEADLINE, received.recv()) => answers.unwrap().unwrap(),
    }
}

#[tokio::test]
async fn a_plugin_has_just_its_declared_rights_from_its_first_request() {
    let cluster = Cluster::start().await;
    let api = cluster.handle.clone();
    let supervisor = Supervisor::new("test", Arc::new(cluster.remote())).identities(move |who: &Identity| {
        let caller = Caller { user: who.name().to_owned(), groups: who.groups(), ..Caller::default() };
        Ok(Connection::in_memory(api.local_channel(caller)))
    });
    assert_eq!(answers(supervisor, Identity::plugin("lister"), Leadership::Elected).await, ANSWERS);
}

#[tokio::test]
async fn the_controller_manager_can_give_controllers_their_identities_by_impersonation() {
    const USER: &str = "system:kube-controller-manager";
    let cluster = Cluster::start().await;
    let own = Remote::from_channel(cluster.channel_as(USER, &[]));
    let granter = Identity::service_account("kube-system", "kontiki-plugin-supervisor");
    let supervisor = Supervisor::new("test", Arc::new(own.impersonating(granter.name(), &granter.groups())));
    let supervisor = supervisor.identities(move |who: &Identity| {
        let remote =
            if who.name() == USER { own.clone() } else { own.impersonating(who.name(), &who.groups()) };
        Ok(Connection::new(Arc::new(remote)))
    });
    let group = Leadership::Group("kube-controller-manager".to_owned());
    assert_eq!(answers(supervisor, Identity::service_account("kube-system", "lister"), group).await, ANSWERS);
}
