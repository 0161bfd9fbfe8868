//! `GET /kontiki/v1/overview[?namespace=NAME]`: one-sentence summaries of cluster problems, plus server and
//! node status.
//!
//! ```text
//!   watch cache --.                                    .-- what this caller may list
//!   Source -------+--> rules --> survey (shared) --> filter --> response
//! ```
//!
//! Problems are detected by rules, which are pure functions of the objects and the current time. On demand, a
//! scan called a survey applies the rules to the whole cluster, and its result is cached briefly for all
//! users. Each problem records the kinds that it was derived from, and is visible only to users who can list
//! those kinds in its namespace. Servers, certificates and backups are visible to users who can list nodes.

mod cache;
mod limits;
mod nodes;
mod object;
mod pods;
mod problem;
mod rules;
mod servers;
mod survey;
mod workloads;

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use api::{Reason, Status, objects::Scope};
use apiserver::endpoint::{Access, Action, Call, Service, ServiceResponse};
use async_trait::async_trait;
use jiff::Timestamp;
use registry::{Caller, ListOptions};
use serde_json::json;
use tokio::{sync::Mutex, time::Instant};

use self::{
    limits::{AUTHORIZATIONS_MAX, PROBLEMS_PER_NAMESPACE_MAX, PROBLEMS_SHOWN_MAX},
    problem::{AnyKind, Kind, Problem},
    survey::Survey,
};
pub use self::{
    nodes::Gauge,
    servers::{Backup, ControlPlane, Server, Volume},
};

/// Provides overview data that is not available from API objects. Both methods may block briefly.
pub trait Source: Send + Sync {
    /// Returns the status of store members, certificates and backups.
    fn control_plane(&self) -> ControlPlane;

    /// Returns the latest resource usage.
    fn usage(&self) -> Usage;
}

/// Resource usage of nodes and volumes.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    /// Usage by node name.
    pub nodes: HashMap<String, NodeUsage>,
    /// Namespace, name and usage in bytes of each claim that may be nearly full.
    pub claims: Vec<(String, String, Gauge)>,
}

/// Resource usage of one node.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeUsage {
    /// CPU, in cores.
    pub cores: Option<f64>,
    /// Memory working set, in bytes.
    pub memory_bytes: Option<f64>,
    /// Disk usage, in bytes.
    pub disk: Gauge,
}

/// The cached result of the last scan for cluster problems, and its expiry time.
type LastSurvey = Option<(Instant, Arc<Survey>)>;

/// Serves `/kontiki/v1/overview`.
pub struct Overview {
    access: Access,
    source: Arc<dyn Source>,
    last: Arc<Mutex<LastSurvey>>,
}

impl Overview {
    /// Creates the service. It does no work until the first request.
    pub fn new(access: Access, source: Arc<dyn Source>) -> Self {
        Self { access, source, last: Arc::default() }
    }

    async fn survey(&self) -> Result<Arc<Survey>, Status> {
        let mut last = Arc::clone(&self.last).lock_owned().await;
        if let Some((_, survey)) = last.as_ref().filter(|(until, _)| Instant::now() < *until) {
            return Ok(Arc::clone(survey));
        }
        let (registry, source) = (self.access.registry().clone(), Arc::clone(&self.source));
        for resource in survey::required_resources() {
            // An empty cache would look like a healthy cluster, so issue a list request, which waits for the
            // cache to sync.
            if registry.catalog().get(&resource).is_some() && registry.cached(&resource).is_none() {
                let options = ListOptions { limit: 1, ..ListOptions::default() };
                registry.list(&Scope { resource, namespace: String::new() }, &options).await?;
            }
        }
        // Move the lock into the blocking task. The task outlives a canceled request, and a second cluster
        // scan must not start while it runs.
        let taken = tokio::task::spawn_blocking(move || {
            let started = Instant::now();
            let survey =
                Arc::new(Survey::take(&registry, source.control_plane(), &source.usage(), Timestamp::now()));
            let reuse = (started.elapsed() * limits::SURVEY_REUSE_FACTOR).max(limits::SURVEY_REUSE_MIN);
            *last = Some((Instant::now() + reuse, Arc::clone(&survey)));
            survey
        });
        taken.await.map_err(Status::internal)
    }
}

#[async_trait]
impl Service for Overview {
    async fn serve(&self, call: Call) -> Result<ServiceResponse, Status> {
        if call.method != "GET" || !call.path.is_empty() {
            return Err(Status::failure(
                Reason::MethodNotAllowed,
                "only GET /kontiki/v1/overview is supported",
            ));
        }
        let (survey, namespace) = (self.survey().await?, call.query.get("namespace").unwrap_or_default());
        let mut permissions =
            Permissions { access: &self.access, caller: &call.caller, decisions: HashMap::new() };
        let (sees_pods, sees_nodes) = (
            permissions.may_list(&Kind::POD.any(), namespace).await,
            permissions.may_list(&Kind::NODE.any(), "").await,
        );
        let is_in_scope = |of: &str| namespace.is_empty() || of.is_empty() || of == namespace;
        let mut visible = Vec::new();
        for problem in &survey.problems {
            if is_in_scope(problem.namespace()) && permissions.may_see(problem).await {
                visible.push(problem);
            }
        }
        let overflows = |problem: &&Problem| {
            survey.problem_counts.get(problem.namespace()) > Some(&PROBLEMS_PER_NAMESPACE_MAX)
        };
        let is_cut = visible.iter().any(overflows) || permissions.decisions.len() >= AUTHORIZATIONS_MAX;
        let problems = one_per_object(visible);
        let has_more = is_cut || problems.len() > PROBLEMS_SHOWN_MAX;
        let mut problems: Vec<Problem> = most_severe(problems).into_iter().cloned().collect();
        for problem in &mut problems {
            if let Some(event) = problem.event.take()
                && permissions.may_list(&Kind::EVENT.any(), problem.namespace()).await
            {
                problem.cause = format!("{} Last warning: {event}", problem.cause);
            }
        }
        let pods = survey.pods.iter().filter(|(of, _)| is_in_scope(of));
        let (all, failing) = pods.fold((0, 0), |sum, (_, counts)| (sum.0 + counts.0, sum.1 + counts.1));
        let plane = &survey.control_plane;
        ServiceResponse::json(&json!({
            "problems": problems,
            "more": has_more,
            "pods": sees_pods.then(|| json!({"total": all, "failing": failing})),
            "nodes": sees_nodes.then(|| json!({"total": survey.node_counts.0, "ready": survey.node_counts.1, "items": survey.nodes})),
            "servers": sees_nodes.then(|| json!({"answering": plane.server, "items": plane.servers, "backup": plane.backup})),
        }))
    }
}

/// The requesting user's `list` permissions, cached by kind and namespace.
struct Permissions<'a> {
    access: &'a Access,
    caller: &'a Caller,
    decisions: HashMap<(AnyKind, String), bool>,
}

impl Permissions<'_> {
    async fn may_see(&mut self, problem: &Problem) -> bool {
        for kind in &problem.sources {
            // Check cluster-scoped kinds without a namespace, because a RoleBinding must not grant access to
            // them.
            let is_global =
                [Kind::VOLUME.any(), Kind::INGRESS_CLASS.any(), Kind::STORAGE_CLASS.any()].contains(kind);
            if !self.may_list(kind, if is_global { "" } else { problem.namespace() }).await {
                return false;
            }
        }
        true
    }

    async fn may_list(&mut self, kind: &AnyKind, namespace: &str) -> bool {
        self.authorize(kind, "").await || self.authorize(kind, namespace).await
    }

    async fn authorize(&mut self, kind: &AnyKind, namespace: &str) -> bool {
        let key = (kind.clone(), namespace.to_owned());
        if let Some(allowed) = self.decisions.get(&key) {
            return *allowed;
        }
        if self.decisions.len() >= AUTHORIZATIONS_MAX {
            return false;
        }
        let action = Action {
            verb: "list",
            group: &kind.group,
            resource: &kind.resource,
            namespace,
            ..Action::default()
        };
        let allowed = self.access.may(self.caller, action).await;
        self.decisions.insert(key, allowed);
        allowed
    }
}

/// Keeps only the first problem of each object. For example, a stuck rollout already reports its failing
/// pods, so the separate pod problem is redundant. This runs after authorization, so that a user who can list
/// only pods still sees the pod problem.
fn one_per_object(mut problems: Vec<&Problem>) -> Vec<&Problem> {
    let mut named = HashSet::new();
    problems.retain(|&problem| problem.object.as_ref().is_none_or(|object| named.insert(object)));
    problems
}

/// Selects the problems that fit in a response, most severe first. One namespace cannot crowd out the others.
fn most_severe(problems: Vec<&Problem>) -> Vec<&Problem> {
    let mut counts = HashMap::<&str, usize>::new();
    let (mut shown, further): (Vec<&Problem>, Vec<&Problem>) = problems.into_iter().partition(|&problem| {
        let count = counts.entry(problem.namespace()).or_default();
        *count += 1;
        problem.namespace().is_empty() || *count <= limits::PROBLEMS_SHOWN_PER_NAMESPACE_MIN
    });
    shown.extend(further);
    shown.truncate(PROBLEMS_SHOWN_MAX);
    shown.sort_by_key(|problem| problem.severity);
    shown
}

#[cfg(test)]
mod tests {
    use super::{problem::Severity, *};

    #[test]
    fn one_namespace_does_not_fill_the_response() {
        let of =
            |namespace, severity| Problem::of(Kind::POD.named(namespace, "p"), severity, "", String::new());
        let mut all = vec![of("loud", Severity::Critical); PROBLEMS_SHOWN_MAX];
        all.push(of("quiet", Severity::Warning));
        let shown = most_severe(all.iter().collect());
        assert_eq!((shown.len(), shown[PROBLEMS_SHOWN_MAX - 1].namespace()), (PROBLEMS_SHOWN_MAX, "quiet"));
    }

    #[test]
    fn only_object_problems_are_deduplicated() {
        let of =
            |reason| Problem::of(Kind::DEPLOYMENT.named("n", "w"), Severity::Critical, reason, String::new());
        let server = |reason| Problem::of_server(Severity::Critical, reason, String::new());
        let all = [server("NoLeader"), server("Certificate"), of("RolloutStuck"), of("Crashing")];
        let reasons: Vec<_> =
            one_per_object(all.iter().collect()).iter().map(|problem| problem.reason).collect();
        assert_eq!(reasons, ["NoLeader", "Certificate", "RolloutStuck"]);
    }
}
