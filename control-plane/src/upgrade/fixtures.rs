//! This version opens the data directories of all earlier ones, which are in `tests/data-directories`.

use std::{path::Path, process::Command, time::Duration};

use api::{
    GroupVersionResource,
    objects::{ListOptions, Objects as _, Scope, Target, WriteOptions},
};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::ControlPlane;

const PATIENCE: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread")]
async fn the_data_directories_of_earlier_versions_are_opened() {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").unwrap();
    let files = std::fs::read_dir(Path::new(&package).join("../tests/data-directories")).unwrap();
    let paths = files.map(|file| file.unwrap().path());
    let archives: Vec<_> = paths.filter(|path| path.extension().is_some_and(|end| end == "gz")).collect();
    assert!(!archives.is_empty());
    for archive in archives {
        println!("{}", archive.display());
        timeout(PATIENCE, Box::pin(open(&archive))).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_the_version_before_gets_nothing_new_until_it_is_finalized() {
    /// What any server writes as it starts, and what the controllers make of the Deployment.
    const LIVE: [&str; 7] =
        ["deployments", "endpoints", "endpointslices", "events", "leases", "pods", "replicasets"];
    let package = std::env::var_os("CARGO_MANIFEST_DIR").unwrap();
    let directory = unpack(&Path::new(&package).join("../tests/data-directories/kubernetes-1.36.tar.gz"));
    let server = ControlPlane::builder().data_dir(directory.path()).start().await.unwrap();
    let objects = server.objects();
    let revision =
        |object: &Value| object["metadata"]["resourceVersion"].as_str().unwrap().parse::<u64>().unwrap();
    let last = Target::new(GroupVersionResource::new("", "v1", "configmaps"), "default", "fixture");
    let last = revision(&serde_json::from_slice(&objects.get(&last).await.unwrap()).unwrap());

    let discovery = objects.discover().await.unwrap();
    let mut written = Vec::new();
    for served in discovery.resources.iter().filter(|served| served.verbs.iter().any(|verb| verb == "watch"))
    {
        let name = served.resource.resource.as_str();
        assert!(!["clustertrustbundles", "storageversionmigrations"].contains(&name), "{name} is served");
        let scope = Scope { resource: served.resource.clone(), namespace: String::new() };
        for item in objects.list(&scope, &ListOptions::default()).await.unwrap().items {
            let object: Value = serde_json::from_slice(&item).unwrap();
            // The leader stores the rights that its own controllers declare, and so the old binary takes them back.
            let is_grant = served.resource.group == "rbac.authorization.k8s.io"
                && api::meta::label(&object, "kontiki.io/plugin").is_some();
            if revision(&object) > last && !LIVE.contains(&name) && !is_grant {
                written.push(format!("{name}/{}", api::meta::name(&object)));
            }
        }
    }
    // It has the addresses of the servers.
    written.retain(|name| name != "configmaps/cluster-info");
    assert_eq!(written, [""; 0]);
    // It would keep the database open.
    drop(objects);
    server.stop().await.unwrap();

    let builder = ControlPlane::builder().data_dir(directory.path());
    let server =
        builder.configure(|options| options.upgrade_delay = Some("0s".into())).start().await.unwrap();
    let (objects, services) =
        (server.objects(), GroupVersionResource::new("apiregistration.k8s.io", "v1", "apiservices"));
    let service = Target::new(services, "", "v1.storagemigration.k8s.io");
    let is_created = async {
        while objects.get(&service).await.is_err() {
            tokio::time::sleep(crate::limits::VERSION_POLL).await;
        }
    };
    timeout(Duration::from_secs(60), is_created).await.unwrap();
    objects.list(&trust_bundles(), &ListOptions::default()).await.unwrap();
    server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_that_is_restarted_at_once_keeps_its_version() {
    let directory = tempfile::tempdir().unwrap();
    for _ in 0..2 {
        let server = ControlPlane::builder().data_dir(directory.path()).start().await.unwrap();
        server.objects().list(&trust_bundles(), &ListOptions::default()).await.unwrap();
        server.stop().await.unwrap();
    }
}

fn trust_bundles() -> Scope {
    let resource = GroupVersionResource::new("certificates.k8s.io", "v1", "clustertrustbundles");
    Scope { resource, namespace: String::new() }
}

fn unpack(archive: &Path) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    assert!(Command::new("tar").arg("-xzf").arg(archive).current_dir(&directory).status().unwrap().success());
    directory
}

async fn open(archive: &Path) {
    let directory = unpack(archive);
    let server = ControlPlane::builder().data_dir(directory.path()).start().await.unwrap();
    let objects = server.objects();
    // Waits until custom resources are served.
    objects.discover().await.unwrap();
    for (group, resource, namespace, pointer, expected) in [
        ("", "secrets", "default", "/data/password", "ZW5jcnlwdGVk"),
        ("", "configmaps", "default", "/data/written", "last"),
        ("apps", "deployments", "default", "/spec/template/spec/containers/0/image", "nginx"),
        ("example.com", "backups", "", "/kind", "Backup"),
    ] {
        let target = Target::new(GroupVersionResource::new(group, "v1", resource), namespace, "fixture");
        let object: Value = serde_json::from_slice(&objects.get(&target).await.unwrap()).unwrap();
        assert_eq!(object.pointer(pointer), Some(&json!(expected)), "{resource}");
    }
    let target = Target::new(GroupVersionResource::new("", "v1", "secrets"), "default", "later");
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "later"}});
    objects.create(&target, secret.to_string().into(), &WriteOptions::default()).await.unwrap();
    server.stop().await.unwrap();
}
