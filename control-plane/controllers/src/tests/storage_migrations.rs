//! Tests that a CRD has only one stored version after a migration. The registry's tests verify that an empty
//! patch rewrites an object.

use api::objects::{Objects as _, Target, WriteOptions};
use k8s_openapi::api::storagemigration::v1::StorageVersionMigration as Migration;
use serde_json::{Value, json};

use super::Cluster;

#[tokio::test(start_paused = true)]
async fn a_migrated_definition_has_one_stored_version() {
    let cluster = Cluster::start().await;
    let target = Target::new(crate::discovery::definitions(), "", "things.example.com");
    let versions = json!([{"name": "v1", "served": true}, {"name": "v2", "served": true, "storage": true}]);
    let definition = json!({"metadata": {"name": target.name}, "status": {"storedVersions": ["v1", "v2"]},
        "spec": {"group": "example.com", "scope": "Cluster", "names": {"plural": "things", "kind": "Thing"}, "versions": versions}});
    cluster.objects.create(&target, definition.to_string().into(), &WriteOptions::default()).await.unwrap();
    let spec = json!({"resource": {"group": "example.com", "resource": "things"}});
    cluster.create::<Migration>(json!({"metadata": {"name": "m"}, "spec": spec})).await;
    let has_succeeded = async |c: &Cluster| {
        let status = c.client.all::<Migration>().get("m").await.unwrap().status?;
        status.conditions?.iter().any(|one| one.type_ == "Succeeded").then_some(status.resource_version)
    };
    assert!(cluster.wait("the migration", has_succeeded).await.is_some());
    let stored: Value = serde_json::from_slice(&cluster.objects.get(&target).await.unwrap()).unwrap();
    assert_eq!(stored["status"]["storedVersions"], json!(["v2"]));
}

#[tokio::test(start_paused = true)]
async fn a_migration_that_waits_for_its_resource_is_running() {
    let cluster = Cluster::only("storage-version-migrator-controller").await;
    let spec = json!({"resource": {"group": "example.com", "resource": "things"}});
    cluster.create::<Migration>(json!({"metadata": {"name": "m"}, "spec": spec})).await;
    let conditions =
        async |c: &Cluster| c.client.all::<Migration>().get("m").await.unwrap().status?.conditions;
    assert_eq!(cluster.wait("a condition", conditions).await[0].type_, "Running");
}
