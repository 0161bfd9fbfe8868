//! Installs the CustomResourceDefinitions.

use client::{Client, Error, crd, error::chain, volume_tasks::VolumeTask};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use serde_json::{Value, json};
use tracing::warn;

use super::{BackupLocation, VolumeBackup, VolumeOperation};

/// The names of the definitions.
pub(crate) const DEFINITIONS: [&str; 4] = [
    "backuplocations.kontiki.io",
    "volumebackups.kontiki.io",
    "volumeoperations.kontiki.io",
    "volumetasks.kontiki.io",
];

/// Installs the definitions again if one has been deleted.
pub(crate) async fn reinstall(client: Client) {
    for name in DEFINITIONS {
        if matches!(Box::pin(client.all::<CustomResourceDefinition>().get_opt(name)).await, Ok(None)) {
            warn!(name, "a CustomResourceDefinition of volume backups was deleted; installing it again");
            install(&client).await;
        }
    }
}

/// Creates or updates the definitions, and waits until their resources are served.
pub(crate) async fn install(client: &Client) {
    for failures in 1.. {
        match Box::pin(try_install(client)).await {
            Ok(()) => return,
            Err(error) if error.is_not_found() || error.is_conflict() => {}
            Err(error) => {
                warn!(error = chain(&error), "cannot install the resources of volume backups; will try again")
            }
        }
        tokio::time::sleep(retry::RECONNECT.delay(failures)).await;
    }
}

async fn try_install(client: &Client) -> Result<(), Error> {
    for mut own in definitions() {
        let name = api::meta::name(&own).to_owned();
        let stored = client.all::<CustomResourceDefinition>().get_opt(&name).await?;
        if let Some(stored) = &stored {
            // Keep the fields of a newer release, whose servers may lead again.
            crd::widen(&mut own, &json!(stored)).map_err(|why| Error::internal("update", &name, why))?;
        }
        let own: CustomResourceDefinition =
            api::json::from_value(own).map_err(|why| Error::internal("decode", name, why))?;
        match stored {
            None => drop(client.create(&own).await?),
            Some(stored) if stored.spec.versions == own.spec.versions => {}
            Some(stored) => {
                drop(client.update(&CustomResourceDefinition { spec: own.spec, ..stored }).await?)
            }
        }
    }
    // The selector matches nothing. A list fails until its resource is served.
    client.all::<BackupLocation>().list_labeled("none").await?;
    client.all::<VolumeBackup>().list_labeled("none").await?;
    client.all::<VolumeOperation>().list_labeled("none").await?;
    client.all::<VolumeTask>().list_labeled("none").await.map(drop)
}

fn definitions() -> Vec<Value> {
    api::yaml::from_str(include_str!("definitions.yaml")).expect("the definitions are constant")
}

#[cfg(test)]
mod tests {
    use api::Reason;
    use client::volume_tasks::{Action, Mode, NodeCopy, Spec};
    use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

    use super::*;
    use crate::resources::{CopySource, LocationSpec, OperationType, Phase, VolumeProgress};

    fn assert_declared(path: &str, value: &Value, schema: &Value) {
        assert!(schema.is_object(), "{path} would be pruned");
        assert!(schema["enum"].as_array().is_none_or(|all| all.contains(value)), "{path} rejects {value}");
        for item in value.as_array().into_iter().flatten() {
            assert_declared(path, item, &schema["items"]);
        }
        for (name, field) in value.as_object().into_iter().flatten() {
            assert_declared(&format!("{path}.{name}"), field, &schema["properties"][name]);
        }
    }

    fn check<K: k8s_openapi::Resource + serde::Serialize>(object: &K) {
        let definition =
            definitions().into_iter().find(|one| one["spec"]["names"]["kind"] == K::KIND).unwrap();
        let schema = &definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
        for part in ["spec", "status"] {
            assert_declared(
                &format!("{}.{part}", K::KIND),
                &json!(object)[part],
                &schema["properties"][part],
            );
        }
    }

    /// The console fills any column of that name from the creation time.
    #[test]
    fn an_age_column_shows_the_creation_time() {
        for definition in definitions() {
            let columns = definition["spec"]["versions"][0]["additionalPrinterColumns"].as_array().unwrap();
            for column in columns.iter().filter(|column| column["name"] == "Age") {
                assert_eq!(column["jsonPath"], ".metadata.creationTimestamp");
            }
        }
    }

    #[test]
    fn every_field_survives_pruning() {
        let mut location = BackupLocation::default();
        location.spec.reserve = Some(Quantity::default());
        location.spec.bytes_per_namespace = Some(Quantity::default());
        location.status.conditions.set("Type", true, "Reason", "message");
        check(&location);
        check(&VolumeBackup::default());

        let (mut operation, text) = (VolumeOperation::default(), String::new);
        (operation.status.pods, operation.status.failure) = (Some(vec![text()]), Some(text()));
        for source in [
            CopySource::Node { node: text(), epoch: 1 },
            CopySource::Backup { repository: text(), snapshot: text() },
        ] {
            operation
                .status
                .volumes
                .push(VolumeProgress { source: Some(source), ..VolumeProgress::default() });
        }
        check(&operation);

        for action in [
            Action::Backup { mode: Mode::Final },
            Action::Restore { repository: text(), snapshot: text() },
            Action::Reactivate { from: 1 },
            Action::SendDelta { base: "a".into() },
            Action::Retire { keep: true },
        ] {
            let mut task = VolumeTask::new(
                text(),
                Spec { node_name: text(), volume: text(), epoch: 0, action, cores: 0 },
            );
            task.status.copies.push(NodeCopy::default());
            check(&task);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_server_applies_the_defaults_and_keeps_the_intent_of_an_operation() {
        let server = kontiki::ControlPlane::builder().in_memory().start().await.unwrap();
        let client = server.client();
        let mut older = definitions().remove(0);
        older["spec"]["versions"][0]["schema"]["openAPIV3Schema"] = json!({"type": "object"});
        client.create::<CustomResourceDefinition>(&serde_json::from_value(older).unwrap()).await.unwrap();
        while let Err(error) = try_install(&client).await {
            assert!(error.is_not_found() || error.is_conflict(), "{}", chain(&error));
        }

        let mut location = BackupLocation::default();
        location.metadata.name = Some(BackupLocation::NAME.to_owned());
        client.create(&location).await.unwrap();
        let limit = async |spec: Value| {
            client.all::<BackupLocation>().merge(BackupLocation::NAME, &json!({"spec": spec})).await
        };
        assert_eq!(limit(json!({"reserve": "5Gi"})).await.unwrap().spec.reserve.unwrap().0, "5Gi");
        assert_eq!(limit(Value::Null).await.unwrap().spec, LocationSpec::default());
        for spec in
            [json!({"minRetention": "30d"}), json!({"slotsPerNamespace": 0}), json!({"reserve": "much"})]
        {
            assert!(limit(spec).await.unwrap_err().is(Reason::Invalid));
        }

        let mut operation = VolumeOperation::default();
        (operation.metadata.name, operation.spec.volume) = (Some("o".to_owned()), "v".to_owned());
        operation.spec.overwrite = true;
        assert!(client.create(&operation).await.unwrap_err().is(Reason::Invalid));
        (operation.spec.type_, operation.spec.overwrite) = (OperationType::Restore, false);
        let mut operation = client.create(&operation).await.unwrap();
        operation.status.phase = Phase::Planning;
        operation.status.volumes.push(VolumeProgress::default());
        assert_eq!(client.update_status(&operation).await.unwrap().status, operation.status);
        let edit =
            async |spec: Value| client.all::<VolumeOperation>().merge("o", &json!({"spec": spec})).await;
        edit(json!({"cancel": true})).await.unwrap();
        for spec in [
            json!({"cancel": null}),
            json!({"type": "Move"}),
            json!({"node": "n"}),
            json!({"overwrite": true}),
        ] {
            assert!(edit(spec).await.unwrap_err().is(Reason::Invalid));
        }

        // A schema accepts 1.0 as an integer, which does not decode. Such a report must not affect other volumes.
        let spec =
            Spec { node_name: "n".into(), volume: "v".into(), epoch: 0, action: Action::Inspect, cores: 0 };
        client.create(&VolumeTask::new("t".to_owned(), spec)).await.unwrap();
        let patch = json!({"status": {"bytesDone": 1.0}});
        _ = client.all::<VolumeTask>().merge_status("t", &patch).await;
        try_install(&client).await.unwrap();
        let others = client::ListParams::default().fields("spec.volume=w");
        assert_eq!(client.all::<VolumeTask>().list_with(&others).await.unwrap(), []);
        server.stop().await.unwrap();
    }
}
