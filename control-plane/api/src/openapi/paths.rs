//! The operations of a resource, independent of the OpenAPI version.

use super::{ResourceDoc, SubresourceDoc};
use crate::GroupVersionKind;

/// An HTTP method on a path.
#[derive(Clone, Debug)]
pub(super) struct Operation {
    pub(super) path: String,
    pub(super) method: &'static str,
    /// `x-kubernetes-action`.
    pub(super) action: &'static str,
    pub(super) id: String,
    pub(super) tag: String,
    pub(super) gvk: GroupVersionKind,
    pub(super) description: String,
    pub(super) parameters: Vec<&'static Parameter>,
    pub(super) body: Body,
    pub(super) response_body: ResponseBody,
    /// Whether the operation is on a custom resource, which upstream describes a little differently.
    pub(super) is_custom: bool,
}

/// The type of a request body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Body {
    None,
    /// An object of the operation's kind.
    Object,
    /// A patch. Only built-in kinds support strategic merge patch.
    Patch {
        strategic: bool,
    },
    DeleteOptions,
}

/// The type of a response body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseBody {
    Object,
    List,
    Status,
    /// A raw stream, as returned by the log, exec and proxy subresources.
    Text,
    /// A stream of watch events.
    Events,
    /// A discovery document, identified by its schema name.
    Discovery(&'static str),
}

/// A query or path parameter.
#[derive(Debug)]
pub(super) struct Parameter {
    pub(super) name: &'static str,
    pub(super) place: &'static str,
    pub(super) kind: &'static str,
    pub(super) description: &'static str,
}

macro_rules! parameters {
    ($($id:ident $place:literal $name:literal $kind:literal $description:literal)*) => {
        $(static $id: Parameter =
            Parameter { name: $name, place: $place, kind: $kind, description: $description };)*
        /// All parameters.
        pub(super) static ALL: &[&Parameter] = &[$(&$id),*];
    };
}

parameters! {
    NAME "path" "name" "string" "name of the object"
    NAMESPACE "path" "namespace" "string" "namespace of the objects"
    PRETTY "query" "pretty" "string" "If 'true', then the output is pretty printed."
    DRY_RUN "query" "dryRun" "string" "If 'All', the request is fully processed but not persisted."
    FIELD_MANAGER "query" "fieldManager" "string" "Name of the actor that is making these changes."
    FIELD_VALIDATION "query" "fieldValidation" "string" "What to do with unknown and duplicate fields: 'Ignore', 'Warn' (the default) or 'Strict'."
    FORCE "query" "force" "boolean" "Apply only: take over fields that other managers own."
    LABELS "query" "labelSelector" "string" "Restrict the list of returned objects to those with these labels. Default: all."
    FIELDS "query" "fieldSelector" "string" "Restrict the list of returned objects to those with these field values. Default: all."
    LIMIT "query" "limit" "integer" "Maximum number of objects to return."
    CONTINUE "query" "continue" "string" "Continue token from the previous page."
    VERSION "query" "resourceVersion" "string" "Constrains the resource version that the request is served from."
    VERSION_MATCH "query" "resourceVersionMatch" "string" "How resourceVersion is applied: 'NotOlderThan' or 'Exact'."
    WATCH "query" "watch" "boolean" "Watch for changes to the described resources and return them as a stream of events."
    BOOKMARKS "query" "allowWatchBookmarks" "boolean" "Send bookmarks while watching."
    INITIAL_EVENTS "query" "sendInitialEvents" "boolean" "Start the watch with an event for each existing object."
    TIMEOUT "query" "timeoutSeconds" "integer" "Timeout for the request, in seconds."
    GRACE "query" "gracePeriodSeconds" "integer" "Seconds to wait before the object is deleted."
    PROPAGATION "query" "propagationPolicy" "string" "How dependents are garbage collected: 'Orphan', 'Background' or 'Foreground'."
    ORPHAN "query" "orphanDependents" "boolean" "Legacy alternative to propagationPolicy: true means 'Orphan', and false means 'Background'."
    PATH "path" "path" "string" "path to the resource"
    COMMAND "query" "command" "string" "The command to run, as an argv array. It is not run in a shell."
    CONTAINER "query" "container" "string" "The container name. Required if the pod has several containers and no default."
    STDIN "query" "stdin" "boolean" "Send input to the container."
    STDOUT "query" "stdout" "boolean" "Stream the container's standard output."
    STDERR "query" "stderr" "boolean" "Stream the container's standard error."
    TTY "query" "tty" "boolean" "Allocate a TTY for the command."
    PORTS "query" "ports" "integer" "Ports to forward; needed over WebSockets."
    FOLLOW "query" "follow" "boolean" "Stream new log lines as they are written."
    PREVIOUS "query" "previous" "boolean" "Return the log of the previous container instance."
    SINCE "query" "sinceSeconds" "integer" "Only return lines newer than this many seconds."
    TIMESTAMPS "query" "timestamps" "boolean" "Prefix each line with its timestamp."
    TAIL "query" "tailLines" "integer" "Number of lines to return from the end of the log."
    LIMIT_BYTES "query" "limitBytes" "integer" "Maximum number of bytes to return."
    STREAM "query" "stream" "string" "The log stream to return: 'All' (the default), 'Stdout' or 'Stderr'."
}

static LIST_PARAMETERS: &[&Parameter] = &[
    &PRETTY,
    &LABELS,
    &FIELDS,
    &LIMIT,
    &CONTINUE,
    &VERSION,
    &VERSION_MATCH,
    &WATCH,
    &BOOKMARKS,
    &INITIAL_EVENTS,
    &TIMEOUT,
];
static WRITE_PARAMETERS: &[&Parameter] = &[&PRETTY, &DRY_RUN, &FIELD_MANAGER, &FIELD_VALIDATION];
static PATCH_PARAMETERS: &[&Parameter] = &[&PRETTY, &DRY_RUN, &FIELD_MANAGER, &FIELD_VALIDATION, &FORCE];
static DELETE_PARAMETERS: &[&Parameter] = &[&PRETTY, &DRY_RUN, &GRACE, &ORPHAN, &PROPAGATION];
static DELETE_MANY_PARAMETERS: &[&Parameter] = &[
    &PRETTY,
    &DRY_RUN,
    &GRACE,
    &ORPHAN,
    &PROPAGATION,
    &LABELS,
    &FIELDS,
    &LIMIT,
    &CONTINUE,
    &VERSION,
    &VERSION_MATCH,
    &TIMEOUT,
];
static LOG_PARAMETERS: &[&Parameter] =
    &[&CONTAINER, &FOLLOW, &LIMIT_BYTES, &PREVIOUS, &SINCE, &STREAM, &TAIL, &TIMESTAMPS];
static ATTACH_PARAMETERS: &[&Parameter] = &[&CONTAINER, &STDERR, &STDIN, &STDOUT, &TTY];
static FORWARD_PARAMETERS: &[&Parameter] = &[&PORTS];
static EXEC_PARAMETERS: &[&Parameter] = &[&COMMAND, &CONTAINER, &STDERR, &STDIN, &STDOUT, &TTY];
static READ_PARAMETERS: &[&Parameter] = &[&PRETTY];
static CUSTOM_READ_PARAMETERS: &[&Parameter] = &[&PRETTY, &VERSION];

/// Returns all operations of a resource.
pub(super) fn operations(resource: &ResourceDoc<'_>) -> Vec<Operation> {
    let mut out = Vec::new();
    let root = resource.root();
    let within = if resource.namespaced { format!("{root}/namespaces/{{namespace}}") } else { root.clone() };
    let collection = format!("{within}/{}", resource.plural);
    let item = format!("{collection}/{{name}}");
    for verb in &resource.verbs {
        match *verb {
            "list" => {
                out.push(operation(resource, &collection, "list"));
                if resource.namespaced {
                    let mut all = operation(resource, &format!("{root}/{}", resource.plural), "list");
                    all.id = format!("list{}{}ForAllNamespaces", group_id(resource), resource.kind);
                    out.push(all);
                }
            }
            "create" | "deletecollection" => out.push(operation(resource, &collection, verb)),
            "get" | "update" | "patch" | "delete" => out.push(operation(resource, &item, verb)),
            "watch" if !resource.table.is_custom() => out.extend(watches(resource, &root, &within)),
            _ => {}
        }
    }
    for subresource in &resource.subresources {
        let path = format!("{item}/{}", subresource.name);
        for verb in &subresource.verbs {
            out.extend(sub_operation(resource, subresource, &path, verb));
        }
        if subresource.name == "proxy" {
            out.extend(proxy(resource, subresource, &path));
        }
    }
    let group = group_id(resource);
    out.push(discovery(&format!("{root}/"), &format!("get{group}APIResources"), &tag(resource), RESOURCES));
    out
}

const RESOURCES: (&str, &str) =
    ("get available resources", "io.k8s.apimachinery.pkg.apis.meta.v1.APIResourceList");

/// Builds the operation for a non-resource path from its description and response schema name.
pub(super) fn discovery(
    path: &str,
    id: &str,
    tag: &str,
    (description, response_body): (&'static str, &'static str),
) -> Operation {
    Operation {
        path: path.to_owned(),
        method: "get",
        action: "",
        id: id.to_owned(),
        tag: tag.to_owned(),
        gvk: GroupVersionKind::default(),
        description: description.to_owned(),
        parameters: Vec::new(),
        body: Body::None,
        response_body: ResponseBody::Discovery(response_body),
        is_custom: false,
    }
}

/// Builds the operations for the deprecated `/watch/` paths.
fn watches(resource: &ResourceDoc<'_>, root: &str, within: &str) -> Vec<Operation> {
    let (plural, kind, group) = (resource.plural, resource.kind, group_id(resource));
    let scope = if resource.namespaced { "Namespaced" } else { "" };
    let below = |path: &str| path.replacen(root, &format!("{root}/watch"), 1);
    let watch = |path: String, action, id: String, description: String| {
        let response_body = ResponseBody::Events;
        Operation { path, action, id, description, response_body, ..operation(resource, "", "list") }
            .with_parameters(LIST_PARAMETERS)
    };
    let many = format!(
        "watch individual changes to a list of {kind}. deprecated: use the 'watch' parameter with a list operation instead."
    );
    let one = format!(
        "watch changes to an object of kind {kind}. deprecated: use the 'watch' parameter with a list operation instead, filtered to a single item with the 'fieldSelector' parameter."
    );
    let collection = below(&format!("{within}/{plural}"));
    let mut out = vec![
        watch(format!("{collection}/{{name}}"), "watch", format!("watch{group}{scope}{kind}"), one),
        watch(collection, "watchlist", format!("watch{group}{scope}{kind}List"), many.clone()),
    ];
    if resource.namespaced {
        let id = format!("watch{group}{kind}ListForAllNamespaces");
        out.push(watch(below(&format!("{root}/{plural}")), "watchlist", id, many));
    }
    out
}

/// Builds the proxy operations: every HTTP method, with and without a trailing path.
fn proxy(resource: &ResourceDoc<'_>, subresource: &SubresourceDoc<'_>, path: &str) -> Vec<Operation> {
    let methods = ["delete", "get", "head", "options", "patch", "post", "put"];
    let all = [(path.to_owned(), ""), (format!("{path}/{{path}}"), "WithPath")];
    let one = |(path, suffix): &(String, &str), method: &'static str| {
        let mut operation = connect(resource, subresource, path, method);
        operation.id.push_str(suffix);
        operation
    };
    all.iter().flat_map(|path| methods.map(|method| one(path, method))).collect()
}

/// Builds the `connect` operation of a subresource such as `exec` or `proxy`.
fn connect(
    resource: &ResourceDoc<'_>,
    subresource: &SubresourceDoc<'_>,
    path: &str,
    method: &'static str,
) -> Operation {
    let scope = if resource.namespaced { "Namespaced" } else { "" };
    let (group, kind, name) = (group_id(resource), resource.kind, subresource.name);
    let parameters: &'static [&'static Parameter] = match name {
        "exec" => EXEC_PARAMETERS,
        "attach" => ATTACH_PARAMETERS,
        "portforward" => FORWARD_PARAMETERS,
        _ => &[],
    };
    Operation {
        method,
        action: "connect",
        id: format!("connect{group}{}{scope}{kind}{}", capitalized(method), capitalized(name)),
        gvk: GroupVersionKind::from_api_version(subresource.api_version, subresource.kind),
        description: format!("connect {} requests to {name} of {kind}", method.to_uppercase()),
        body: Body::None,
        response_body: ResponseBody::Text,
        ..operation(resource, path, "get")
    }
    .with_parameters(parameters)
}

impl Operation {
    /// Returns the media types of a request body that is not a patch.
    pub(super) fn body_types(&self) -> &'static [&'static str] {
        if self.is_custom { &["application/json", "application/yaml"] } else { &["*/*"] }
    }

    /// Sets the parameters to the path parameters followed by `parameters`.
    fn with_parameters(mut self, parameters: &'static [&'static Parameter]) -> Self {
        self.parameters = path_parameters(&self.path).chain(parameters.iter().copied()).collect();
        self
    }
}

fn operation(resource: &ResourceDoc<'_>, path: &str, verb: &str) -> Operation {
    let is_custom = resource.table.is_custom();
    let strategic = !is_custom;
    let (method, action, word, parameters, body, response_body) = match verb {
        "list" => ("get", "list", "list", LIST_PARAMETERS, Body::None, ResponseBody::List),
        "create" => ("post", "post", "create", WRITE_PARAMETERS, Body::Object, ResponseBody::Object),
        "deletecollection" => {
            let (parameters, body) = if is_custom {
                (LIST_PARAMETERS, Body::None)
            } else {
                (DELETE_MANY_PARAMETERS, Body::DeleteOptions)
            };
            ("delete", "deletecollection", "deletecollection", parameters, body, ResponseBody::Status)
        }
        "update" => ("put", "put", "replace", WRITE_PARAMETERS, Body::Object, ResponseBody::Object),
        "patch" => {
            ("patch", "patch", "patch", PATCH_PARAMETERS, Body::Patch { strategic }, ResponseBody::Object)
        }
        "delete" => {
            ("delete", "delete", "delete", DELETE_PARAMETERS, Body::DeleteOptions, ResponseBody::Status)
        }
        _ if is_custom => ("get", "get", "read", CUSTOM_READ_PARAMETERS, Body::None, ResponseBody::Object),
        _ => ("get", "get", "read", READ_PARAMETERS, Body::None, ResponseBody::Object),
    };
    let scope = if resource.namespaced { "Namespaced" } else { "" };
    let group = group_id(resource);
    let id = match word {
        "deletecollection" => format!("delete{group}Collection{scope}{}", resource.kind),
        _ => format!("{word}{group}{scope}{}", resource.kind),
    };
    Operation {
        path: path.to_owned(),
        method,
        action,
        id,
        tag: tag(resource),
        gvk: resource.gvk(),
        description: describe(word, resource.kind),
        parameters: path_parameters(path).chain(parameters.iter().copied()).collect(),
        body,
        response_body,
        is_custom,
    }
}

fn sub_operation(
    resource: &ResourceDoc<'_>,
    subresource: &SubresourceDoc<'_>,
    path: &str,
    verb: &str,
) -> Option<Operation> {
    let method = match verb {
        "get" => "get",
        "create" => "post",
        "update" | "patch" | "delete" => "",
        _ => return None,
    };
    match subresource.name {
        "proxy" => return None,
        "exec" | "attach" | "portforward" => return Some(connect(resource, subresource, path, method)),
        _ => {}
    }
    let mut operation = operation(resource, path, verb);
    let suffix: String = subresource.name.split('/').map(capitalized).collect();
    operation.id.push_str(&suffix);
    operation.description = describe_sub(verb, subresource.name, resource.kind);
    if !subresource.kind.is_empty() {
        let api_version = if subresource.api_version.is_empty() {
            resource.gvk().api_version()
        } else {
            subresource.api_version.to_owned()
        };
        operation.gvk = GroupVersionKind::from_api_version(&api_version, subresource.kind);
    }
    if subresource.name == "log" {
        operation.response_body = ResponseBody::Text;
        return Some(operation.with_parameters(LOG_PARAMETERS));
    }
    Some(operation)
}

fn describe_sub(verb: &str, name: &str, kind: &str) -> String {
    match verb {
        "create" => format!("create {name} of {}", with_article(kind)),
        "update" => format!("replace {name} of the specified {kind}"),
        "patch" => format!("partially update {name} of the specified {kind}"),
        "delete" => format!("delete {name} of the specified {kind}"),
        _ => format!("read {name} of the specified {kind}"),
    }
}

/// Returns an operation's success status codes and their descriptions.
pub(super) fn successes(operation: &Operation) -> &'static [(&'static str, &'static str)] {
    const ALL: [(&str, &str); 3] = [("200", "OK"), ("201", "Created"), ("202", "Accepted")];
    const GONE: [(&str, &str); 2] = [ALL[0], ALL[2]];
    match operation.action {
        "post" => &ALL,
        "patch" if operation.is_custom => &ALL[..1],
        "put" | "patch" => &ALL[..2],
        "delete" => &GONE,
        _ => &ALL[..1],
    }
}

fn path_parameters(path: &str) -> impl Iterator<Item = &'static Parameter> {
    let name = path.contains("{name}").then_some(&NAME);
    let namespace = path.contains("{namespace}").then_some(&NAMESPACE);
    let rest = path.contains("{path}").then_some(&PATH);
    name.into_iter().chain(namespace).chain(rest)
}

/// Prefixes a singular kind with its indefinite article: `a Pod`, `an Event`, but `Endpoints`.
fn with_article(kind: &str) -> String {
    if kind.ends_with('s') && !kind.ends_with("ss") {
        kind.to_owned()
    } else if kind.starts_with(['A', 'E', 'I', 'O', 'U']) {
        format!("an {kind}")
    } else {
        format!("a {kind}")
    }
}

fn describe(word: &str, kind: &str) -> String {
    match word {
        "list" => format!("list or watch objects of kind {kind}"),
        "create" => format!("create {}", with_article(kind)),
        "deletecollection" => format!("delete collection of {kind}"),
        "read" => format!("read the specified {kind}"),
        "replace" => format!("replace the specified {kind}"),
        "patch" => format!("partially update the specified {kind}"),
        _ => format!("delete {}", with_article(kind)),
    }
}

/// The group version in operation IDs, such as `CoreV1` or `RbacAuthorizationV1`.
fn group_id(resource: &ResourceDoc<'_>) -> String {
    format!("{}{}", group_names(resource.group).0, capitalized(resource.version))
}

/// The operation tag, such as `core_v1` or `rbacAuthorization_v1`.
fn tag(resource: &ResourceDoc<'_>) -> String {
    format!("{}_{}", group_names(resource.group).1, resource.version)
}

/// Returns a group's names for operation IDs and tags, such as `RbacAuthorization` and `rbacAuthorization`.
pub(super) fn group_names(group: &str) -> (String, String) {
    let group = if group.is_empty() { "core" } else { group.trim_end_matches(".k8s.io") };
    let id: String = group.split(['.', '-']).map(capitalized).collect();
    let tag = id.chars().take(1).flat_map(char::to_lowercase).chain(id.chars().skip(1)).collect();
    (id, tag)
}

fn capitalized(word: &str) -> String {
    word.chars().take(1).flat_map(char::to_uppercase).chain(word.chars().skip(1)).collect()
}
