//! Tests of the check of uploads, with packs and index files that restic wrote.

use std::{fs, path::Path, process::Command};

use aws_lc_rs::cipher::{AES_256, EncryptingKey, EncryptionContext, UnboundCipherKey};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;

use super::repository::{APPEND, back_up, open, request, restic};
use crate::{
    backup::hex,
    volumes::{Catalog, Repositories as _, storage::Storage},
};

struct Repository {
    storage: Storage,
    dir: TempDir,
}

impl Repository {
    async fn new(version: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let storage = open(dir.path(), "a");
        storage.set_catalog("v", &Catalog::default()).await.unwrap();
        restic(&storage, dir.path(), &["init", "--repository-version", version]).await;
        Self { storage, dir }
    }

    /// Backs up a file to a copy of the repository. Returns the new packs, followed by their index.
    async fn stage(&self, name: &str) -> Vec<(&'static str, Vec<u8>)> {
        let dir = tempfile::tempdir().unwrap();
        let copy = open(dir.path(), "a");
        copy_contents(self.dir.path(), dir.path());
        back_up(&copy, dir.path(), name).await;
        let (old, mut new) = (self.storage.files("v").await.unwrap(), copy.files("v").await.unwrap());
        new.retain(|path, _| !old.contains_key(path));
        let read = |path: &String| {
            let kind = ["data", "index"].into_iter().find(|kind| path.starts_with(kind))?;
            Some((kind, fs::read(dir.path().join("volumes/v").join(path)).unwrap()))
        };
        new.keys().filter_map(read).collect()
    }

    async fn upload(&self, kind: &str, content: &[u8]) -> u16 {
        let path = format!("{kind}/{}", hex(&Sha256::digest(content)));
        request(&self.storage, &APPEND, "POST", &path, content).await
    }

    /// Returns the sorted status codes.
    async fn upload_all(&self, files: &[(&str, Vec<u8>)]) -> Vec<u16> {
        let mut codes = Vec::new();
        for (kind, content) in files {
            codes.push(self.upload(kind, content).await);
        }
        codes.sort_unstable();
        codes
    }
}

fn copy_contents(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-rT").args([from, to]).status().unwrap().success());
}

#[tokio::test]
async fn a_second_copy_of_a_blob_is_refused_until_the_first_is_pruned() {
    for version in ["1", "2"] {
        let repository = Repository::new(version).await;
        // These backups have the same data blob, but their trees have different timestamps.
        let (first, second) = (repository.stage("file").await, repository.stage("file").await);
        assert_eq!(repository.upload_all(&first).await, [200; 3]);
        assert_eq!(repository.upload_all(&first[2..]).await, [200], "an upload can be repeated");
        assert_eq!(repository.upload_all(&second).await, [200, 403, 403]);
        repository.storage.prune("v").await.unwrap();
        assert_eq!(repository.upload_all(&second).await, [200; 3]);
    }
}

#[tokio::test]
async fn a_replaced_repository_accepts_the_same_data_again() {
    let repository = Repository::new("2").await;
    assert_eq!(repository.upload_all(&repository.stage("file").await).await, [200; 3]);
    fs::remove_dir_all(repository.dir.path().join("volumes/v")).unwrap();
    repository.storage.set_catalog("v", &Catalog::default()).await.unwrap();
    restic(&repository.storage, repository.dir.path(), &["init"]).await;
    assert_eq!(repository.upload_all(&repository.stage("file").await).await, [200; 3]);
}

#[tokio::test]
async fn uploads_are_refused_until_a_corrupt_index_is_repaired() {
    let repository = Repository::new("2").await;
    let files = repository.stage("file").await;
    repository.storage.write(&format!("v/index/{}", "0".repeat(64)), "rot".repeat(20).into()).await.unwrap();
    assert_eq!(repository.upload_all(&files).await, [403; 3]);
    repository.storage.repair_index("v").await.unwrap();
    assert_eq!(repository.upload_all(&files).await, [200; 3]);
}

#[tokio::test]
async fn a_forged_file_cannot_hide_a_duplicate() {
    let repository = Repository::new("2").await;
    let (storage, dir) = (&repository.storage, repository.dir.path());
    let (_, packs) = back_up(storage, dir, "file").await;
    let key: Value = serde_json::from_slice(&restic(storage, dir, &["cat", "masterkey"]).await).unwrap();
    let key = BASE64_STANDARD.decode(key["encrypt"].as_str().unwrap()).unwrap();
    let key = EncryptingKey::ctr(UnboundCipherKey::new(&AES_256, &key).unwrap()).unwrap();
    let encrypt = |mut text: Vec<u8>| {
        key.less_safe_encrypt(&mut text, EncryptionContext::Iv128([1; 16].into())).unwrap();
        [&[1; 16][..], &text, &[0; 16]].concat()
    };

    let (old, new_pack) = (hex(&Sha256::digest("file")), "1".repeat(64));
    let pack =
        |blob: &str| format!(r#"[{{"id": "{new_pack}", "blobs": [{{"offset": 0, "length": 9, {blob}}}]}}]"#);
    let index = |blob: &str| format!(r#"{{"packs": {}}}"#, pack(blob));
    let (duplicate, fresh) = (r#""type": "data", "id": "OLD""#, r#""type": "data", "id": "NEW""#);
    for (json, code) in [
        (index(duplicate), 403),
        (index(duplicate).replace("OLD", &old.to_uppercase()), 403),
        (index(duplicate).replace("packs", "Packs"), 403),
        (index(&format!(r#"{fresh}, "ID": "OLD""#)), 403),
        (index(&format!(r#"{fresh}, "id": "OLD""#)), 403),
        (index(&format!(r#"{fresh}, "uncompressed_length": 4294967296"#)), 403),
        (index(fresh).replace(&new_pack, packs[0].rsplit('/').next().unwrap()), 403),
        (pack(duplicate), 403),
        (pack(duplicate).replacen('[', "[null, ", 1), 403),
        (index(r#""type": "tree", "id": "OLD""#), 200),
    ] {
        let json = json.replace("OLD", &old).replace("NEW", &"2".repeat(64));
        assert_eq!(repository.upload("index", &encrypt(json.clone().into())).await, code, "{json}");
    }

    for kind in ["index", "locks", "snapshots"] {
        assert_eq!(repository.upload(kind, &[0; 31]).await, 403, "{kind}");
    }

    // The repository now has the ID as both a data blob and a tree.
    for (blob_type, lengths) in [(0, 4), (1, 4), (2, 8), (3, 8)] {
        for (content, code) in [("file", 403), ("other", 200)] {
            let header = encrypt([&[blob_type][..], &[9; 8][..lengths], &Sha256::digest(content)].concat());
            let pack = [&header[..], &u32::try_from(header.len()).unwrap().to_le_bytes()].concat();
            assert_eq!(repository.upload("data", &pack).await, code, "{blob_type} {content}");
            for start in 1..=pack.len() {
                assert_eq!(repository.upload("data", &pack[start..]).await, 403);
            }
        }
    }
}
