//! Request attributes, parsed once from the method, path and query, and shared by authorization and routing
//! (invariant C2).
//!
//! Parsing follows upstream's request info resolver (k8s.io/apiserver pkg/endpoints/request).

use api::{
    GroupVersionResource, Status,
    objects::{Scope, Target},
    selector::FieldSelector,
};
use http::Method;
use registry::past::{self, PointInTime};

use crate::query::{self, Query};

/// The attributes of a request, used for authorization and routing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attributes {
    /// The Kubernetes verb (`get`, `list`, `watch`, `create`, ...), or the lowercase HTTP method for
    /// non-resource paths.
    pub verb: String,
    /// API group; empty for the core group.
    pub group: String,
    /// Version within the group.
    pub version: String,
    /// The plural resource name, or empty for non-resource paths.
    pub resource: String,
    /// Subresource, or empty.
    pub subresource: String,
    /// The namespace, or empty for all namespaces and for cluster-scoped resources.
    pub namespace: String,
    /// Object name, or empty.
    pub name: String,
    /// The request path, without the point-in-time prefix of a historical read.
    pub path: String,
    /// The percent-encoded path after the subresource. Only `proxy` and extension servers serve one.
    pub rest: String,
    /// The field selector of a list, watch or deletecollection request.
    pub field_selector: String,
    /// The label selector of a list, watch or deletecollection request.
    pub label_selector: String,
    /// The valid selector requirements that an access review lists, by selector. Webhooks receive them unchanged.
    pub requirements: Vec<(&'static str, serde_json::Value)>,
    /// The point in time of a historical read.
    pub moment: Option<PointInTime>,
}

impl Attributes {
    /// Whether this is a resource request. An access review may ask about a resource without a name.
    pub fn is_resource(&self) -> bool {
        !(self.resource.is_empty() && self.version.is_empty())
    }

    /// Whether the resource holds secret data.
    pub fn is_secret(&self) -> bool {
        api::protected::is_secret(&self.group, &self.resource)
    }

    /// Whether the verb is read-only.
    pub fn is_read_only(&self) -> bool {
        matches!(self.verb.as_str(), "get" | "list" | "watch" | "head")
    }

    /// Whether this reads the past state of a resource, which also requires the `history` verb.
    pub fn reads_history(&self) -> bool {
        self.moment.is_some() && self.is_resource() && self.is_read_only()
    }

    /// Whether this lists or watches `podaddresses`, a view of pods that is not in the resource catalog.
    pub fn is_pod_addresses(&self) -> bool {
        let resource = (self.group.as_str(), self.version.as_str(), self.resource.as_str());
        resource == ("networking.kontiki.io", "v1", "podaddresses")
            && matches!(self.verb.as_str(), "list" | "watch")
    }

    /// Whether the request is long-running, such as a watch, log stream or tunnel.
    pub fn is_long_running(&self) -> bool {
        self.verb == "watch"
            || self.verb == "proxy"
            || self.path == crate::dialer::PATH
            || matches!(self.subresource.as_str(), "log" | "exec" | "attach" | "portforward" | "proxy")
    }

    /// Group, version and resource.
    pub fn gvr(&self) -> GroupVersionResource {
        GroupVersionResource::new(&self.group, &self.version, &self.resource)
    }

    /// The targeted collection.
    pub fn scope(&self) -> Scope {
        Scope { resource: self.gvr(), namespace: self.storage_namespace().to_owned() }
    }

    /// The targeted object or subresource.
    pub fn target(&self) -> Target {
        Target::new(self.gvr(), self.storage_namespace(), &self.name).subresource(&self.subresource)
    }

    /// Returns the namespace under which the object is stored. This is empty for a Namespace object, which is
    /// cluster-scoped even though authorization uses its name as the namespace.
    fn storage_namespace(&self) -> &str {
        if self.resource == "namespaces" && self.group.is_empty() { "" } else { &self.namespace }
    }

    /// Returns the resource and subresource in RBAC rule syntax, such as `pods` or `pods/log`.
    pub fn qualified_resource(&self) -> String {
        if self.subresource.is_empty() {
            self.resource.clone()
        } else {
            format!("{}/{}", self.resource, self.subresource)
        }
    }

    /// Builds the attributes of a non-resource request.
    pub fn of_path(method: &Method, path: &str) -> Self {
        Self { verb: method.as_str().to_ascii_lowercase(), path: path.to_owned(), ..Self::default() }
    }

    /// Builds the authorization attributes for an operation on one object that does not come from a REST URL,
    /// such as a gRPC call.
    pub fn of(verb: &str, target: &Target) -> Self {
        let resource = &target.scope.resource;
        Self {
            verb: verb.into(),
            group: resource.group.clone(),
            version: resource.version.clone(),
            resource: resource.resource.clone(),
            subresource: target.subresource.clone(),
            namespace: match resource.resource.as_str() {
                "namespaces" if resource.group.is_empty() => target.name.clone(),
                _ => target.scope.namespace.clone(),
            },
            name: target.name.clone(),
            ..Self::default()
        }
    }

    /// Builds the authorization attributes for an operation on a collection that does not come from a REST
    /// URL, such as a gRPC call.
    pub fn of_many(verb: &str, scope: &Scope, field_selector: &str, label_selector: &str) -> Self {
        let target = Target::new(scope.resource.clone(), &scope.namespace, "");
        let mut what = Self::of(verb, &target);
        what.field_selector = field_selector.to_owned();
        what.label_selector = label_selector.to_owned();
        what.select_name();
        what
    }

    /// Takes the name from the field selector. `resourceNames` never allow deleting a collection.
    fn select_name(&mut self) {
        if self.verb != "deletecollection" {
            self.name = selected_name(&self.field_selector);
        }
    }
}

/// The error for a request path that is not canonical.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the path is not canonical")]
pub struct BadPath;

/// Parses a request line. Rejects empty segments and encoded slashes up to the subresource, and dot segments
/// except after `proxy`.
pub fn parse(method: &Method, path: &str, query: &Query) -> Result<Attributes, BadPath> {
    let Some(rest) = path.strip_prefix(past::PREFIX) else { return parse_present(method, path, query) };
    let (moment, path) = rest.split_at(rest.find('/').ok_or(BadPath)?);
    let moment: PointInTime = query::decode(moment, false).parse().map_err(|_| BadPath)?;
    if !matches!(path.split('/').nth(1), Some("api" | "apis" | "openapi" | "version")) {
        return Err(BadPath);
    }
    Ok(Attributes { moment: Some(moment), ..parse_present(method, path, query)? })
}

fn parse_present(method: &Method, path: &str, query: &Query) -> Result<Attributes, BadPath> {
    let other = Attributes::of_path(method, path);
    let raw: Vec<&str> = path.trim_start_matches('/').split('/').collect();
    let is_api = matches!(raw[0], "api" | "apis");
    if !is_api {
        return Ok(other);
    }
    if path.starts_with("//") {
        return Err(BadPath);
    }
    let trimmed = raw.strip_suffix(&[""]).unwrap_or(&raw);
    let head = if raw[0] == "api" { 2 } else { 3 };
    let segments = decode_segments(trimmed, head)?;
    // A proxied path keeps its trailing slash.
    let raw = if segments.len() < trimmed.len() { &raw } else { trimmed };
    if segments.len() <= head {
        return Ok(other);
    }
    let (group, version) = match head {
        2 => (String::new(), segments[1].clone()),
        _ => (segments[1].clone(), segments[2].clone()),
    };
    let mut found = Attributes { group, version, verb: verb_of(method).to_owned(), ..other };
    locate(&mut found, &segments[head..], &raw[head..], query)?;
    Ok(found)
}

fn verb_of(method: &Method) -> &'static str {
    match *method {
        Method::POST => "create",
        Method::GET | Method::HEAD => "get",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        _ => "",
    }
}

/// Decodes path segments up to a `proxy` subresource. The remainder belongs to the proxied backend.
fn decode_segments(raw: &[&str], head: usize) -> Result<Vec<String>, BadPath> {
    let mut out = Vec::with_capacity(raw.len());
    for (i, segment) in raw.iter().enumerate() {
        let decoded = query::decode(segment, false);
        // As upstream, the collection of an empty namespace is that of all namespaces.
        let is_all = i == head + 1
            && raw.len() == head + 3
            && raw[head] == "namespaces"
            && !is_namespace_subresource(&query::decode(raw[head + 2], false));
        let start = head + usize::from(out.get(head).is_some_and(|first| first == "watch"));
        let subresource_at =
            start + if out.get(start).is_some_and(|first| first == "namespaces") { 4 } else { 2 };
        // An extension server must find the same attributes. Later segments change them only by going up.
        let shifts = i <= subresource_at && (decoded.is_empty() && !is_all || decoded.contains('/'));
        if shifts || decoded.split('/').any(|part| matches!(part, "." | "..")) || decoded.contains('\0') {
            return Err(BadPath);
        }
        // In earlier positions, `proxy` is an ordinary namespace or object name.
        let ends = decoded == "proxy" && i == subresource_at;
        out.push(decoded);
        if ends {
            break;
        }
    }
    Ok(out)
}

fn locate(found: &mut Attributes, segments: &[String], raw: &[&str], query: &Query) -> Result<(), BadPath> {
    let mut parts = segments;
    let mut raw = raw;
    let mut watch_prefix = false;
    if parts[0] == "watch" && found.verb == "get" {
        (parts, raw, watch_prefix) = (&parts[1..], &raw[1..], true);
        if parts.is_empty() {
            return Err(BadPath);
        }
    }
    if parts[0] == "namespaces" && parts.len() > 1 {
        found.namespace = parts[1].clone();
        if parts.len() > 2 && !is_namespace_subresource(&parts[2]) {
            (parts, raw) = (&parts[2..], &raw[2..]);
        }
    }
    found.resource = parts[0].clone();
    found.name = parts.get(1).cloned().unwrap_or_default();
    found.subresource = parts.get(2).cloned().unwrap_or_default();
    found.rest = raw.get(3..).unwrap_or_default().join("/");
    // Only a proxied path may have segments that were not checked.
    if found.subresource != "proxy" && parts.len() < raw.len() {
        return Err(BadPath);
    }
    if watch_prefix && !found.subresource.is_empty() {
        // Permission to watch an object must not allow connecting to it.
        return Err(BadPath);
    }
    refine_verb(found, query, watch_prefix);
    Ok(())
}

fn is_namespace_subresource(segment: &str) -> bool {
    matches!(segment, "status" | "finalize")
}

fn refine_verb(found: &mut Attributes, query: &Query, watch_prefix: bool) {
    if watch_prefix {
        // The selectors of a legacy path are not authorized, so they cannot grant access.
        found.verb = "watch".into();
        return;
    }
    if found.name.is_empty() && found.verb == "get" {
        found.verb = if query.flag("watch") { "watch".into() } else { "list".into() };
    } else if found.name.is_empty() && found.verb == "delete" {
        found.verb = "deletecollection".into();
    }
    if found.name.is_empty() && matches!(found.verb.as_str(), "list" | "watch" | "deletecollection") {
        found.field_selector = query.text("fieldSelector");
        found.label_selector = query.text("labelSelector");
        found.select_name();
    }
}

/// Returns `x` if the field selector requires `metadata.name=x`, so that RBAC `resourceNames` apply. An
/// invalid selector yields an empty name and is rejected later.
pub fn selected_name(field_selector: &str) -> String {
    let selector = FieldSelector::parse(field_selector).unwrap_or_default();
    selector.required("metadata.name").unwrap_or_default().to_owned()
}

/// Returns the field selector that confines a watch to the authorized name, if there is one.
pub fn selector_for(name: &str, field_selector: String) -> Result<String, Status> {
    if name.is_empty() {
        return Ok(field_selector);
    }
    let selector = match field_selector.is_empty() {
        true => {
            format!("metadata.name={}", name.replace('\\', r"\\").replace(',', r"\,").replace('=', r"\="))
        }
        false => field_selector,
    };
    if selected_name(&selector) != name {
        return Err(Status::bad_request("fieldSelector metadata.name doesn't match requested name"));
    }
    Ok(selector)
}

/// Gives an HTTP/2 request the `Host` header that it would have in HTTP/1.1.
pub fn fill_host<B>(request: &mut http::Request<B>) {
    if let Some(Ok(host)) = request.uri().authority().map(|host| http::HeaderValue::from_str(host.as_str())) {
        request.headers_mut().entry(http::header::HOST).or_insert(host);
    }
}

/// Whether the request is allowed without credentials.
pub fn is_open_to_all(what: &Attributes) -> bool {
    let path = what.path.trim_end_matches('/');
    let health = ["/healthz", "/livez", "/readyz"]
        .iter()
        .any(|open| path.strip_prefix(open).is_some_and(|rest| rest.is_empty() || rest.starts_with('/')));
    matches!(what.verb.as_str(), "get" | "head") && !what.is_resource() && (health || path == "/version")
}

/// Whether the request reads the service account issuer's OpenID configuration or public keys. An anonymous
/// client may do so if it is authorized.
pub fn is_issuer_discovery(what: &Attributes) -> bool {
    let path = what.path.strip_suffix('/').unwrap_or(&what.path);
    matches!(what.verb.as_str(), "get" | "head")
        && what.moment.is_none()
        && matches!(path, "/.well-known/openid-configuration" | "/openid/v1/jwks")
}

/// Whether the request reads a current discovery or OpenAPI document.
pub fn is_discovery(what: &Attributes) -> bool {
    let is_document = matches!(what.path.split('/').nth(1), Some("api" | "apis" | "openapi"));
    matches!(what.verb.as_str(), "get" | "head")
        && !what.is_resource()
        && what.moment.is_none()
        && is_document
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(method: Method, line: &str, expect: [&str; 7]) {
        let (path, query) = line.split_once('?').unwrap_or((line, ""));
        let a = parse(&method, path, &Query::parse(query)).unwrap();
        let got = [&a.verb, &a.group, &a.version, &a.namespace, &a.resource, &a.subresource, &a.name];
        assert_eq!(got.map(String::as_str), expect, "{method} {line}");
    }

    #[test]
    fn resource_paths_are_read_as_upstream_reads_them() {
        use Method as M;
        check(M::GET, "/api/v1/namespaces", ["list", "", "v1", "", "namespaces", "", ""]);
        check(M::GET, "/api/v1/namespaces/other", ["get", "", "v1", "other", "namespaces", "", "other"]);
        check(
            M::PUT,
            "/api/v1/namespaces/other/finalize",
            ["update", "", "v1", "other", "namespaces", "finalize", "other"],
        );
        check(M::GET, "/api/v1/namespaces/other/pods", ["list", "", "v1", "other", "pods", "", ""]);
        check(M::GET, "/api/v1/namespaces/other/pods/foo", ["get", "", "v1", "other", "pods", "", "foo"]);
        check(M::HEAD, "/api/v1/namespaces/other/pods/foo", ["get", "", "v1", "other", "pods", "", "foo"]);
        check(
            M::GET,
            "/api/v1/namespaces/other/pods/foo/log",
            ["get", "", "v1", "other", "pods", "log", "foo"],
        );
        check(M::DELETE, "/apis/g/v1/roles/CORP%5Cann", ["delete", "g", "v1", "", "roles", "", r"CORP\ann"]);
        check(M::GET, "/api/v1/namespaces//pods", ["list", "", "v1", "", "pods", "", ""]);
        check(M::GET, "/api/v1/pods?watch=1", ["watch", "", "v1", "", "pods", "", ""]);
        check(M::GET, "/api/v1/pods?watch=false", ["list", "", "v1", "", "pods", "", ""]);
        check(M::GET, "/api/v1/watch/namespaces/other/pods", ["watch", "", "v1", "other", "pods", "", ""]);
        check(
            M::GET,
            "/api/v1/pods?fieldSelector=metadata.name%3Dx",
            ["list", "", "v1", "", "pods", "", "x"],
        );
        // The comma is escaped, so the selector is a single `!=` term and does not select an object name.
        check(
            M::GET,
            "/api/v1/pods?fieldSelector=metadata.name%21%3Dx%5C%2Cmetadata.name%3Dmine",
            ["list", "", "v1", "", "pods", "", ""],
        );
        check(
            M::DELETE,
            "/apis/apps/v1/namespaces/a/deployments",
            ["deletecollection", "apps", "v1", "a", "deployments", "", ""],
        );
        check(
            M::DELETE,
            "/apis/apps/v1/namespaces/a/deployments/d",
            ["delete", "apps", "v1", "a", "deployments", "", "d"],
        );
        check(
            M::PATCH,
            "/apis/apps/v1/namespaces/a/deployments/d/scale",
            ["patch", "apps", "v1", "a", "deployments", "scale", "d"],
        );
        check(
            M::POST,
            "/apis/apps/v1/namespaces/a/deployments/",
            ["create", "apps", "v1", "a", "deployments", "", ""],
        );
        check(M::GET, "/api/v1/namespaces/proxy/pods/", ["list", "", "v1", "proxy", "pods", "", ""]);
        check(M::GET, "/api/v1/nodes/proxy/", ["get", "", "v1", "", "nodes", "", "proxy"]);
        check(M::GET, "/apis/g/v1/things/a/files//b%2Fc", ["get", "g", "v1", "", "things", "files", "a"]);
        check(M::GET, "/api/v1/nodes/n%3A1", ["get", "", "v1", "", "nodes", "", "n:1"]);
    }

    #[test]
    fn authorized_attributes_match_the_executed_target() {
        for (group, resource, namespace, name, subresource) in [
            ("apps", "deployments", "a", "d", "scale"),
            ("", "nodes", "", "n", ""),
            ("", "namespaces", "", "a", "finalize"),
        ] {
            let gvr = GroupVersionResource::new(group, "v1", resource);
            let target = Target::new(gvr, namespace, name).subresource(subresource);
            assert_eq!(Attributes::of("update", &target).target(), target);
        }
    }

    #[test]
    fn other_paths_keep_their_method() {
        for path in [
            "/",
            "/healthz",
            "/version",
            "/api",
            "/api/v1",
            "/apis",
            "/apis/apps",
            "/apis/apps/v1",
            "/openapi/v2",
        ] {
            check(Method::GET, path, ["get", "", "", "", "", "", ""]);
        }
        check(Method::POST, "/healthz", ["post", "", "", "", "", "", ""]);
    }

    #[test]
    fn the_rest_of_a_proxy_path_stays_encoded() {
        let path = "/api/v1/namespaces/a/services/http:web:80/proxy/x/%2e%2e//y/";
        let a = parse(&Method::GET, path, &Query::default()).unwrap();
        assert_eq!(
            (a.name.as_str(), a.subresource.as_str(), a.rest.as_str()),
            ("http:web:80", "proxy", "x/%2e%2e//y/")
        );
        check(
            Method::POST,
            "/api/v1/namespaces/a/pods/proxy/eviction",
            ["create", "", "v1", "a", "pods", "eviction", "proxy"],
        );
        let a = parse(&Method::GET, "/api/v1/nodes/proxy/proxy/metrics", &Query::default()).unwrap();
        assert_eq!((a.name.as_str(), a.subresource.as_str(), a.rest.as_str()), ("proxy", "proxy", "metrics"));
    }

    #[test]
    fn the_history_prefix_applies_only_to_api_paths() {
        let read = |rest: &str| parse(&Method::GET, &format!("{}{rest}", past::PREFIX), &Query::default());
        let today = parse(&Method::GET, "/api/v1/namespaces/a/pods", &Query::default()).unwrap();
        let then = Attributes { moment: Some(PointInTime::Revision(7)), ..today };
        assert_eq!(read("7/api/v1/namespaces/a/pods"), Ok(then));
        let time = read("2026-11-21T04%3A00:00+01:00/version").unwrap().moment;
        assert_eq!(time.unwrap().to_string(), "2026-11-21T03:00:00Z");
        for wrong in
            ["7", "7/metrics", "7/kontiki/tunnel", "7//api/v1/pods", "-10m/api", "7/kontiki/v1/at/8/api"]
        {
            assert_eq!(read(wrong), Err(BadPath), "{wrong}");
        }
    }

    #[test]
    fn tricky_paths_are_refused() {
        let tricks = [
            "//api/v1/pods",
            "/api/v1//pods",
            "/api/v1/namespaces//status",
            "/api/v1/namespaces//pods/x",
            "/api/v1/namespaces/%2e%2e/pods",
            "/api/v1/namespaces/a%2fb/pods",
            "/api/v1/namespaces/../pods",
            "/api/v1/namespaces/a/pods/x/log/..",
            "/api/v1/namespaces/a/status/x/proxy/..",
            "/apis/g/v1/things/a/files/..%2F..%2Fb",
            "/apis/g/v1/things/a/files%2Fb",
            "/apis/g/v1/things/a//b",
            "/api/v1/watch",
            "/api/v1/watch/namespaces/a/pods/x/exec",
            "/api/v1/watch/nodes/n/proxy/exec",
        ];
        for path in tricks {
            let read = parse(&Method::GET, path, &Query::default());
            assert_eq!(read.map(|a| a.resource), Err(BadPath), "{path}");
        }
    }

    #[test]
    fn only_a_list_or_a_watch_takes_its_name_from_a_selector() {
        let named = "?fieldSelector=metadata.name%3Dx";
        check(
            Method::DELETE,
            &format!("/api/v1/nodes{named}"),
            ["deletecollection", "", "v1", "", "nodes", "", ""],
        );
        check(Method::GET, &format!("/api/v1/watch/nodes{named}"), ["watch", "", "v1", "", "nodes", "", ""]);
    }

    #[test]
    fn a_watch_of_a_named_object_selects_only_that_object() {
        check(Method::GET, "/api/v1/watch/namespaces/a", ["watch", "", "v1", "a", "namespaces", "", "a"]);
        for (name, given, expected) in [
            ("", "a=b", Some("a=b")),
            ("x", "", Some("metadata.name=x")),
            ("x,a=b", "", Some(r"metadata.name=x\,a\=b")),
            (r"CORP\ann", "", Some(r"metadata.name=CORP\\ann")),
            ("x", "metadata.name=x,a=b", Some("metadata.name=x,a=b")),
            ("x", "metadata.name=y", None),
            ("x", "a=b", None),
        ] {
            assert_eq!(selector_for(name, given.into()).ok().as_deref(), expected, "{name} {given}");
        }
    }

    #[test]
    fn the_authority_becomes_the_host_header() {
        let mut request = http::Request::get("https://a:6443/api").body(()).unwrap();
        fill_host(&mut request);
        assert_eq!(request.headers()["host"], "a:6443");
    }
}
