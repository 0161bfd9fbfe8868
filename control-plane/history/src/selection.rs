//! Parses the objects and points in time that a request selects.

use api::{GroupResource, Reason, Status};
use apiserver::endpoint::Query;
use registry::{Catalog, Resource, past::PointInTime};

/// Selects objects by resource, namespace and name. An empty field matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    pub resource: Option<GroupResource>,
    /// Empty for a cluster-scoped resource.
    pub namespace: String,
    pub name: String,
}

impl Selection {
    pub fn of(query: &Query, catalog: &Catalog) -> Result<Self, Status> {
        let (mut namespace, name) = (query.text("namespace"), query.text("name"));
        let (mut requested, group) = (query.text("resource"), query.text("group"));
        if [&namespace, &name, &requested, &group].iter().any(|text| text.contains(['/', '\0'])) {
            return Err(Status::bad_request("resource, namespace and name must not contain a slash"));
        }
        if requested.is_empty() && !name.is_empty() {
            return Err(Status::bad_request("name requires resource"));
        }
        if requested.is_empty() {
            return Ok(Self { resource: None, namespace, name });
        }
        if !group.is_empty() {
            requested = format!("{requested}.{group}");
        }
        let requested = requested.to_ascii_lowercase();
        let (word, group) =
            requested.split_once('.').map_or((requested.as_str(), None), |(a, b)| (a, Some(b)));
        let fits = |row: &Resource| {
            row.location.is_some()
                && group.is_none_or(|group| row.group == group)
                && (row.plural == word
                    || row.kind.eq_ignore_ascii_case(word)
                    || row.singular == word
                    || row.short_names.iter().any(|short| short == word))
        };
        let resource = match (catalog.rows().iter().find(|row| fits(row)), group) {
            (Some(row), _) if row.namespaced && namespace.is_empty() && !name.is_empty() => {
                return Err(Status::bad_request(format!(
                    "a namespace is required to select a {} by name",
                    row.kind
                )));
            }
            (Some(row), _) => {
                if !row.namespaced {
                    namespace.clear();
                }
                row.group_resource()
            }
            // The CRD may have been deleted.
            (None, Some(group)) => resource(group, word),
            (None, None) => {
                let why =
                    format!("unknown resource {word:?}; if its CRD was deleted, specify it as PLURAL.GROUP");
                return Err(Status::failure(Reason::NotFound, why));
            }
        };
        Ok(Self { resource: Some(resource), namespace, name })
    }
}

pub fn resource(group: &str, plural: &str) -> GroupResource {
    GroupResource { group: group.to_owned(), resource: plural.to_owned() }
}

pub fn is_core(resource: &GroupResource, plural: &str) -> bool {
    resource.group.is_empty() && resource.resource == plural
}

pub fn is_secret(resource: &GroupResource) -> bool {
    api::protected::is_secret(&resource.group, &resource.resource)
}

pub fn is_namespaces(resource: &GroupResource) -> bool {
    is_core(resource, "namespaces")
}

pub fn parse_point_in_time(query: &Query, key: &str) -> Result<Option<PointInTime>, Status> {
    query.get(key).filter(|text| !text.is_empty()).map(PointInTime::parse_now).transpose()
}

/// Returns the revision that precedes the `before` parameter.
pub fn before(query: &Query) -> Result<Option<i64>, Status> {
    Ok(revision(query, "before")?.map(|revision| revision - 1))
}

/// Parses a query parameter as a revision.
pub fn revision(query: &Query, key: &str) -> Result<Option<i64>, Status> {
    let Some(text) = query.get(key).filter(|text| !text.is_empty()) else { return Ok(None) };
    // The store would interpret revision 0 as the latest revision.
    let revision = text.parse::<i64>().ok().filter(|revision| *revision > 1);
    let revision = revision
        .ok_or_else(|| Status::bad_request(format!("{key}: {text:?} is not a revision greater than 1")))?;
    Ok(Some(revision))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resources_are_named_as_for_kubectl() {
        let catalog = Catalog::builtin();
        let of = |query: &str| match Selection::of(&Query::parse(query), &catalog) {
            Ok(found) => format!("{} {}", found.resource.unwrap_or_default(), found.namespace),
            Err(status) => status.code.to_string(),
        };
        for name in ["deploy", "Deployment", "deployments.apps", "deployments&group=apps"] {
            assert_eq!(of(&format!("resource={name}&namespace=a")), "deployments.apps a");
        }
        // The namespace is dropped for a cluster-scoped resource, so that a RoleBinding cannot grant access
        // to that resource's history.
        assert_eq!(of("resource=node&namespace=a&name=n"), "nodes ");
        assert_eq!(of("resource=widgets.example.com&namespace=a"), "widgets.example.com a");
        assert_eq!(of("resource=widgets"), "404");
        for bad in ["name=x", "resource=pods&name=x", "namespace=a%2Fb"] {
            assert_eq!(of(bad), "400", "{bad}");
        }
    }
}
