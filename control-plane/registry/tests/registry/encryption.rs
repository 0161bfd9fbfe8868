//! Encryption at rest: stored values, key rotation and missing keys.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use registry::{
    ListOptions, Options,
    encryption::{
        Encryption, KeyChange, KeyService, KeyServiceError, KeyServiceStatus, WrappedKey, new_configuration,
        with_keys_changed,
    },
};
use serde_json::json;
use store_client::{KeyRange, Kv as _, Op, Range, Revision, Txn, memory::MemoryKv};

use crate::support::{World, names, scope};

const PREFIX: &str = "/registry/core/secrets/d/";

/// An in-memory KMS plugin. Its key encryption keys are numbers, and it wraps data by adding the number to
/// it.
#[derive(Default)]
struct Service {
    is_down: AtomicBool,
    key: AtomicUsize,
    unwrapped: AtomicUsize,
}

impl Service {
    fn answer<T>(&self, answer: T) -> Result<T, KeyServiceError> {
        if self.is_down.load(Ordering::SeqCst) { Err(KeyServiceError("down".to_owned())) } else { Ok(answer) }
    }
}

#[async_trait]
impl KeyService for Service {
    async fn status(&self) -> Result<KeyServiceStatus, KeyServiceError> {
        let key_id = self.key.load(Ordering::SeqCst).to_string();
        self.answer(KeyServiceStatus { version: "v2".into(), healthz: "ok".into(), key_id })
    }

    async fn encrypt(&self, _: &str, plain: &[u8]) -> Result<WrappedKey, KeyServiceError> {
        let key = self.key.load(Ordering::SeqCst);
        let ciphertext = plain.iter().map(|byte| byte.wrapping_add(key as u8 + 1)).collect();
        let annotations = [("a.example.com".to_owned(), "x".into())].into();
        self.answer(WrappedKey { key_id: key.to_string(), ciphertext, annotations })
    }

    async fn decrypt(&self, _: &str, wrapped: &WrappedKey) -> Result<Vec<u8>, KeyServiceError> {
        self.unwrapped.fetch_add(1, Ordering::SeqCst);
        assert_eq!(wrapped.annotations["a.example.com"], "x");
        let key: u8 = wrapped.key_id.parse().unwrap();
        self.answer(wrapped.ciphertext.iter().map(|byte| byte.wrapping_sub(key + 1)).collect())
    }
}

struct Cluster {
    kv: MemoryKv,
    dir: tempfile::TempDir,
    service: Arc<Service>,
}

impl Cluster {
    /// Creates a cluster, and starts and populates its first server.
    async fn start(configuration: &str) -> (Self, World) {
        let cluster = Self {
            kv: MemoryKv::with_retention(&registry::past::Options::default().store_retention()),
            dir: tempfile::tempdir().unwrap(),
            service: Arc::default(),
        };
        std::fs::write(cluster.file(), configuration).unwrap();
        let world = cluster.server().await;
        world.populate().await;
        (cluster, world)
    }

    fn file(&self) -> PathBuf {
        self.dir.path().join("encryption.yaml")
    }

    /// Starts another server on the same store.
    async fn server(&self) -> World {
        let service = Arc::clone(&self.service);
        let connect = Box::new(move |_: &str| Ok(Arc::clone(&service) as Arc<dyn KeyService>));
        let encryption = Encryption::open(&self.file(), connect).unwrap();
        World::start(self.kv.clone(), Options::default(), encryption).await
    }

    /// Returns a Secret's raw stored value.
    async fn stored(&self, name: &str) -> bytes::Bytes {
        let key = KeyRange::Key(format!("{PREFIX}{name}").into());
        self.kv.range(Range::new(key)).await.unwrap().kvs[0].value.clone()
    }

    async fn write(&self, name: &str, value: bytes::Bytes) {
        let put = Op::put(format!("{PREFIX}{name}"), value);
        self.kv.txn(Txn { success: vec![put], ..Txn::default() }).await.unwrap();
    }
}

fn secret(name: &str) -> serde_json::Value {
    json!({"metadata": {"name": name}, "stringData": {"k": "plain words"}})
}

fn has_plain_text(value: &[u8]) -> bool {
    value.windows(6).any(|part| part == b"Secret")
}

async fn keys(world: &World) -> Vec<(String, u64)> {
    let overview = world.registry.encryption_overview().await.unwrap();
    let secrets = overview.resources.into_iter().find(|of| of.resource == "secrets");
    secrets.into_iter().flat_map(|of| of.objects).collect()
}

#[tokio::test]
async fn a_secret_is_encrypted_in_the_store_and_nowhere_else() {
    let (cluster, world) = Cluster::start(&new_configuration()).await;
    let created = world.create("secrets", secret("a")).await.unwrap();
    assert!(!has_plain_text(&cluster.stored("a").await));
    world.create("configmaps", json!({"metadata": {"name": "a"}})).await.unwrap();
    let map =
        cluster.kv.range(Range::new(KeyRange::Key("/registry/core/configmaps/d/a".into()))).await.unwrap();
    assert!(map.kvs[0].value.starts_with(b"KTJ1"));

    // Update the Secret, then read it at the current and an old revision through both servers.
    let mut changed = created.clone();
    changed["data"]["k"] = json!("Yg==");
    world.update("secrets", changed).await.unwrap();
    for server in [&world, &cluster.server().await] {
        assert_eq!(server.get("secrets", "a").await.unwrap()["data"]["k"], "Yg==");
        let old = crate::past::exactly(api::meta::resource_version(&created).parse().unwrap());
        let listed = server.list("secrets", old).await.unwrap();
        let listed: serde_json::Value = serde_json::from_slice(&listed.items[0].json.bytes()).unwrap();
        assert_eq!(listed["data"]["k"], created["data"]["k"]);
    }
}

#[tokio::test]
async fn a_value_moved_to_another_key_is_treated_as_absent() {
    let (cluster, world) = Cluster::start(&new_configuration()).await;
    world.create("secrets", secret("a")).await.unwrap();
    cluster.write("b", cluster.stored("a").await).await;
    world.create("secrets", secret("c")).await.unwrap();
    assert_eq!(world.get("secrets", "b").await.unwrap_err().code, 404);
    assert_eq!(world.list("secrets", ListOptions::default()).await.unwrap().items.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn keys_rotate_online_and_objects_are_reencrypted() {
    let plain = new_configuration().replace("  - aesgcm:", "  - identity: {}\n  - aesgcm:");
    let (cluster, world) = Cluster::start(&plain).await;
    let other = cluster.server().await;
    world.create("secrets", secret("old")).await.unwrap();
    assert!(has_plain_text(&cluster.stored("old").await));

    // Enable encryption. Existing unencrypted values stay readable.
    let first = new_configuration();
    std::fs::write(cluster.file(), &first).unwrap();
    tokio::time::sleep(Duration::from_secs(6)).await;
    world.create("secrets", secret("new")).await.unwrap();
    assert!(!has_plain_text(&cluster.stored("new").await));
    assert_eq!(world.get("secrets", "old").await.unwrap()["metadata"]["name"], "old");
    assert_eq!(world.registry.encryption_overview().await.unwrap().outdated, 1);

    // Rotate the key. The other server reloads the file when it encounters the unknown key.
    std::fs::write(cluster.file(), with_keys_changed(&first, KeyChange::Replace).unwrap()).unwrap();
    let last = cluster.server().await;
    last.create("secrets", secret("newest")).await.unwrap();
    assert_eq!(other.get("secrets", "newest").await.unwrap()["metadata"]["name"], "newest");
    assert_eq!(keys(&last).await.len(), 3);
    let before = last.get("secrets", "old").await.unwrap();
    let done = last.registry.reencrypt("").await.unwrap();
    assert_eq!((done.rewritten, done.next.as_str()), (2, ""));
    assert_eq!(keys(&last).await.iter().map(|(_, n)| *n).collect::<Vec<_>>(), [3]);
    assert_eq!(last.get("secrets", "old").await.unwrap()["data"], before["data"]);

    // An invalid configuration file is ignored.
    std::fs::write(cluster.file(), "nonsense").unwrap();
    tokio::time::sleep(Duration::from_secs(6)).await;
    last.create("secrets", secret("after")).await.unwrap();
    assert_eq!(keys(&last).await, [(keys(&last).await[0].0.clone(), 4)]);
}

#[tokio::test(start_paused = true)]
async fn a_no_op_update_encrypts_a_plaintext_secret() {
    let plain = new_configuration().replace("  - aesgcm:", "  - identity: {}\n  - aesgcm:");
    let (cluster, world) = Cluster::start(&plain).await;
    let created = world.create("secrets", secret("a")).await.unwrap();
    std::fs::write(cluster.file(), new_configuration()).unwrap();
    tokio::time::sleep(Duration::from_secs(6)).await;
    let written = world.update("secrets", created).await.unwrap();
    assert!(!has_plain_text(&cluster.stored("a").await));
    let again = world.update("secrets", written.clone()).await.unwrap();
    assert_eq!(again, written, "nothing is left to do");
}

#[tokio::test(start_paused = true)]
async fn without_its_key_a_resource_is_unavailable_and_not_empty() {
    let (cluster, world) = Cluster::start(&new_configuration()).await;
    world.create("secrets", secret("a")).await.unwrap();
    let text = std::fs::read_to_string(cluster.file()).unwrap();
    std::fs::write(cluster.file(), new_configuration()).unwrap();
    let stranger = cluster.server().await;
    let refusal = stranger.get("secrets", "a").await.unwrap_err();
    assert!(matches!(refusal.code, 429 | 503), "{refusal:?}");
    assert!(stranger.list("secrets", ListOptions::default()).await.is_err());
    stranger.list("configmaps", ListOptions::default()).await.unwrap();
    std::fs::write(cluster.file(), text).unwrap();
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert_eq!(stranger.list("secrets", ListOptions::default()).await.unwrap().items.len(), 1);
}

const WITH_SERVICE: &str = "{apiVersion: apiserver.config.k8s.io/v1, kind: EncryptionConfiguration, resources: [{resources: [secrets],
    providers: [{kms: {apiVersion: v2, name: vault, endpoint: 'unix:///run/kms.sock'}}]}]}";

#[tokio::test(start_paused = true)]
async fn a_key_service_is_called_once_per_server_and_its_new_keys_are_used() {
    let (cluster, world) = Cluster::start(WITH_SERVICE).await;
    for name in ["a", "b", "c"] {
        world.create("secrets", secret(name)).await.unwrap();
    }
    assert!(!has_plain_text(&cluster.stored("a").await));
    assert_eq!(cluster.service.unwrapped.load(Ordering::SeqCst), 0);
    let other = cluster.server().await;
    assert_eq!(other.list("secrets", ListOptions::default()).await.unwrap().items.len(), 3);
    assert_eq!(cluster.service.unwrapped.load(Ordering::SeqCst), 1);

    cluster.service.key.store(1, Ordering::SeqCst);
    tokio::time::sleep(Duration::from_secs(70)).await;
    world.create("secrets", secret("d")).await.unwrap();
    assert_eq!(keys(&world).await, [("kms/vault/0".to_owned(), 3), ("kms/vault/1".to_owned(), 1)]);
    assert_eq!(world.registry.reencrypt("").await.unwrap().rewritten, 3);
    assert_eq!(keys(&world).await, [("kms/vault/1".to_owned(), 4)]);
}

#[tokio::test(start_paused = true)]
async fn all_objects_are_readable_after_a_kms_outage() {
    let (cluster, world) = Cluster::start(WITH_SERVICE).await;
    world.create("secrets", secret("a")).await.unwrap();
    let other = cluster.server().await;
    assert_eq!(other.list("secrets", ListOptions::default()).await.unwrap().items.len(), 1);

    // A third server writes with a key that the second cannot unwrap.
    let third = cluster.server().await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.service.is_down.store(true, Ordering::SeqCst);
    third.create("secrets", secret("b")).await.unwrap();
    third.create("secrets", secret("c")).await.unwrap();
    assert!(other.list("secrets", ListOptions::default()).await.is_err());
    assert!(third.registry.encryption().key_services()[0].1.is_ok());
    tokio::time::sleep(Duration::from_secs(240)).await;
    assert_eq!(third.registry.encryption().key_services()[0].1, Err(KeyServiceError("down".to_owned())));
    assert_eq!(third.create("secrets", secret("d")).await.unwrap_err().code, 503);
    third.create("configmaps", json!({"metadata": {"name": "a"}})).await.unwrap();

    let late = cluster.server().await;
    assert!(late.list("secrets", ListOptions::default()).await.is_err());
    cluster.service.is_down.store(false, Ordering::SeqCst);
    tokio::time::sleep(Duration::from_secs(20)).await;
    for server in [&other, &late] {
        assert_eq!(server.list("secrets", ListOptions::default()).await.unwrap().items.len(), 3);
    }
    let kept = Range::new(KeyRange::prefix(PREFIX)).configure(|it| it.revision = Revision(0));
    assert!(cluster.kv.range(kept).await.unwrap().kvs.iter().all(|kv| !has_plain_text(&kv.value)));
}

#[tokio::test(start_paused = true)]
async fn past_secrets_are_kept_encrypted_and_one_without_its_key_fails_alone() {
    let first = new_configuration();
    let (cluster, world) = Cluster::start(&first).await;
    world.create("secrets", secret("old")).await.unwrap();
    let early = world.now();
    world.set("secrets", "old", "bmV3").await;
    world.outlive_window().await;
    assert_eq!(world.value_at(early, "secrets", "old").await.unwrap(), "cGxhaW4gd29yZHM=");

    std::fs::write(cluster.file(), new_configuration()).unwrap();
    tokio::time::sleep(Duration::from_secs(6)).await;
    world.create("secrets", secret("new")).await.unwrap();
    let late = world.now();
    world.create("secrets", secret("newest")).await.unwrap();
    world.outlive_window().await;
    let registry::past::PointInTime::Revision(first) = early else { unreachable!() };
    let old = Range::new(KeyRange::prefix(PREFIX)).configure(|it| it.revision = Revision(first));
    let old = cluster.kv.past().unwrap().page_at(old).await.unwrap();
    assert!(old.kvs.len() == 1 && !has_plain_text(&old.kvs[0].value));
    assert_eq!(world.value_at(late, "secrets", "old").await.unwrap_err().code, 410);
    let then = world.registry.at(late).await.unwrap();
    let (listed, left_out) = then.list_past(&scope("secrets"), &ListOptions::default()).await.unwrap();
    assert_eq!((names(&listed), left_out[0].name.as_str()), (vec!["new"], "old"));
}
