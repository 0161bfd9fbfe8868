//! Determines whether a controller actually manages an object. Any client can set an owner reference, so the
//! decision is based on the authenticated author.

use api::{Reason, Status, identity};
use apiserver::endpoint::{Access, Action};
use registry::{
    Caller, Resource,
    past::{self, Changes},
};
use serde_json::Value;

use crate::limits;

/// The author of an object that has a controller reference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Author {
    /// The history does not record the author.
    Unknown,
    /// A component of the cluster.
    Cluster,
    /// Any other user. An owner reference written by such a user does not prove that a controller manages the
    /// object, so it is ignored.
    User,
    /// A service account allowed to write the status of a custom resource that is either the object or its
    /// owner.
    Operator,
}

/// Whether a user is a component of the cluster. Built-in controllers act as service accounts of
/// `kube-system`.
pub fn is_cluster(user: &str) -> bool {
    match identity::service_account_of(user) {
        Some((namespace, _)) => namespace == "kube-system",
        None => {
            identity::node_in(user).is_some()
                || user.starts_with("system:kontiki:")
                || ["system:apiserver", "system:kube-controller-manager", "system:kube-scheduler"]
                    .contains(&user)
        }
    }
}

/// Classifies an object's creator. If the object predates revision `after`, returns the highest-ranking
/// [`Author`] of its later changes instead.
pub async fn find(
    access: &Access,
    row: &Resource,
    (namespace, name): (&str, &str),
    owner: &Value,
    after: i64,
) -> Result<Author, Status> {
    let mut changes_query = Changes {
        resource: Some(row.group_resource()),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        after,
        without_objects: true,
        ..Changes::default()
    };
    let mut author = Author::Unknown;
    for _ in 0..limits::AUTHOR_PAGES_MAX {
        let mut page = match access.registry().changes(&changes_query).await {
            // An external store does not support listing changes.
            Err(status) if status.is(Reason::NotFound) => break,
            page => page?,
        };
        page.changes.dedup_by(|a, b| a.action == b.action && a.user == b.user);
        for change in page.changes {
            let writer = classify(access, &change.user, row, namespace, owner).await;
            if change.action == past::Action::Created {
                return Ok(writer);
            }
            author = author.max(writer);
        }
        let Some(until) = page.next else { break };
        changes_query.until = until;
    }
    Ok(author)
}

async fn classify(access: &Access, user: &str, row: &Resource, namespace: &str, owner: &Value) -> Author {
    if user.is_empty() {
        return Author::Unknown;
    }
    if is_cluster(user) {
        return Author::Cluster;
    }
    let Some((home, _)) = identity::service_account_of(user) else { return Author::User };
    let caller = Caller { groups: identity::service_account_groups(home), ..Caller::new(user, &[]) };
    let catalog = access.registry().catalog();
    let owner_group = owner["apiVersion"].as_str().and_then(|text| text.split('/').next());
    for custom in catalog.rows() {
        let is_owner = owner_group == Some(custom.group.as_str()) && owner["kind"] == custom.kind.as_str();
        if !custom.is_custom() || !(is_owner || custom.gvr() == row.gvr()) {
            continue;
        }
        let subresource = if custom.subresource("status").is_some() { "status" } else { "" };
        for verb in ["update", "patch"] {
            let action = Action {
                verb,
                group: &custom.group,
                resource: &custom.plural,
                subresource,
                namespace,
                name: "",
            };
            if access.may(&caller, action).await {
                return Author::Operator;
            }
        }
    }
    Author::User
}
