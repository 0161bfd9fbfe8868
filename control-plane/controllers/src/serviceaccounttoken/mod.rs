//! Populates `kubernetes.io/service-account-token` Secrets, and deletes those whose service account no longer
//! exists.
//!
//! Maintains each token Secret's `token`, `ca.crt` and `namespace` keys, and its service account UID
//! annotation. The API server signs the token.

use api::{
    identity::{ACCOUNT_NAME, ACCOUNT_UID, LEGACY_TOKEN, TOKEN_SECRET_TYPE},
    objects::Target,
};
use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, Queue,
    driver::{After, Reconcile},
    informer::Selection,
    refs, typed,
};
use k8s_openapi::{
    ByteString,
    api::core::v1::{Secret, ServiceAccount},
};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::{ClusterCa, Options, catalog::READ};

struct Controller {
    client: Client,
    secrets: Informer<Secret>,
    accounts: Informer<ServiceAccount>,
    ca: watch::Receiver<ClusterCa>,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "", &["secrets", "serviceaccounts"])
        // The API server issues a Secret's token only to callers that can update that Secret.
        .allow(&["update", "patch", "delete"], "", &["secrets"])
        .allow(&["create"], "", &["serviceaccounts/token"])
}

pub(crate) fn start(context: &Context, options: &Options) {
    let controller = Controller {
        client: context.client.clone(),
        secrets: context.informers.select(Selection::of_fields(&format!("type={TOKEN_SECRET_TYPE}"))),
        accounts: context.informers.get(),
        ca: options.ca(),
    };
    let (queue, secrets) = (Queue::default(), controller.secrets.clone());
    let (all, again) = (controller.secrets.clone(), queue.clone());
    options.on_ca_change(context, move || {
        all.list().iter().for_each(|secret| again.add(ObjectKey::of(&secret.metadata)));
    });
    context
        .controller_with_queue("serviceaccounttoken", queue)
        .reconciles(&controller.secrets)
        .watches(&controller.accounts, move |change| {
            let account = change.key();
            let own = secrets
                .in_namespace(&account.namespace)
                .into_iter()
                .filter(|secret| annotation(secret, ACCOUNT_NAME) == account.name);
            own.map(|secret| ObjectKey::of(&secret.metadata)).collect()
        })
        .run(controller);
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(secret) = self.secrets.get(key).filter(|secret| !refs::is_terminating(&**secret)) else {
            return Ok(After::Change);
        };
        match self.account_uid(&secret).await? {
            Some(uid) => self.fill(&secret, &uid).await?,
            None => match self.client.delete_seen(&*secret).await {
                Err(error) if !error.is_not_found() && !error.is_conflict() => return Err(error),
                Ok(()) | Err(_) => {}
            },
        }
        Ok(After::Change)
    }
}

impl Controller {
    /// Returns the UID of the Secret's service account, or `None` if it was deleted or recreated.
    async fn account_uid(&self, secret: &Secret) -> Result<Option<String>, Error> {
        let (namespace, name, wanted) =
            (refs::namespace(secret), annotation(secret, ACCOUNT_NAME), annotation(secret, ACCOUNT_UID));
        let fitting = |account: &ServiceAccount| {
            Some(refs::uid(account).to_owned()).filter(|uid| wanted.is_empty() || uid == wanted)
        };
        if !api::names::is_dns_subdomain(name) {
            return Ok(None);
        }
        match self.accounts.find(namespace, name).and_then(|account| fitting(&account)) {
            Some(uid) => Ok(Some(uid)),
            // The account may have been created just before the Secret and not be cached yet.
            None => Ok(self
                .client
                .namespaced::<ServiceAccount>(namespace)
                .get_opt(name)
                .await?
                .as_ref()
                .and_then(fitting)),
        }
    }

    async fn fill(&self, secret: &Secret, account_uid: &str) -> Result<(), Error> {
        if secret.immutable == Some(true) {
            return Ok(());
        }
        let has =
            |key: &str| secret.data.as_ref().and_then(|data| data.get(key)).map_or(&[][..], |value| &value.0);
        let mut data = serde_json::Map::new();
        let mut put =
            |key: &str, text: &str| data.insert(key.to_owned(), json!(ByteString(text.as_bytes().to_vec())));
        let root_ca = self.ca.borrow().certificates.clone();
        if !root_ca.is_empty() && has("ca.crt") != root_ca.as_bytes() {
            put("ca.crt", &root_ca);
        }
        if has("namespace").is_empty() {
            put("namespace", refs::namespace(secret));
        }
        if has("token").is_empty() {
            put("token", &self.token(secret).await?);
        }
        if data.is_empty() {
            return Ok(());
        }
        let patch = json!({"metadata": {"annotations": {ACCOUNT_UID: account_uid}}, "data": data});
        self.client.merge_if_unchanged(secret, patch).await.map(drop)
    }

    async fn token(&self, secret: &Secret) -> Result<String, Error> {
        let bound = json!({"apiVersion": "v1", "kind": "Secret", "name": refs::name(secret), "uid": refs::uid(secret)});
        let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
            "metadata": {"annotations": {LEGACY_TOKEN: ""}}, "spec": {"boundObjectRef": bound}});
        let account = Target::new(
            typed::resource_of::<ServiceAccount>(),
            refs::namespace(secret),
            annotation(secret, ACCOUNT_NAME),
        );
        let failed = |why: String| Error::internal("request a token for secret", refs::name(secret), why);
        let target = account.subresource("token");
        let response = self
            .client
            .objects()
            .create(&target, typed::encode(&request)?, self.client.write_options())
            .await;
        let response: Value = typed::decode(&response.map_err(|why| failed(why.message))?)?;
        // A token stored in a Secret must not expire. An API server that ignores the annotation on the token
        // request issues an expiring token, so reject that.
        let token = response["status"]["token"]
            .as_str()
            .filter(|_| response["status"]["expirationTimestamp"].is_null());
        token
            .map(str::to_owned)
            .ok_or_else(|| failed("the server does not support tokens for Secrets".to_owned()))
    }
}

fn annotation<'a>(secret: &'a Secret, key: &str) -> &'a str {
    secret.metadata.annotations.as_ref().and_then(|all| all.get(key)).map_or("", String::as_str)
}
