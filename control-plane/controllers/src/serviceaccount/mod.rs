//! The service account controller.
//!
//! Ensures that every namespace has the `default` ServiceAccount and the `kube-root-ca.crt` ConfigMap.

use std::collections::BTreeMap;

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, Queue,
    driver::{After, Reconcile},
    informer::{Cached, Change, Selection},
    refs,
    volumes::annotation,
};
use k8s_openapi::{
    api::core::v1::{ConfigMap, Namespace, ServiceAccount},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use tokio::sync::watch;

use crate::{ClusterCa, Options, catalog::READ};

const ACCOUNT: &str = "default";
const ROOT_CA: &str = "kube-root-ca.crt";
const ROOT_CA_KEY: &str = "ca.crt";
const DESCRIPTION: &str = "kubernetes.io/description";
const DESCRIPTION_TEXT: &str = "Contains a CA bundle that can be used to verify the kube-apiserver when using internal \
                                endpoints such as the internal service IP or kubernetes.default.svc. No other usage is \
                                guaranteed across distributions of Kubernetes clusters.";

struct Accounts {
    client: Client,
    namespaces: Informer<Namespace>,
    accounts: Informer<ServiceAccount>,
}

struct Publisher {
    client: Client,
    namespaces: Informer<Namespace>,
    bundles: Informer<ConfigMap>,
    ca: watch::Receiver<ClusterCa>,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new().allow(READ, "", &["namespaces", "serviceaccounts"]).allow(
        &["create"],
        "",
        &["serviceaccounts"],
    )
}

pub(crate) fn start(context: &Context, _: &Options) {
    let controller = Accounts {
        client: context.client.clone(),
        namespaces: context.informers.get(),
        accounts: context.informers.select(Selection::of_fields(&format!("metadata.name={ACCOUNT}"))),
    };
    context
        .controller("serviceaccount")
        .reconciles(&controller.namespaces)
        .watches(&controller.accounts, namespace_of)
        .run(controller);
}

pub(crate) fn publisher_permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "", &["namespaces", "configmaps"])
        .allow(&["create"], "", &["configmaps"])
        .allow_named(&["update"], "", &["configmaps"], &[ROOT_CA])
}

pub(crate) fn start_publisher(context: &Context, options: &Options) {
    let ca = options.ca();
    if ca.borrow().certificates.is_empty() {
        return;
    }
    let controller = Publisher {
        client: context.client.clone(),
        namespaces: context.informers.get(),
        bundles: context.informers.select(Selection::of_fields(&format!("metadata.name={ROOT_CA}"))),
        ca,
    };
    let queue = Queue::default();
    let (namespaces, again) = (controller.namespaces.clone(), queue.clone());
    options.on_ca_change(context, move || {
        namespaces.list().iter().for_each(|namespace| again.add(ObjectKey::of(&namespace.metadata)));
    });
    context
        .controller_with_queue("root-ca-cert-publisher", queue)
        .reconciles(&controller.namespaces)
        .watches(&controller.bundles, namespace_of)
        .run(controller);
}

fn is_active(namespaces: &Informer<Namespace>, key: &ObjectKey) -> bool {
    namespaces.get(key).is_some_and(|namespace| !refs::is_terminating(&*namespace))
}

fn namespace_of<K: Cached>(change: &Change<K>) -> Vec<ObjectKey> {
    vec![ObjectKey::cluster(&change.key().namespace)]
}

#[async_trait]
impl Reconcile for Accounts {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        if is_active(&self.namespaces, key) && self.accounts.find(&key.name, ACCOUNT).is_none() {
            let account =
                ServiceAccount { metadata: object_meta(&key.name, ACCOUNT), ..ServiceAccount::default() };
            ignore_expected_errors(self.client.create(&account).await)?;
        }
        Ok(After::Change)
    }
}

#[async_trait]
impl Reconcile for Publisher {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        if is_active(&self.namespaces, key) {
            self.publish_root_ca(&key.name).await?;
        }
        Ok(After::Change)
    }
}

impl Publisher {
    async fn publish_root_ca(&self, namespace: &str) -> Result<(), Error> {
        let known = self.bundles.find(namespace, ROOT_CA);
        let root_ca = self.ca.borrow().certificates.clone();
        let data = Some(BTreeMap::from([(ROOT_CA_KEY.to_owned(), root_ca)]));
        let is_described = |bundle: &ConfigMap| {
            annotation(&bundle.metadata, DESCRIPTION).is_some_and(|text| !text.is_empty())
        };
        if known.as_deref().is_some_and(|bundle| bundle.data == data && is_described(bundle)) {
            return Ok(());
        }
        let mut bundle = known.as_deref().cloned().unwrap_or_else(|| ConfigMap {
            metadata: object_meta(namespace, ROOT_CA),
            ..ConfigMap::default()
        });
        bundle.data = data;
        let annotations = bundle.metadata.annotations.get_or_insert_default();
        annotations.insert(DESCRIPTION.to_owned(), DESCRIPTION_TEXT.to_owned());
        match known {
            None => ignore_expected_errors(self.client.create(&bundle).await),
            Some(_) => self.client.update(&bundle).await.map(|_| ()),
        }
    }
}

fn object_meta(namespace: &str, name: &str) -> ObjectMeta {
    ObjectMeta { namespace: Some(namespace.to_owned()), name: Some(name.to_owned()), ..ObjectMeta::default() }
}

/// Ignores errors caused by an existing object or a terminating namespace.
fn ignore_expected_errors<K>(outcome: Result<K, Error>) -> Result<(), Error> {
    match outcome {
        Err(error) if !error.is_already_exists() && !error.is_namespace_terminating() => Err(error),
        _ => Ok(()),
    }
}
