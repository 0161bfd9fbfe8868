//! Bootstrap tokens: signs `kube-public/cluster-info` with those that are for signing, and deletes those that have expired.
//!
//! A machine that has only a token can tell by the signature that the ConfigMap is from a cluster that knows the token.

mod plan;

use api::bootstrap_token::{NAMESPACE, SECRET_TYPE};
use async_trait::async_trait;
use client::{
    Client, Error, Informer, ObjectKey, Queue, clock,
    driver::{After, Reconcile, after, enqueue},
    informer::Selection,
    refs,
    typed::Deletion,
};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use serde_json::json;

use self::plan::Plan;
use crate::environment::Environment;

const PUBLIC_NAMESPACE: &str = "kube-public";
const CLUSTER_INFO: &str = "cluster-info";

struct Controller {
    client: Client,
    tokens: Informer<Secret>,
    published: Informer<ConfigMap>,
}

pub(crate) fn start(env: &Environment) {
    let within = |namespace: &str, fields: String| Selection {
        namespace: namespace.to_owned(),
        fields,
        ..Selection::default()
    };
    let controller = Controller {
        client: env.client.clone(),
        tokens: env.informers.select(within(NAMESPACE, format!("type={SECRET_TYPE}"))),
        published: env.informers.select(within(PUBLIC_NAMESPACE, format!("metadata.name={CLUSTER_INFO}"))),
    };
    let queue = Queue::default();
    enqueue(&controller.tokens, &queue, |_| vec![ObjectKey::new(PUBLIC_NAMESPACE, CLUSTER_INFO)]);
    enqueue(&controller.published, &queue, |change| vec![change.key()]);
    env.drive("bootstraptoken", controller, queue);
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let (tokens, published) = (self.tokens.list(), self.published.get(key));
        let plan = Plan::new(&tokens, published.as_ref().and_then(|map| map.data.as_ref()), clock::now());
        if let Some(published) = published.filter(|_| !plan.signatures.is_empty()) {
            self.client.merge_seen(&*published, json!({"data": plan.signatures})).await?;
        }
        for token in plan.expired {
            let deletion = Deletion::of_uid(refs::uid(token));
            match self.client.delete::<Secret>(NAMESPACE, refs::name(token), &deletion).await {
                Err(error) if !error.is_not_found() => return Err(error),
                Ok(()) | Err(_) => {}
            }
        }
        Ok(plan.next_expiration.map_or(After::Change, after))
    }
}
