//! Tests that the files which a node uploads cannot destroy earlier backups.

use std::{fs, path::Path, process::Command};

use operations::backup::hex;
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;

use super::repository::{APPEND, back_up, open, request, restic};
use crate::{Catalog, Error, Repositories as _, storage::Storage};

struct Repository {
    storage: Storage,
    dir: TempDir,
}

impl Repository {
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let storage = open(dir.path(), "a");
        storage.set_catalog("v", &Catalog::default()).await.unwrap();
        restic(&storage, dir.path(), &["init"]).await;
        Self { storage, dir }
    }

    /// Backs up a file to a copy of the repository, and returns the pack with its contents.
    async fn stage(&self, name: &str) -> Vec<u8> {
        let dir = tempfile::tempdir().unwrap();
        let copy = open(dir.path(), "a");
        copy_contents(self.dir.path(), dir.path());
        let (_, packs) = back_up(&copy, dir.path(), name).await;
        fs::read(dir.path().join("volumes/v").join(&packs[0])).unwrap()
    }

    /// Uploads a file as a node, and returns its name.
    async fn upload(&self, kind: &str, content: &[u8]) -> String {
        let id = hex(&Sha256::digest(content));
        assert_eq!(request(&self.storage, &APPEND, "POST", &format!("{kind}/{id}"), content).await, 200);
        id
    }
}

fn copy_contents(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-rT").args([from, to]).status().unwrap().success());
}

#[tokio::test]
async fn a_false_copy_of_earlier_data_blocks_pruning_until_it_is_removed() {
    let repository = Repository::new().await;
    let (storage, dir) = (&repository.storage, repository.dir.path());
    let true_copy = repository.stage("file").await;
    let (earlier, _) = back_up(storage, dir, "file").await;
    // The pack's header still declares the blob, and its name matches its contents.
    let mut false_copy = true_copy.clone();
    false_copy[16] ^= 1;
    repository.upload("data", &true_copy).await;
    let forged = repository.upload("data", &false_copy).await;
    storage.repair_index("v").await.unwrap();

    let before = storage.files("v").await.unwrap();
    let refused = storage.prune("v").await;
    assert!(matches!(refused, Err(Error::UnverifiedDuplicates(_))), "{refused:?}");
    assert_eq!(storage.files("v").await.unwrap(), before);

    storage.delete(&format!("v/data/{}/{forged}", &forged[..2])).await.unwrap();
    storage.repair_index("v").await.unwrap();
    storage.prune("v").await.unwrap();
    assert_eq!(storage.list("v/data").await.unwrap().len(), 2, "one tree and one copy of the file");
    assert_eq!(restic(storage, dir, &["dump", &earlier, "file"]).await, b"file");
}

#[tokio::test]
async fn the_lock_of_a_node_ends_with_its_task() {
    let repository = Repository::new().await;
    repository.upload("locks", b"lock").await;
    assert_eq!(repository.storage.list("v/locks").await.unwrap().len(), 1);
    repository.storage.unlock("v").await.unwrap();
    assert!(repository.storage.list("v/locks").await.unwrap().is_empty());
}
