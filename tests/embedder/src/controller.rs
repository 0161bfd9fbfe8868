//! A controller that is registered on every server and runs on the elected leader.

use std::sync::Arc;

use kontiki::{
    Context, Permissions, Plugin, PluginError, async_trait,
    client::{Error, driver::After},
    k8s_openapi::api::core::v1::{Container, Pod, PodSpec},
};
use kube::{Resource as _, api::ObjectMeta};
use tokio::sync::mpsc;

use crate::backup::{Backup, BackupStatus, DISK};

/// Starts a pod for each Backup.
pub struct BackupController {
    /// Receives the context of each leadership term, so that `main` can attempt forbidden operations with it.
    pub terms: mpsc::Sender<Context>,
}

#[async_trait]
impl Plugin for BackupController {
    fn name(&self) -> &str {
        "backup"
    }

    /// The plugin's identity gets exactly these permissions.
    fn permissions(&self) -> Permissions {
        Permissions::new().read::<Backup>().status::<Backup>().allow(&["create"], "", &["pods"])
    }

    /// Called at the start of each leadership term. Its tasks stop when the term ends.
    async fn run(&self, context: Context) -> Result<(), PluginError> {
        context.controller("backup").reconciles(&context.informers.get::<Backup>()).run_fn(reconcile);
        _ = self.terms.try_send(context);
        Ok(())
    }
}

async fn reconcile(backup: Arc<Backup>, context: Context) -> Result<After, Error> {
    if backup.status.is_some() {
        return Ok(After::Change);
    }
    let client = &context.client;
    // An earlier reconcile or an earlier leader may already have created the pod.
    if let Err(error) = client.create(&pod_for(&backup)).await
        && !error.is_already_exists()
    {
        return Err(error);
    }
    let status = BackupStatus { started_by: context.instance().to_owned() };
    client.update_status(&Backup { status: Some(status), ..Backup::clone(&backup) }).await?;
    Ok(After::Change)
}

/// Builds the backup pod. The Backup owns the pod, so deleting the Backup garbage-collects it.
fn pod_for(backup: &Backup) -> Pod {
    let metadata = ObjectMeta {
        name: backup.metadata.name.clone(),
        namespace: backup.metadata.namespace.clone(),
        labels: Some([(DISK.to_owned(), backup.spec.disk.clone())].into()),
        owner_references: backup.owner_ref(&()).map(|owner| vec![owner]),
        ..ObjectMeta::default()
    };
    let copy = Container { name: "copy".into(), image: Some("restic/restic".into()), ..Container::default() };
    Pod { metadata, spec: Some(PodSpec { containers: vec![copy], ..PodSpec::default() }), status: None }
}
