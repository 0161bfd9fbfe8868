//! A controller. Every server has it, and it runs on the one that wins its election.

use std::sync::Arc;

use kontiki::{
    Context, Plugin, PluginError, Rights, async_trait,
    client::{Error, driver::After},
    k8s_openapi::api::core::v1::{Container, Pod, PodSpec},
};
use kube::{Resource as _, api::ObjectMeta};
use tokio::sync::mpsc;

use crate::backup::{Backup, BackupStatus, DISK};

/// Starts a pod for each Backup.
pub struct BackupController {
    /// Gets the context of each term, so that `main` can try what the controller must not do.
    pub terms: mpsc::Sender<Context>,
}

#[async_trait]
impl Plugin for BackupController {
    fn name(&self) -> &str {
        "backup"
    }

    /// The plugin gets an identity with these rights and no others.
    fn rights(&self) -> Rights {
        Rights::new().read::<Backup>().status::<Backup>().allow(&["create"], "", &["pods"])
    }

    /// Called at the start of each term. What it starts ends with the term.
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
    // An earlier pass, or an earlier leader, may have got this far.
    if let Err(error) = client.create(&pod_for(&backup)).await
        && !error.is_already_exists()
    {
        return Err(error);
    }
    let status = BackupStatus { started_by: context.instance().to_owned() };
    client.update_status(&Backup { status: Some(status), ..Backup::clone(&backup) }).await?;
    Ok(After::Change)
}

/// The pod that makes the copy. The Backup owns it, so the garbage collector deletes it with the Backup.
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
