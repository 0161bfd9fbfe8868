//! Runs the cluster set plugins while the cluster is a member. Until the cluster joins, this module stores
//! nothing and keeps only one watch open.

use std::sync::Arc;

use api::objects::Objects;
use async_recursion::async_recursion as boxed;
use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, Informers, Leadership, Object, Permissions, Plugin, PluginError,
    error::chain, grpc::Remote, refs,
};
use futures::future::BoxFuture;
use k8s_openapi::api::{
    core::v1::Secret,
    rbac::v1::{ClusterRole, ClusterRoleBinding, RoleBinding},
};
use serde_json::Value;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::{
    ClusterProfile, Clusters, Hub, HubResource, Member, Part, hub, limits, manifests, member,
    membership::{self, HubAccess, Membership},
    names::{ELECTION, NAMESPACE, groups_of, namespace_of},
};

/// The services that the host server provides to the cluster set.
pub trait Server: Send + Sync + 'static {
    /// Connects to this cluster's API as the given user and groups.
    fn connect(&self, user: &str, groups: &[String]) -> Arc<dyn Objects>;

    /// Returns a connection to this cluster's API with the API server's own identity.
    fn connect_as_server(&self) -> Arc<dyn Objects>;

    /// Returns a future that runs each plugin under its own identity until `stop` is canceled. See
    /// [`client::Supervisor::prepare`].
    fn supervise(
        &self,
        plugins: Vec<Arc<dyn Plugin>>,
        stop: CancellationToken,
    ) -> Result<BoxFuture<'static, ()>, PluginError>;

    /// Returns the user-facing URL of this cluster's API.
    fn api_url(&self) -> String;

    /// Returns the user-facing URL of the console, if any.
    fn console_url(&self) -> Option<String>;

    /// Returns the CAs in `announced`, re-encoded, if all of them are endorsed. A CA is endorsed if it is in
    /// `trusted`, or if `cross` contains a certificate for it that a trusted CA has signed. All arguments and
    /// the result are PEM bundles.
    fn endorsed(&self, announced: &str, trusted: &str, cross: &str) -> Option<String>;
}

/// Runs `parts` whenever this cluster belongs to a cluster set, until `shutdown` is canceled. Called on every
/// server.
#[boxed]
pub async fn run(server: Arc<dyn Server>, parts: Vec<Arc<dyn Part>>, shutdown: CancellationToken) {
    let objects = server.connect_as_server();
    let informers = Informers::new(objects.clone(), shutdown.clone());
    let secret = informers.select(crate::by_name(membership::NAMESPACE, membership::NAME));
    let runtime = Runtime { server, parts, administrator: Client::new(objects), secret };
    let mut changes = runtime.secret.changes();
    let mut backoff = retry::RESTART.up_to(limits::RETRY_PERIOD).backoff();
    while !shutdown.is_cancelled() {
        let Some((uid, membership)) = runtime.membership() else {
            shutdown.run_until_cancelled(changes.next()).await;
            continue;
        };
        if let Err(why) = runtime.run(&uid, &membership, shutdown.child_token()).await {
            warn!(why = chain(&*why), "cannot start the plugins of the cluster set");
            shutdown.run_until_cancelled(backoff.wait()).await;
        } else if runtime.secret.is_empty()
            && let Some(Err(why)) = shutdown.run_until_cancelled(runtime.delete_roles()).await
        {
            warn!(why = chain(&why), "cannot delete the roles of the cluster set's plugins");
        }
    }
}

/// Returns the objects that must exist before any plugin runs.
pub(crate) fn own_manifests(parts: &[Arc<dyn Part>], is_hub: bool) -> Result<Vec<Value>, Error> {
    let mut all = manifests::parse(member::MANIFESTS)?;
    if is_hub {
        all.extend(hub::access::of_all(&hub_resources(parts)));
    }
    Ok(all)
}

pub(crate) fn hub_resources(parts: &[Arc<dyn Part>]) -> Vec<HubResource> {
    parts.iter().flat_map(|part| part.hub_resources()).collect()
}

struct Runtime {
    server: Arc<dyn Server>,
    parts: Vec<Arc<dyn Part>>,
    /// A privileged client for applying manifests. It is never passed to a cluster set feature.
    administrator: Client,
    secret: Informer<Secret>,
}

impl Runtime {
    /// The membership, with the UID of its Secret.
    fn membership(&self) -> Option<(String, Membership)> {
        let secret = self.secret.find_protected(
            &api::protected::MEMBERSHIP,
            membership::NAMESPACE,
            membership::NAME,
        )?;
        let read =
            Membership::of(&secret).inspect_err(|_| warn!("cannot decode the cluster set membership Secret"));
        Some((refs::uid(&*secret).to_owned(), read.ok()?))
    }

    /// Runs the plugins until `stop`, or until a membership change requires a restart.
    async fn run(
        &self,
        uid: &str,
        membership: &Membership,
        stop: CancellationToken,
    ) -> Result<(), PluginError> {
        let remote = membership.hub.as_ref().map(HubAccess::connect).transpose()?;
        let following = async {
            self.follow(uid, membership.clone(), remote.as_ref()).await;
            stop.cancel();
            std::future::pending::<Result<(), PluginError>>().await
        };
        let running = async {
            let own = own_manifests(&self.parts, membership.hub.is_none())?;
            let applied = stop.run_until_cancelled(manifests::apply(&self.administrator, &own)).await;
            if applied.transpose()?.is_some() {
                self.server.supervise(self.plugins(membership, remote.clone()), stop.clone())?.await;
            }
            Ok::<(), PluginError>(())
        };
        tokio::select! {
            ended = following => ended,
            ended = running => ended,
        }
    }

    /// Applies server and CA changes to the hub connection. Returns on any other membership change.
    async fn follow(&self, uid: &str, mut known: Membership, remote: Option<&Remote>) {
        let mut changes = self.secret.later_changes();
        loop {
            let Some((_, current)) = self.membership().filter(|(of, _)| of == uid) else { return };
            if let (Some(old), Some(new), Some(remote)) = (&mut known.hub, &current.hub, remote)
                && old != new
                && old.token == new.token
                && new.configure(remote).is_ok()
            {
                old.clone_from(new);
            }
            if current != known {
                return;
            }
            changes.next().await;
        }
    }

    fn plugins(&self, membership: &Membership, remote: Option<Remote>) -> Vec<Arc<dyn Plugin>> {
        let (name, is_hub, mut parts) = (&membership.name, remote.is_none(), self.parts.clone());
        parts
            .push(Arc::new(member::Presence { membership: membership.clone(), server: self.server.clone() }));
        if membership.is_leaving {
            return vec![Arc::new(member::Leave(parts))];
        }
        let hub: Arc<dyn Objects> = match remote {
            Some(remote) => Arc::new(remote),
            None => self.server.connect(&format!("system:kontiki:clusterset:{name}"), &groups_of(name)),
        };
        let mut plugins: Vec<Arc<dyn Plugin>> = Vec::new();
        for part in parts {
            let member = PartPlugin {
                name: format!("clusterset-{}", part.name()),
                permissions: part.permissions(),
                hub: Some(hub.clone()),
                cluster: name.clone(),
                is_hub,
                administrator: self.administrator.clone(),
                server: self.server.clone(),
                installed: Arc::default(),
                part,
            };
            if let Some(permissions) = member.part.hub_permissions().filter(|_| is_hub) {
                let name = format!("{}-hub", member.name);
                plugins.push(Arc::new(PartPlugin { name, permissions, hub: None, ..member.clone() }));
            }
            plugins.push(Arc::new(member));
        }
        if is_hub {
            plugins
                .push(Arc::new(hub::Members { name: name.clone(), resources: hub_resources(&self.parts) }));
        }
        plugins
    }

    /// Deletes the roles and bindings that the supervisor has stored.
    async fn delete_roles(&self) -> Result<(), Error> {
        self.delete_of_election::<RoleBinding>().await?;
        self.delete_of_election::<ClusterRoleBinding>().await?;
        self.delete_of_election::<ClusterRole>().await
    }

    async fn delete_of_election<K: Object>(&self) -> Result<(), Error> {
        for one in
            self.administrator.all::<K>().list_labeled(&format!("kontiki.io/plugin={ELECTION}")).await?
        {
            crate::delete::<K>(&self.administrator, refs::namespace(&one), refs::name(&one)).await?;
        }
        Ok(())
    }
}

/// A plugin that runs either the member side or the hub side of a cluster set feature.
#[derive(Clone)]
struct PartPlugin {
    name: String,
    permissions: Permissions,
    part: Arc<dyn Part>,
    /// The hub connection with this member's permissions. `None` for the hub side.
    hub: Option<Arc<dyn Objects>>,
    cluster: String,
    is_hub: bool,
    administrator: Client,
    server: Arc<dyn Server>,
    /// Set once this cluster set feature's manifests are applied. A failure to apply them does not block
    /// other features.
    installed: Arc<tokio::sync::OnceCell<Value>>,
}

#[async_trait]
impl Plugin for PartPlugin {
    fn name(&self) -> &str {
        &self.name
    }

    fn permissions(&self) -> Permissions {
        self.permissions.clone().in_namespace(NAMESPACE, Permissions::new().read::<ClusterProfile>())
    }

    fn leadership(&self) -> Leadership {
        Leadership::Group(ELECTION.to_owned())
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        let administrator = self.administrator.clone().fenced(context.fence().cloned());
        let objects = manifests::of_part(&*self.part, self.is_hub)?;
        self.installed.get_or_try_init(|| manifests::apply(&administrator, &objects)).await?;
        let (name, clusters) = (self.cluster.clone(), Clusters::new(&context.informers));
        let Some(hub) = self.hub.clone() else {
            return self.part.run_hub(context, Hub { name, clusters, server: self.server.clone() }).await;
        };
        let member = Member {
            namespace: namespace_of(&name),
            name,
            is_hub: self.is_hub,
            hub: Client::new(hub.clone()).managed_by(&self.name),
            hub_informers: Informers::new(hub, context.shutdown.clone()),
            clusters,
        };
        self.part.run_member(context, member).await
    }
}
