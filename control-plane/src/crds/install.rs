//! Installs a server's CRDs at startup. Several servers may do so concurrently.

use api::{
    GroupVersionResource, Reason, Status,
    objects::{Objects, Target, WriteOptions},
};
use serde_json::Value;
use tokio::time::{sleep, timeout};
use tracing::info;

use super::{
    Definition,
    plan::{self, Membership},
};
use crate::{
    Error,
    limits::{CRD_POLL, CRD_TIMEOUT},
};

const FIELD_MANAGER: &str = "kontiki-builder";

/// Installs the CRDs that one server was built with.
pub(crate) struct Installer {
    pub(crate) definitions: Vec<Definition>,
    /// Identifies the server if it is not a member of the store.
    pub(crate) server_name: String,
    pub(crate) store: Option<store::Handle>,
}

impl Installer {
    /// Merges each of the server's CRDs into the stored CRD, and waits until this server serves the custom
    /// resource.
    pub(crate) async fn run(&self, objects: &dyn Objects) -> Result<(), Error> {
        for own in &self.definitions {
            let mut last = "the API did not respond".to_owned();
            let attempts = async {
                let mut backoff = retry::STARTUP.backoff();
                loop {
                    let Err(status) = self.attempt(objects, own, &mut last).await else { return true };
                    last = status.message;
                    if !matches!(status.code, 404 | 409 | 429 | 500..) {
                        return false;
                    }
                    backoff.wait().await;
                }
            };
            let is_installed = timeout(CRD_TIMEOUT, attempts).await.unwrap_or(false);
            if !is_installed {
                return Err(Error::Crd { name: own.name.clone(), why: last });
            }
        }
        Ok(())
    }

    async fn attempt(
        &self,
        objects: &dyn Objects,
        own: &Definition,
        last: &mut String,
    ) -> Result<(), Status> {
        let resource = GroupVersionResource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions");
        let target = Target::new(resource, "", own.name.as_str());
        let mut stored = self.write(objects, &target, own).await?;
        let (current, desired) = (plan::storage_version(&stored), plan::storage_version(&own.manifest));
        if current != desired {
            info!(crd = own.name, current, desired, "keeping the storage version of another release");
        }
        "it did not become established".clone_into(last);
        while !is_established(&stored)? {
            sleep(CRD_POLL).await;
            stored = parse(&objects.get(&target).await?)?;
        }
        // Another server may have established the CRD. Discovery is a consistent read, so this call waits
        // until the local server has caught up.
        objects.discover().await?;
        Ok(())
    }

    async fn write(&self, objects: &dyn Objects, target: &Target, own: &Definition) -> Result<Value, Status> {
        let options = WriteOptions { field_manager: FIELD_MANAGER.to_owned(), ..WriteOptions::default() };
        let new = plan::create(own, &self.membership().own).to_string();
        // Validate the whole CRD with a dry run even if it already exists. Some changes apply only once all
        // servers are upgraded, so a mistake would otherwise surface only at the last server.
        let dry_run = WriteOptions { dry_run: true, ..options.clone() };
        match objects.create(target, new.clone().into(), &dry_run).await {
            Err(status) if !status.is(Reason::AlreadyExists) => return Err(status),
            _ => {}
        }
        let stored = match objects.get(target).await {
            Err(status) if status.is(Reason::NotFound) => {
                return parse(&objects.create(target, new.into(), &options).await?);
            }
            stored => parse(&stored?)?,
        };
        // Read the list of Raft members after the linearizable read of the CRD, so that the list is at least
        // as new as the per-member digests recorded in the CRD.
        let next = plan::update(own, &stored, &self.membership())
            .map_err(|why| Status::bad_request(why.to_string()))?;
        parse(&objects.update(target, next.to_string().into(), &options).await?)
    }

    /// Returns the current membership. Members are identified by ID, because a replacement server may reuse a
    /// name while running a different release.
    fn membership(&self) -> Membership {
        let Some(store) = &self.store else { return Membership { own: self.server_name.clone(), all: None } };
        let all = store.raft().status().members.keys().map(ToString::to_string).collect();
        Membership { own: store.member_id().to_string(), all: Some(all) }
    }
}

fn parse(body: &[u8]) -> Result<Value, Status> {
    api::json::from_slice(body).map_err(Status::internal)
}

/// Returns whether the CRD is established. Fails if its names conflict with those of another CRD, because it
/// would then never become established.
fn is_established(crd: &Value) -> Result<bool, Status> {
    let conditions = crd["status"]["conditions"].as_array().map(Vec::as_slice).unwrap_or_default();
    let find = |kind: &str, status: &str| {
        conditions.iter().find(|condition| condition["type"] == kind && condition["status"] == status)
    };
    match find("NamesAccepted", "False") {
        Some(refusal) => Err(Status::bad_request(refusal["message"].as_str().unwrap_or_default())),
        None => Ok(find("Established", "True").is_some()),
    }
}
