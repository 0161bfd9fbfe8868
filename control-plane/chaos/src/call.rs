//! Recognizes the verb and the resource of a REST or gRPC request.

use std::{
    fmt,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
};

use http::request::Parts;
use proto::objects as wire;

const GRPC_PREFIX: &str = "/kontiki.objects.v1.Objects/";
/// Marks a ConfigMap or Endpoints that serves as a Lease, as in controller-runtime before version 0.12.
pub(crate) const LEADER_ANNOTATION: &str = "control-plane.alpha.kubernetes.io/leader";

/// An API request. It is displayed as, for example, `patch jobs backup/status`.
pub struct Call {
    pub(crate) verb: String,
    pub(crate) resource: String,
    pub(crate) name: String,
    /// Distinguishes creations, whose path has no name.
    digest: u64,
}

/// The leading fields common to all gRPC object requests.
#[derive(Clone, PartialEq, prost::Message)]
struct Head {
    #[prost(message, optional, tag = "1")]
    resource: Option<wire::Resource>,
    #[prost(string, tag = "3")]
    name: String,
}

impl Call {
    pub(crate) fn of(request: &Parts, body: &[u8]) -> Self {
        let mut call = match grpc_method(request) {
            Some(method) => Self::grpc(method, body),
            None => Self::rest(request),
        };
        if call.verb == "create" && call.name.is_empty() {
            call.digest = BuildHasherDefault::<DefaultHasher>::default().hash_one((request.uri.path(), body));
        }
        call
    }

    /// Treats a request for an object with [`LEADER_ANNOTATION`] as one for a Lease. `lock` remembers the
    /// object, because a read does not show the annotation.
    pub(crate) fn detect_lock(mut self, body: &[u8], lock: &mut Option<(String, u64)>) -> Self {
        if matches!(self.resource.as_str(), "configmaps" | "endpoints") {
            if String::from_utf8_lossy(body).contains(LEADER_ANNOTATION) {
                *lock = Some(self.target());
            }
            if *lock == Some(self.target()) {
                self.resource = "leases".to_owned();
            }
        }
        self
    }

    /// Whether the request is for leader election, Events, discovery or access reviews. These requests are so
    /// frequent that they would receive most injected faults if they were treated like the others.
    pub(crate) fn is_housekeeping(&self) -> bool {
        matches!(self.resource.as_str(), "leases" | "events")
            || self.resource.starts_with('/')
            || ["accessreviews", "rulesreviews"].iter().any(|suffix| self.resource.ends_with(suffix))
    }

    pub(crate) fn is_write(&self) -> bool {
        is_write(&self.verb)
    }

    pub(crate) fn operation(&self) -> String {
        format!("{} {}", self.verb, self.resource)
    }

    /// Identifies what a retry of this request would read or write.
    pub(crate) fn target(&self) -> (String, u64) {
        match self.name.split('/').next() {
            None | Some("") => (self.operation(), self.digest),
            Some(name) => (format!("{} {name}", self.resource), 0),
        }
    }

    fn grpc(method: &str, body: &[u8]) -> Self {
        let head = if method == "Batch" { first_of_batch(body) } else { decode::<Head>(body) };
        let Head { resource, name } = head.unwrap_or_default();
        let resource = resource.map(|it| resource_name(&it.group, &it.resource)).unwrap_or_default();
        Self { verb: method.to_lowercase(), resource, name, digest: 0 }
    }

    fn rest(request: &Parts) -> Self {
        let segments: Vec<&str> = request.uri.path().split_terminator('/').collect();
        let (group, path) = match segments.as_slice() {
            ["", "api", _, path @ ..] => ("", path),
            ["", "apis", group, _, path @ ..] => (*group, path),
            _ => ("", &[][..]),
        };
        // Some clients, such as Ruby's, still use the deprecated watch paths.
        let watched = path.strip_prefix(&["watch"]);
        let (resource, rest) = match watched.unwrap_or(path) {
            ["namespaces", name, part @ ("status" | "finalize")] => ("namespaces", format!("{name}/{part}")),
            ["namespaces", _, resource, rest @ ..] | [resource, rest @ ..] => (*resource, rest.join("/")),
            [] => (request.uri.path(), String::new()),
        };
        let verb = match request.method.as_str() {
            "POST" => "create",
            "PUT" => "update",
            "PATCH" => "patch",
            "DELETE" => "delete",
            _ if watched.is_some() => "watch",
            _ if matches!(parameter(request, "watch"), Some("true" | "True" | "1")) => "watch",
            _ if rest.is_empty() => "list",
            _ => "get",
        };
        Self { verb: verb.to_owned(), resource: resource_name(group, resource), name: rest, digest: 0 }
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(format!("{} {}", self.operation(), self.name).trim_end())
    }
}

pub(crate) fn is_write(verb: &str) -> bool {
    matches!(verb, "create" | "update" | "patch" | "delete" | "deletecollection" | "batch")
}

/// Returns a query parameter without decoding it.
pub(crate) fn parameter<'a>(request: &'a Parts, name: &str) -> Option<&'a str> {
    request.uri.query()?.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

pub(crate) fn grpc_method(request: &Parts) -> Option<&str> {
    request.uri.path().strip_prefix(GRPC_PREFIX)
}

/// Returns the watched resource if this gRPC frame starts a watch.
pub(crate) fn watched_resource(frame: &[u8]) -> Option<String> {
    match decode::<wire::WatchRequest>(frame)?.action? {
        wire::watch_request::Action::Start(start) => {
            start.resource.map(|it| resource_name(&it.group, &it.resource))
        }
        wire::watch_request::Action::Stop(_) => None,
    }
}

/// Adds the group to the name of a custom resource that would otherwise count as housekeeping.
fn resource_name(group: &str, resource: &str) -> String {
    let is_custom = !matches!(group, "" | "coordination.k8s.io" | "events.k8s.io");
    match resource {
        "leases" | "events" if is_custom => format!("{resource}.{group}"),
        _ => resource.to_owned(),
    }
}

fn first_of_batch(body: &[u8]) -> Option<Head> {
    let (resource, name) = match decode::<wire::BatchRequest>(body)?.writes.into_iter().next()?.request? {
        wire::write::Request::Create(write) => (write.resource, write.name),
        wire::write::Request::Update(write) => (write.resource, write.name),
        wire::write::Request::Patch(write) => (write.resource, write.name),
        wire::write::Request::Delete(write) => (write.resource, write.name),
    };
    Some(Head { resource, name })
}

/// Decodes the first gRPC message in a frame, after the compression flag and length prefix.
fn decode<M: prost::Message + Default>(frame: &[u8]) -> Option<M> {
    let (length, rest) = frame.get(1..)?.split_first_chunk::<4>()?;
    M::decode(rest.get(..u32::from_be_bytes(*length) as usize)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_a_path_is_recognized() {
        for (path, expected) in [
            ("/api/v1/namespaces/a/pods?watch=1", Some("watch pods")),
            ("/api/v1/watch/namespaces/a/pods", Some("watch pods")),
            ("/apis/apps/v1/watch/deployments", Some("watch deployments")),
            ("/api/v1/namespaces/a/pods/b/status", Some("get pods b/status")),
            ("/api/v1/namespaces/a/status", Some("get namespaces a/status")),
            ("/api/v1/namespaces/a", Some("get namespaces a")),
            ("/apis/example.com/v1/leases", Some("list leases.example.com")),
            ("/apis/coordination.k8s.io/v1/leases", None),
            ("/api/v1/", None),
            ("/version", None),
        ] {
            let call = Call::of(&http::Request::get(path).body(()).unwrap().into_parts().0, &[]);
            assert_eq!((!call.is_housekeeping()).then(|| call.to_string()).as_deref(), expected, "{path}");
        }
    }
}
