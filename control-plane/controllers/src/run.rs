//! Runs all controllers while elected.

use std::sync::Arc;

use async_trait::async_trait;
use client::{Context, Identity, Plugin, PluginError, Rights};
use tokio_util::task::TaskTracker;

use crate::{Options, OptionsError, environment::Environment};

/// Name of the Lease and of the field manager, as upstream's.
const NAME: &str = "kube-controller-manager";

/// All controllers. Runs in every server; works in one.
pub struct Controllers {
    options: Arc<Options>,
}

impl Controllers {
    /// With these settings.
    pub fn new(options: Options) -> Result<Self, OptionsError> {
        options.validate()?;
        Ok(Self { options: Arc::new(options) })
    }
}

#[async_trait]
impl Plugin for Controllers {
    fn name(&self) -> &str {
        NAME
    }

    fn rights(&self) -> Rights {
        Rights::new()
    }

    fn identity(&self) -> Identity {
        Identity::user("system:kube-controller-manager")
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        lead(self.options.clone(), context).await;
        Ok(())
    }
}

/// One term of leadership: starts everything, waits for its end, and then for everything to stop.
pub(crate) async fn lead(options: Arc<Options>, context: Context) {
    let tasks = TaskTracker::new();
    let env = Environment {
        client: context.client.clone(),
        informers: context.informers.clone(),
        options,
        shutdown: context.shutdown.clone(),
        tasks: tasks.clone(),
        recovered: Arc::default(),
    };
    start(&env);
    context.shutdown.cancelled().await;
    tasks.close();
    tasks.wait().await;
}

fn start(env: &Environment) {
    crate::deployment::start(env);
    crate::replicaset::start(env);
    crate::endpoints::start(env);
    crate::endpointslicemirroring::start(env);
    crate::loadbalancer::start(env);
    crate::servicecidr::start(env);
    crate::namespace::start(env);
    crate::serviceaccount::start(env);
    crate::serviceaccounttoken::start(env);
    crate::certificates::start(env);
    crate::bootstraptoken::start(env);
    crate::nodelifecycle::start(env);
    crate::nodedeparture::start(env);
    crate::nodeipam::start(env);
    crate::podgc::start(env);
    crate::daemonset::start(env);
    crate::statefulset::start(env);
    crate::job::start(env);
    crate::cronjob::start(env);
    crate::disruption::start(env);
    crate::podautoscaler::start(env);
    crate::resourcequota::start(env);
    crate::persistentvolume::start(env);
    crate::volumeprotection::start(env);
    crate::attachdetach::start(env);
    crate::localvolume::start(env);
    crate::volumeexpand::start(env);
    crate::ephemeralvolume::start(env);
    crate::resourceclaim::start(env);
    crate::devicetainteviction::start(env);
    crate::clusterrole::start(env);
    crate::nodettl::start(env);
    // Last, because nobody else should wait for the many resources it follows.
    crate::garbagecollector::start(env);
}
