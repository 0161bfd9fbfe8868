//! This version opens the data directories of all earlier ones, which are in `tests/data-directories`.

use std::{path::Path, process::Command, time::Duration};

use api::{
    GroupVersionResource,
    objects::{Objects as _, Target, WriteOptions},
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

async fn open(archive: &Path) {
    let directory = tempfile::tempdir().unwrap();
    assert!(Command::new("tar").arg("-xzf").arg(archive).current_dir(&directory).status().unwrap().success());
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
