//! Rotation phases, each represented as files to write to the PKI directory.
//!
//! No rotation phase changes both a key and its certificates, so the PKI directory stays usable if a crash
//! leaves a phase partially written.

use std::{collections::BTreeMap, fs::File, path::Path};

use api::Status;
use apiserver::pki::{self, Authority};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use registry::encryption::{KeyChange, with_keys_changed};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::{Key, internal};
use crate::{
    files::{failed, read_or_empty, write_private},
    limits::CROSS_CERTIFICATES_MAX,
    pki::Pki,
};

/// New file contents by file name.
pub(super) type Phase = BTreeMap<String, String>;

/// Generates the new keys and returns the phases. Writes nothing.
pub(super) fn phases(key: Key, dir: &Path) -> Result<Vec<Phase>, Status> {
    let read = |name: &str| read_or_empty(&dir.join(name)).map_err(internal);
    let phase = |files: &[(&str, &str)]| -> Phase {
        files.iter().map(|&(name, text)| (name.to_owned(), text.to_owned())).collect()
    };
    let joined = |old: &str, new: &str| format!("{}\n{new}", old.trim_end());
    Ok(match key {
        Key::Ca => {
            let (trusted, store_trusted, earlier) =
                (read("ca.crt")?, read("store-ca.crt")?, read("ca-cross.crt")?);
            let suffix = format!("{:08x}", rand::random::<u32>());
            let old = Authority::from_pem(&trusted, &read("ca.key")?).map_err(internal)?;
            let (new, mut cross) = old.successor(&format!("kontiki-{suffix}")).map_err(internal)?;
            cross.extend(api::pem::certificate_blocks(&earlier).take(CROSS_CERTIFICATES_MAX - 1));
            let store = Authority::create(&format!("kontiki-store-{suffix}")).map_err(internal)?;
            let (both, store_both) =
                (joined(&trusted, new.certificate()), joined(&store_trusted, store.certificate()));
            vec![
                phase(&[
                    ("ca.crt", both.as_str()),
                    ("ca-cross.crt", cross.as_str()),
                    ("store-ca.crt", store_both.as_str()),
                ]),
                phase(&[("ca.key", new.key()), ("store-ca.key", store.key())]),
                phase(&[("ca.crt", new.certificate()), ("store-ca.crt", store.certificate())]),
            ]
        }
        Key::ServiceAccountKey => {
            let new = pki::signing_key().map_err(internal)?;
            let both = joined(&read("sa.key")?, &new);
            vec![
                phase(&[("sa-accepted.key", both.as_str())]),
                phase(&[("sa.key", new.as_str())]),
                phase(&[("sa-accepted.key", "")]),
            ]
        }
        Key::EncryptionKey => {
            let (added, used) = encryption(&read("encryption.yaml")?)?;
            vec![phase(&[("encryption.yaml", added.as_str())]), phase(&[("encryption.yaml", used.as_str())])]
        }
    })
}

/// Returns two encryption configurations: one that adds a new key for decryption, and one that makes it the
/// write key.
fn encryption(current: &str) -> Result<(String, String), Status> {
    let refused = |why| Status::bad_request(format!("encryption.yaml cannot be rotated: {why}"));
    let added = with_keys_changed(current, KeyChange::Add).map_err(refused)?;
    let used = with_keys_changed(&added, KeyChange::Use).map_err(refused)?;
    let old = keys_by_rule(current).unwrap_or_default().concat();
    let rules = keys_by_rule(&used).unwrap_or_default();
    // Check that the new key becomes the write key. `KeyChange::Use` does not change which encryption
    // provider comes first.
    let new_key_writes = |keys: &Vec<Value>| keys.first().is_some_and(|writer| !old.contains(writer));
    if !rules.iter().filter(|keys| keys.iter().any(|key| !old.contains(key))).all(new_key_writes) {
        return Err(Status::bad_request(
            "the new key would not be used: the first provider in encryption.yaml must have local keys",
        ));
    }
    Ok((added, used))
}

/// Returns an identifier for each key of each rule: its secret, the KMS provider name, or null for
/// `identity`. A rule's first key is its write key.
fn keys_by_rule(configuration: &str) -> Option<Vec<Vec<Value>>> {
    if configuration.is_empty() {
        return Some(Vec::new());
    }
    // Discard the parse error, because it quotes the file, which contains keys.
    let parsed: Value = api::yaml::from_str(configuration).ok()?;
    let mut rules = Vec::new();
    for rule in parsed["resources"].as_array()? {
        let mut keys = Vec::new();
        let providers = rule["providers"].as_array().into_iter().flatten();
        for provider in providers.filter_map(Value::as_object).flat_map(serde_json::Map::values) {
            match provider["keys"].as_array() {
                Some(own) => keys.extend(own.iter().map(|key| key["secret"].clone())),
                None => keys.push(provider["name"].clone()),
            }
        }
        rules.push(keys);
    }
    Some(rules)
}

/// Fails if the configuration `new` lacks a key that is in the encryption configuration at `path`. That file
/// may hold the only copy of the key.
fn check_no_key_is_lost(path: &Path, new: &str) -> Result<(), Status> {
    let kept = keys_by_rule(new).unwrap_or_default().concat();
    let current = keys_by_rule(&read_or_empty(path).map_err(internal)?);
    if current.is_some_and(|rules| rules.iter().flatten().all(|key| key.is_null() || kept.contains(key))) {
        return Ok(());
    }
    Err(Status::internal(format!(
        "{} is invalid, or has a key that the rotation would delete: re-encrypt the objects that need \
         that key, and remove it",
        path.display()
    )))
}

/// Returns the total number of rotation phases applied to `dir`.
pub(super) fn generation(dir: &Path) -> Result<u64, Status> {
    Ok(read_or_empty(&dir.join("generation")).map_err(internal)?.trim().parse().unwrap_or(0))
}

/// Writes the phases not yet applied to the directory. `phases[0]` is generation `base + 1`. Performs
/// blocking I/O.
pub(super) fn write(dir: &Path, base: u64, phases: &[Phase]) -> Result<(), Status> {
    let _lock = lock(dir)?;
    let current = generation(dir)?;
    for (number, phase) in (base + 1..).zip(phases).filter(|(number, _)| *number > current) {
        if let Some(new) = phase.get("encryption.yaml") {
            check_no_key_is_lost(&Pki::encryption_path(dir), new)?;
        }
        for (name, text) in phase.iter().filter(|(name, _)| Pki::FILES.contains(&name.as_str())) {
            write_private(&dir.join(name), text.as_bytes()).map_err(internal)?;
        }
        // Write the generation last, so that after a power failure it never records a phase whose files were
        // lost.
        write_private(&dir.join("generation"), format!("{number}\n").as_bytes()).map_err(internal)?;
    }
    Ok(())
}

/// Exports the PKI files in encrypted form for a server that missed a rotation. Performs blocking I/O.
pub(super) fn export(dir: &Path) -> Result<String, Status> {
    let (_lock, mut files) = (lock(dir)?, Phase::new());
    for name in Pki::FILES.into_iter().filter(|name| *name != "backup.key" && dir.join(name).exists()) {
        files.insert(name.to_owned(), read_or_empty(&dir.join(name)).map_err(internal)?);
    }
    seal(Key::EncryptionKey, dir, &[files])
}

/// Installs the result of [`export`], unless the directory is already up to date. Blocking.
pub(super) fn import(dir: &Path, sealed: &str) -> Result<(), Status> {
    let mut files = open(Key::EncryptionKey, dir, sealed)?.pop().unwrap_or_default();
    let theirs: u64 = files.remove("generation").and_then(|text| text.trim().parse().ok()).unwrap_or(0);
    let (ours, path) = (generation(dir)?, Pki::encryption_path(dir));
    if theirs <= ours {
        return Ok(());
    }
    // The operator may have removed a retired key from the other servers, so the local file could hold its
    // last copy.
    if let Some(new) = files.get("encryption.yaml").filter(|new| check_no_key_is_lost(&path, new).is_err()) {
        let old = read_or_empty(&path).map_err(internal)?;
        write_private(&dir.join(format!("encryption-{ours}.yaml")), old.as_bytes()).map_err(internal)?;
        write_private(&path, new.as_bytes()).map_err(internal)?;
    }
    write(dir, theirs - 1, &[files])
}

/// Locks the PKI directory, which the servers of `kontiki up` share.
fn lock(dir: &Path) -> Result<File, Status> {
    let directory = File::open(dir).map_err(failed("open", dir)).map_err(internal)?;
    directory.lock().map_err(failed("lock", dir)).map_err(internal)?;
    Ok(directory)
}

/// Encrypts the key files of the rotation phases before they are written to the store, whose snapshots and
/// history must not reveal keys. Returns the nonce and ciphertext in Base64.
pub(super) fn seal(key: Key, dir: &Path, phases: &[Phase]) -> Result<String, Status> {
    let (nonce, mut bytes) =
        (rand::random::<[u8; NONCE_LEN]>(), serde_json::to_vec(phases).map_err(internal)?);
    let sealed = cipher(key, dir)?.seal_in_place_append_tag(
        Nonce::assume_unique_for_key(nonce),
        Aad::empty(),
        &mut bytes,
    );
    sealed.map_err(|_| Status::internal("the new keys cannot be encrypted"))?;
    Ok(STANDARD.encode([nonce.as_slice(), bytes.as_slice()].concat()))
}

/// Decrypts phases that were encrypted by [`seal`].
pub(super) fn open(key: Key, dir: &Path, sealed: &str) -> Result<Vec<Phase>, Status> {
    let foreign =
        || Status::internal(format!("{} differs from the pki directory of the other servers", dir.display()));
    let mut bytes = STANDARD.decode(sealed).map_err(internal)?;
    let (nonce, rest) = bytes.split_first_chunk_mut::<NONCE_LEN>().ok_or_else(foreign)?;
    let plain = cipher(key, dir)?.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), rest);
    api::json::from_slice(plain.map_err(|_| foreign())?).map_err(|_| foreign())
}

/// Derives a cipher from a key that all servers share and that this rotation does not change.
fn cipher(key: Key, dir: &Path) -> Result<LessSafeKey, Status> {
    let unchanged = match key {
        Key::Ca => "sa.key",
        Key::ServiceAccountKey | Key::EncryptionKey => "store-ca.key",
    };
    let secret = crate::files::read(&dir.join(unchanged)).map_err(internal)?;
    let derived = Sha256::new().chain_update("kontiki rotation\0").chain_update(secret).finalize();
    Ok(LessSafeKey::new(
        UnboundKey::new(&AES_256_GCM, &derived).expect("a SHA-256 digest is a valid AES-256 key"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_can_be_used_after_every_file_of_every_phase() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, other) = (&dir.path().join("ours"), &dir.path().join("theirs"));
        Pki::open(dir).unwrap();
        Pki::open(other).unwrap();
        for key in [Key::Ca, Key::ServiceAccountKey, Key::EncryptionKey, Key::Ca] {
            let planned = phases(key, dir).unwrap();
            assert_eq!(planned.len(), key.phases().len());
            let sealed = seal(key, dir, &planned).unwrap();
            assert!(open(key, other, &sealed).is_err());
            for (name, text) in planned.iter().flatten() {
                write_private(&dir.join(name), text.as_bytes()).unwrap();
                let pki = Pki::load(dir).unwrap();
                assert!(pki::is_issued_by(&pki.client("ann", &[]).unwrap().certificate, pki.ca()));
                assert!(pki::is_issued_by(&pki.store_client("ann").unwrap().certificate, pki.store_ca()));
                assert_eq!(open(key, dir, &sealed).unwrap(), planned);
            }
        }
    }

    #[test]
    fn a_key_that_only_this_server_has_is_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, path) = (dir.path(), Pki::encryption_path(dir.path()));
        Pki::open(dir).unwrap();
        let (shared, planned) = (read_or_empty(&path).unwrap(), phases(Key::EncryptionKey, dir).unwrap());
        let edited = with_keys_changed(&shared, KeyChange::Add).unwrap();
        write_private(&path, edited.as_bytes()).unwrap();
        write(dir, 0, &planned).unwrap_err();
        assert_eq!((read_or_empty(&path).unwrap(), generation(dir).unwrap()), (edited, 0));
        write_private(&path, shared.as_bytes()).unwrap();
        write(dir, 0, &planned).unwrap();
        assert_eq!(generation(dir).unwrap(), 2);
    }

    #[test]
    fn a_directory_that_missed_rotations_imports_the_keys_and_never_goes_back() {
        let scratch = tempfile::tempdir().unwrap();
        let (current, reverted) = (&scratch.path().join("a"), &scratch.path().join("b"));
        let files = |dir: &Path| Pki::FILES.map(|name| read_or_empty(&dir.join(name)).unwrap());
        Pki::open(current).unwrap();
        for (name, text) in Pki::FILES.into_iter().zip(files(current)) {
            write_private(&reverted.join(name), text.as_bytes()).unwrap();
        }
        let outdated = export(current).unwrap();
        for key in [Key::EncryptionKey, Key::ServiceAccountKey] {
            write(current, generation(current).unwrap(), &phases(key, current).unwrap()).unwrap();
        }
        let own = registry::encryption::new_configuration();
        write_private(&Pki::encryption_path(reverted), own.as_bytes()).unwrap();
        for sealed in [export(current).unwrap(), outdated] {
            import(reverted, &sealed).unwrap();
            assert_eq!(files(reverted), files(current));
        }
        assert_eq!(read_or_empty(&reverted.join("encryption-0.yaml")).unwrap(), own);
    }

    #[test]
    fn a_rotation_whose_key_would_not_encrypt_is_refused() {
        let usual = registry::encryption::new_configuration();
        let identity_first = usual.replacen("providers:\n", "providers:\n  - identity: {}\n", 1);
        encryption(&usual).unwrap();
        encryption(&identity_first).unwrap_err();
    }

    #[test]
    fn a_key_that_is_named_after_a_future_time_can_be_rotated() {
        let current = registry::encryption::new_configuration().replace("name: key-2", "name: key-9");
        let (added, used) = encryption(&current).unwrap();
        let [old, added, used] = [current, added, used].map(|text| keys_by_rule(&text).unwrap().concat());
        assert_eq!((&added[0], &used[0], &used[1]), (&old[0], &added[1], &old[0]));
    }
}
