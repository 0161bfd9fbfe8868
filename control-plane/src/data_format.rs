//! Refuses data directories that an incompatible version has written.
//!
//! A server checks its data directory at startup. Check it before writing anything else to it.

use std::path::Path;

pub use store::UnsupportedFormat;

/// Checks a server's data directory without writing to it. The store's format determines compatibility.
pub fn check_server(data_dir: &Path) -> Result<(), UnsupportedFormat> {
    store::check_format(&data_dir.join("store"))
        .map_err(|error| UnsupportedFormat::new(data_dir, error.found, error.supported))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use api::{
        GroupVersionResource,
        objects::{ListOptions, Objects as _, Scope, Target},
    };
    use store::level::Level;
    use test_support::directory_state;

    use crate::{ControlPlane, Error, tests::until};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_server_refuses_an_older_directory_and_leaves_it_untouched() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        operations::pki::Pki::open(&path.join("pki")).unwrap();
        fs::create_dir(path.join("store")).unwrap();
        fs::write(
            path.join("store/member.json"),
            r#"{"id": 1, "cluster_id": 2, "cluster_token": "kontiki"}"#,
        )
        .unwrap();
        let before = directory_state(path);
        let refused = ControlPlane::builder().data_dir(path).start().await.err();
        assert!(matches!(&refused, Some(Error::Format(error)) if error.path == path), "{refused:?}");
        assert_eq!(directory_state(path), before);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_cluster_of_the_previous_version_gets_nothing_new_until_it_is_finalized() {
        let directory = tempfile::tempdir().unwrap();
        operations::pki::Pki::open(&directory.path().join("pki")).unwrap();
        // The last level that serves the previous Kubernetes version.
        let previous = Level(2);
        let options = store::Options::single(directory.path().join("store"));
        let dependencies = store::Dependencies { level: Some(previous), ..Default::default() };
        let member =
            store::Server::start_with(options, store::Listeners::default(), dependencies).await.unwrap();
        until(async || member.handle().level() == previous).await;
        member.stop().await.unwrap();

        let services = GroupVersionResource::new("apiregistration.k8s.io", "v1", "apiservices");
        let new_service = Target::new(services, "", "v1.storagemigration.k8s.io");
        let builder = ControlPlane::builder().data_dir(directory.path());
        let server = builder.clone().start().await.unwrap();
        assert!(!serves_new_kinds(&server).await);
        assert_eq!(server.objects().get(&new_service).await.unwrap_err().code, 404);
        server.stop().await.unwrap();

        let server =
            builder.configure(|options| options.upgrade_delay = Some("0s".into())).start().await.unwrap();
        until(async || server.objects().get(&new_service).await.is_ok()).await;
        assert!(serves_new_kinds(&server).await);
        server.stop().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_new_cluster_that_is_restarted_at_once_keeps_its_version() {
        let directory = tempfile::tempdir().unwrap();
        operations::lineage::create(directory.path()).unwrap();
        for _ in 0..2 {
            let server = ControlPlane::builder().data_dir(directory.path()).start().await.unwrap();
            assert!(serves_new_kinds(&server).await);
            server.stop().await.unwrap();
        }
    }

    async fn serves_new_kinds(server: &ControlPlane) -> bool {
        let resource = GroupVersionResource::new("certificates.k8s.io", "v1", "clustertrustbundles");
        server
            .objects()
            .list(&Scope { resource, namespace: String::new() }, &ListOptions::default())
            .await
            .is_ok()
    }
}
