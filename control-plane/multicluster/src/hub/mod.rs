//! The hub's membership controllers. They admit clusters, create their namespaces, monitor their health, and
//! clean up after removal.
//!
//! A cluster is a member as long as it has a ClusterProfile. Deleting the profile revokes the member's
//! credential and deletes its namespace.

pub(crate) mod access;
mod admission;
mod credential;
mod health;
mod members;
mod nodes;
mod status;

use async_trait::async_trait;
use client::{
    Context, Informer, Leadership, Permissions, Plugin, PluginError, Queue, informer::Selection, refs,
};
use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{Namespace, Secret},
};

use self::members::{Controller, Task};
use crate::{
    ClusterProfile, HubResource, cluster_info,
    names::{ELECTION, LEAVING_LABEL, MEMBER, MEMBER_LABEL, NAMESPACE, member_of},
    request,
};

/// The hub's plugin.
pub(crate) struct Members {
    /// The hub's name in the cluster set.
    pub(crate) name: String,
    /// The hub resources that members use, across all cluster set features.
    pub(crate) resources: Vec<HubResource>,
}

#[async_trait]
impl Plugin for Members {
    fn name(&self) -> &str {
        "clusterset-membership-hub"
    }

    fn permissions(&self) -> Permissions {
        let (rbac, apply) = ("rbac.authorization.k8s.io", ["create", "patch"]);
        let profiles =
            Permissions::new().read::<ClusterProfile>().write::<ClusterProfile>().status::<ClusterProfile>();
        let info = Permissions::new().allow_named(&["get"], "", &["configmaps"], &[cluster_info::NAME]);
        Permissions::new()
            .read::<Namespace>()
            .write::<Namespace>()
            .read::<Lease>()
            .read::<crate::network::ClusterNetwork>()
            .allow_named(&apply, "coordination.k8s.io", &["leases"], &[MEMBER])
            .allow_named(&apply, "", &["resourcequotas"], &[MEMBER])
            .allow_named(&apply, rbac, &["rolebindings"], &[MEMBER])
            .allow_named(&["bind"], rbac, &["clusterroles"], &[access::OWN_ROLE])
            .in_namespace(NAMESPACE, profiles)
            .in_namespace(cluster_info::NAMESPACE, info)
            .in_namespace(
                api::bootstrap_token::NAMESPACE,
                Permissions::new().read::<Secret>().write::<Secret>().allow(
                    &apply,
                    rbac,
                    &["roles", "rolebindings"],
                ),
            )
    }

    fn leadership(&self) -> Leadership {
        Leadership::Group(ELECTION.to_owned())
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        let (informers, queue) = (&context.informers, Queue::<Task>::default());
        let select = |namespace: &str, labels: &str, fields: &str| {
            Selection::of_fields(fields).within(namespace).labels(labels)
        };
        let tokens = api::bootstrap_token::NAMESPACE;
        let profiles: Informer<ClusterProfile> = informers.select(select(NAMESPACE, "", ""));
        let leases: Informer<Lease> = informers.select(select("", "", &format!("metadata.name={MEMBER}")));
        let namespaces: Informer<Namespace> = informers.select(select("", MEMBER_LABEL, ""));
        let credentials: Informer<Secret> = informers.select(select(tokens, MEMBER_LABEL, ""));
        let requests: Informer<Secret> =
            informers.select(select(tokens, "", &format!("type={}", request::TYPE)));

        let enqueue = |task: fn(String) -> Task| {
            let queue = queue.clone();
            move |name: Option<&str>| name.into_iter().for_each(|name| queue.add(task(name.to_owned())))
        };
        let add = enqueue(Task::Member);
        profiles.on_change(move |change| add(Some(&change.key().name)));
        let add = enqueue(Task::Member);
        namespaces.on_change(move |change| add(member_of(&change.key().name)));
        let add = enqueue(Task::Member);
        credentials.on_change(move |change| add(label(&**change.object(), MEMBER_LABEL)));
        let add = enqueue(Task::Member);
        leases.on_change(move |change| {
            if change.new.as_deref().is_none_or(|lease| label(lease, LEAVING_LABEL).is_some()) {
                add(member_of(refs::namespace(&**change.object())));
            }
        });
        let add = enqueue(Task::Request);
        requests.on_change(move |change| add(change.key().name.strip_prefix(request::PREFIX)));
        queue.add(Task::Member(self.name.clone()));

        context.spawn(status::maintain(context.client.clone(), self.name.clone(), profiles, leases));
        let controller = Controller {
            client: context.client.clone(),
            hub: self.name.clone(),
            resources: self.resources.clone(),
        };
        // One worker, so that two clusters cannot be given the same name or CIDR.
        context.controller_with_queue("clusterset-members", queue).workers(1).run(controller);
        Ok(())
    }
}

fn label<'a, K: client::Object>(object: &'a K, key: &str) -> Option<&'a str> {
    client::Object::metadata(object).labels.as_ref()?.get(key).map(String::as_str)
}
