//! The bootstrap signer and token cleaner. They sign `kube-public/cluster-info` with the tokens enabled for
//! signing, and delete expired tokens.
//!
//! The signature lets a machine that has only a token verify that the ConfigMap comes from a cluster with the
//! same token.

mod plan;

use api::bootstrap_token::{NAMESPACE, SECRET_TYPE};
use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, clock,
    driver::{After, Reconcile, after},
    informer::Selection,
};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use serde_json::json;

use self::plan::Plan;
use crate::{Options, catalog::READ, writes::if_found};

const PUBLIC_NAMESPACE: &str = "kube-public";
const CLUSTER_INFO: &str = "cluster-info";

struct Signer {
    client: Client,
    tokens: Informer<Secret>,
    published: Informer<ConfigMap>,
}

pub(crate) fn signer_permissions() -> Permissions {
    Permissions::new().in_namespace(NAMESPACE, Permissions::new().allow(READ, "", &["secrets"])).in_namespace(
        PUBLIC_NAMESPACE,
        Permissions::new().allow(READ, "", &["configmaps"]).allow_named(
            &["patch"],
            "",
            &["configmaps"],
            &[CLUSTER_INFO],
        ),
    )
}

pub(crate) fn start_signer(context: &Context, _: &Options) {
    let selection = Selection::of_fields(&format!("metadata.name={CLUSTER_INFO}")).within(PUBLIC_NAMESPACE);
    let (tokens, published) = (tokens(context), context.informers.select(selection));
    let signer = Signer { client: context.client.clone(), tokens, published };
    context
        .controller("bootstrapsigner")
        .reconciles(&signer.published)
        .watches(&signer.tokens, |_| vec![ObjectKey::new(PUBLIC_NAMESPACE, CLUSTER_INFO)])
        .run(signer);
}

pub(crate) fn cleaner_permissions() -> Permissions {
    Permissions::new().in_namespace(
        NAMESPACE,
        Permissions::new().allow(READ, "", &["secrets"]).allow(&["delete"], "", &["secrets"]),
    )
}

pub(crate) fn start_cleaner(context: &Context, _: &Options) {
    context.controller("tokencleaner").reconciles(&tokens(context)).run_fn(|token, context| async move {
        let tokens = [token];
        let plan = Plan::new(&tokens, None, clock::now());
        for token in plan.expired {
            if_found(context.client.delete_seen(token).await)?;
        }
        Ok(plan.next_expiration.map_or(After::Change, after))
    });
}

fn tokens(context: &Context) -> Informer<Secret> {
    context.informers.select(Selection::of_fields(&format!("type={SECRET_TYPE}")).within(NAMESPACE))
}

#[async_trait]
impl Reconcile for Signer {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let (tokens, published) = (self.tokens.list(), self.published.get(key));
        let plan = Plan::new(&tokens, published.as_ref().and_then(|map| map.data.as_ref()), clock::now());
        if let Some(published) = published.filter(|_| !plan.signatures.is_empty()) {
            self.client.merge_if_unchanged(&*published, json!({"data": plan.signatures})).await?;
        }
        Ok(plan.next_expiration.map_or(After::Change, after))
    }
}
