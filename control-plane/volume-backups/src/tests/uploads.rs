//! Tests of the check of uploads, with packs and index files that restic wrote or that are forged.

use std::{fs, path::Path, process::Command};

use operations::backup::hex;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;

use super::{
    forgery::{Blob, Forger},
    repository::{APPEND, back_up, open, request, restic},
};
use crate::{Catalog, Repositories as _, storage::Storage};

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

    async fn restic(&self, arguments: &[&str]) -> Vec<u8> {
        restic(&self.storage, self.dir.path(), arguments).await
    }

    async fn forger(&self) -> Forger {
        Forger { master_key: serde_json::from_slice(&self.restic(&["cat", "masterkey"]).await).unwrap() }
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
    let forger = repository.forger().await;
    let blob = |content: &str, is_tree, is_compressed| Blob {
        is_tree,
        ..forger.blob(content.as_bytes(), is_compressed)
    };
    // These packs are accepted because no copy of their blobs is indexed yet.
    let [duplicate, tree, fresh] = [("file", false), ("file", true), ("fresh", false)]
        .map(|(content, is_tree)| forger.pack(&[blob(content, is_tree, false)]));
    for pack in [&duplicate, &tree, &fresh] {
        assert_eq!(repository.upload("data", &pack.content).await, 200);
    }
    let (_, packs) = back_up(&repository.storage, repository.dir.path(), "file").await;

    let old = hex(&Sha256::digest("file"));
    let index = |listing: &Value| format!(r#"{{"packs":[{listing}]}}"#);
    let with = |field: String| index(&fresh.listing).replace(r#""offset""#, &format!(r#"{field},"offset""#));
    for (json, code) in [
        (index(&duplicate.listing), 403),
        (index(&duplicate.listing).replace(&old, &old.to_uppercase()), 403),
        (index(&duplicate.listing).replace("packs", "Packs"), 403),
        (with(format!(r#""ID":"{old}""#)), 403),
        (with(format!(r#""id":"{old}""#)), 403),
        (index(&fresh.listing).replace("null", "4294967296"), 403),
        (index(&json!({"id": packs[0].rsplit('/').next(), "blobs": fresh.listing["blobs"]})), 403),
        (json!([duplicate.listing]).to_string(), 403),
        (json!([null, duplicate.listing]).to_string(), 403),
        (index(&tree.listing), 200),
        (index(&fresh.listing), 200),
    ] {
        assert_eq!(repository.upload("index", &forger.encrypt(json.as_bytes())).await, code, "{json}");
    }

    for kind in ["index", "locks", "snapshots"] {
        assert_eq!(repository.upload(kind, &[0; 31]).await, 403, "{kind}");
    }

    // The repository now has the ID as both a data blob and a tree.
    for (is_tree, is_compressed) in [(false, false), (true, false), (false, true), (true, true)] {
        for (content, code) in [("file", 403), ("other", 200)] {
            let pack = forger.pack(&[blob(content, is_tree, is_compressed)]).content;
            assert_eq!(repository.upload("data", &pack).await, code, "{is_tree} {is_compressed} {content}");
            for start in 1..=pack.len() {
                assert_eq!(repository.upload("data", &pack[start..]).await, 403);
            }
        }
    }
}

#[tokio::test]
async fn a_false_blob_cannot_spoil_a_later_backup() {
    let repository = Repository::new("2").await;
    let forger = repository.forger().await;
    let false_blob = Blob { id: Sha256::digest("later").into(), ..forger.blob(b"false", false) };
    let (false_pack, valid) = (forger.pack(&[false_blob]), forger.pack(&[forger.blob(b"valid", false)]));
    assert_eq!(repository.upload("data", &false_pack.content).await, 403);
    assert_eq!(repository.upload("data", &valid.content).await, 200);
    let mislabeled = json!({"id": valid.listing["id"], "blobs": false_pack.listing["blobs"]});
    for packs in [&[&false_pack.listing][..], &[&mislabeled], &[&valid.listing, &valid.listing]] {
        assert_eq!(repository.upload("index", &forger.index(packs)).await, 403, "{packs:?}");
    }
    repository.storage.repair_index("v").await.unwrap();
    let (snapshot, _) = back_up(&repository.storage, repository.dir.path(), "later").await;
    assert_eq!(repository.restic(&["dump", &snapshot, "later"]).await, b"later");
}

#[tokio::test]
async fn a_small_upload_cannot_expand_without_limit() {
    let repository = Repository::new("2").await;
    let forger = repository.forger().await;
    for (bytes, code) in [(8 << 20, 200), ((8 << 20) + 1, 403)] {
        let pack = forger.pack(&[forger.blob(&vec![0; bytes], true)]);
        assert_eq!(repository.upload("data", &pack.content).await, code, "{bytes}");
    }
    for (bytes, code) in [(1 << 10, 200), (1 << 20, 403)] {
        let frame = zstd::encode_all(&vec![b' '; bytes][..], 1).unwrap();
        for kind in ["locks", "snapshots"] {
            let file = forger.encrypt(&[&[2], &frame[..]].concat());
            assert_eq!(repository.upload(kind, &file).await, code, "{kind} {bytes}");
        }
    }
}

#[tokio::test]
async fn the_lock_of_a_node_ends_with_its_task() {
    let repository = Repository::new("2").await;
    assert_eq!(repository.upload("locks", &repository.forger().await.encrypt(b"{}")).await, 200);
    assert_eq!(repository.storage.list("v/locks").await.unwrap().len(), 1);
    repository.storage.unlock("v").await.unwrap();
    assert!(repository.storage.list("v/locks").await.unwrap().is_empty());
}

/// Uploads packs and index files with one random fault each, and uses restic as the oracle.
#[tokio::test]
async fn restic_can_read_the_blobs_of_every_accepted_upload() {
    let repository = Repository::new("2").await;
    let (forger, mut random) = (repository.forger().await, StdRng::seed_from_u64(0));
    for case in 0..600 {
        let data = |at| format!("{case}/{at} ").repeat(case % 7 + 1);
        let mut blobs: Vec<Blob> = (0..random.random_range(1..4))
            .map(|at| forger.blob(data(at).as_bytes(), random.random()))
            .collect();
        let (fault, at) = (case % 15, random.random_range(0..blobs.len()));
        let (blob, data) = (&mut blobs[at], data(at).into_bytes());
        let number = *[0, 1, 31, 32, blob.length - 1, blob.length + 1, u32::MAX].choose(&mut random).unwrap();
        let mut frame = zstd::encode_all(&data[..], 1).unwrap();
        let text = if blob.uncompressed_length.is_some() { &mut frame } else { &mut data.clone() };
        match fault {
            1 => flip_bit(&mut random, &mut blob.id),
            2 => blob.length = number,
            3 => blob.uncompressed_length = blob.uncompressed_length.xor(Some(number)),
            4 => blob.uncompressed_length = Some(number),
            5 => flip_bit(&mut random, text),
            6 => text.push(0),
            7 => text.truncate(random.random_range(0..text.len())),
            _ => {}
        }
        if (5..=8).contains(&fault) {
            blob.content = forger.encrypt_with([u8::from(fault != 8); 16], text);
            blob.length = blob.content.len() as u32;
        }
        let mut pack = forger.pack(&blobs);
        let entry = &mut pack.listing["blobs"][at];
        match fault {
            9 => {
                flip_bit(&mut random, &mut pack.content);
                pack.listing["id"] = hex(&Sha256::digest(&pack.content)).into();
            }
            10 => {
                entry[*["offset", "length", "uncompressed_length"].choose(&mut random).unwrap()] =
                    number.into()
            }
            11 => entry["type"] = "tree".into(),
            12 => entry["id"] = hex(&random.random::<[u8; 32]>()).into(),
            13 => _ = pack.listing["blobs"].as_array_mut().unwrap().remove(at),
            _ => {}
        }
        let mut index = forger.index(&[&pack.listing]);
        if fault == 14 {
            flip_bit(&mut random, &mut index);
        }
        let codes =
            [repository.upload("data", &pack.content).await, repository.upload("index", &index).await];
        assert!(codes == [200; 2] || fault != 0 && codes[1] == 403, "case {case}: {codes:?}");
    }
    repository.restic(&["check", "--read-data"]).await;
    // A repair indexes the packs whose index was refused.
    repository.storage.repair_index("v").await.unwrap();
    repository.restic(&["check", "--read-data"]).await;
}

/// Generates Zstandard frames with unusual headers and blocks, and uses restic as the oracle.
#[tokio::test]
async fn restic_can_decompress_every_accepted_arrangement_of_blocks() {
    let repository = Repository::new("2").await;
    let (forger, mut random) = (repository.forger().await, StdRng::seed_from_u64(0));
    let (mut listings, cases) = (Vec::new(), 600);
    for case in 0..cases {
        let data = format!("{case:04}").repeat(*[1, 300].choose(&mut random).unwrap()).into_bytes();
        let declared = (data.len() as u32 + [0, 0, 5].choose(&mut random).unwrap()).to_le_bytes();
        let window = *[0, 0x08, 0x48, 0xa8].choose(&mut random).unwrap();
        let headers =
            [vec![0, window], [&[0x80, window], &declared[..]].concat(), [&[0xa0], &declared[..]].concat()];
        let mut frame = [&[0x28, 0xb5, 0x2f, 0xfd], &headers.choose(&mut random).unwrap()[..]].concat();
        // The type, the declared size and the stored bytes of blocks that add no content.
        let empty: [(u32, usize, &[u8]); 5] =
            [(0, 0, &[]), (1, 0, &[0]), (2, 0, &[]), (2, 2, &[0, 0]), (3, 0, &[])];
        let count = random.random_range(0..3);
        let mut blocks: Vec<_> = empty.choose_multiple(&mut random, count).copied().collect();
        blocks.insert(random.random_range(0..=count), (0, data.len(), &data));
        for (at, (block_type, bytes, stored)) in blocks.into_iter().enumerate() {
            frame
                .extend(&((bytes as u32) << 3 | block_type << 1 | u32::from(at == count)).to_le_bytes()[..3]);
            frame.extend(stored);
        }
        let content = forger.encrypt(&frame);
        let pack = forger.pack(&[Blob { length: content.len() as u32, content, ..forger.blob(&data, true) }]);
        if repository.upload("data", &pack.content).await == 200 {
            listings.push(pack.listing);
        }
    }
    assert!(listings.len() > cases / 10, "{}", listings.len());
    assert_eq!(repository.upload("index", &forger.index(&Vec::from_iter(&listings))).await, 200);
    repository.restic(&["check", "--read-data"]).await;
}

fn flip_bit(random: &mut StdRng, bytes: &mut [u8]) {
    bytes[random.random_range(0..bytes.len())] ^= 1 << random.random_range(0..8);
}
