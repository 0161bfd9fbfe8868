//! `GET /kontiki/v1/overview[?namespace=NAME]`: what is wrong, in a sentence each, and how servers and nodes are doing.
//!
//! ```text
//!   watch cache --.                                    .-- what this caller may list
//!   Source -------+--> rules --> survey (shared) --> filter --> answer
//! ```
//!
//! The rules are pure functions of objects and the time. A survey applies them to the whole cluster, only on request,
//! and all callers share it for a moment. Each problem names the kinds that it was read from, and is shown only to those who may
//! list these in its namespace. Servers, certificates and backups are shown to those who may list nodes.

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
use apiserver::endpoint::{Access, Action, Answer, Call, Service};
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
    servers::{Backup, ControlPlane, Server},
};

/// Tells the overview what is in no object. Both calls may block for a moment.
pub trait Source: Send + Sync {
    /// The members of the store, certificates and backups.
    fn control_plane(&self) -> ControlPlane;

    /// The last measurements.
    fn usage(&self) -> Usage;
}

/// What nodes and volumes use.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    /// By the name of the node.
    pub nodes: HashMap<String, NodeUsage>,
    /// Namespace, name and bytes of the claims that may be nearly full.
    pub claims: Vec<(String, String, Gauge)>,
}

/// What one node uses.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeUsage {
    /// CPU, in cores.
    pub cores: Option<f64>,
    /// The working set.
    pub memory_bytes: Option<f64>,
    /// Its disk, in bytes.
    pub disk: Gauge,
}

/// The last survey, and until when it is reused.
type LastSurvey = Option<(Instant, Arc<Survey>)>;

/// The service `overview`.
pub struct Overview {
    access: Access,
    source: Arc<dyn Source>,
    last: Arc<Mutex<LastSurvey>>,
}

impl Overview {
    /// Does nothing until it is asked.
    pub fn new(access: Access, source: Arc<dyn Source>) -> Self {
        Self { access, source, last: Arc::default() }
    }

    async fn survey(&self) -> Result<Arc<Survey>, Status> {
        let mut last = Arc::clone(&self.last).lock_owned().await;
        if let Some((_, survey)) = last.as_ref().filter(|(until, _)| Instant::now() < *until) {
            return Ok(Arc::clone(survey));
        }
        let (registry, source) = (self.access.registry().clone(), Arc::clone(&self.source));
        for resource in survey::needed().into_iter().map(Kind::resource) {
            // An empty cache would look like a healthy cluster. A list waits until it is filled.
            if registry.catalog().get(&resource).is_some() && registry.cached(&resource).is_none() {
                let options = ListOptions { limit: 1, ..ListOptions::default() };
                registry.list(&Scope { resource, namespace: String::new() }, &options).await?;
            }
        }
        // The lock goes with the work, so that a caller who leaves does not let a second survey begin beside it.
        let taken = tokio::task::spawn_blocking(move || {
            let began = Instant::now();
            let survey =
                Arc::new(Survey::take(&registry, source.control_plane(), &source.usage(), Timestamp::now()));
            let reuse = (began.elapsed() * limits::SURVEY_REUSE_FACTOR).max(limits::SURVEY_REUSE_MIN);
            *last = Some((Instant::now() + reuse, Arc::clone(&survey)));
            survey
        });
        taken.await.map_err(Status::internal)
    }
}

#[async_trait]
impl Service for Overview {
    async fn serve(&self, call: Call) -> Result<Answer, Status> {
        if call.method != "GET" || !call.path.is_empty() {
            return Err(Status::failure(
                Reason::MethodNotAllowed,
                "the overview is read with GET /kontiki/v1/overview",
            ));
        }
        let (survey, namespace) = (self.survey().await?, call.query.get("namespace").unwrap_or_default());
        let mut rights = Rights { access: &self.access, caller: &call.caller, answers: HashMap::new() };
        let (sees_pods, sees_nodes) = (
            rights.may_list(&Kind::POD.any(), namespace).await,
            rights.may_list(&Kind::NODE.any(), "").await,
        );
        let is_in_scope = |of: &str| namespace.is_empty() || of.is_empty() || of == namespace;
        let mut visible = Vec::new();
        for problem in &survey.problems {
            if is_in_scope(problem.namespace()) && rights.may_see(problem).await {
                visible.push(problem);
            }
        }
        let overflows = |problem: &&Problem| {
            survey.problem_counts.get(problem.namespace()) > Some(&PROBLEMS_PER_NAMESPACE_MAX)
        };
        let is_cut = visible.iter().any(overflows) || rights.answers.len() >= AUTHORIZATIONS_MAX;
        let problems = one_per_object(visible);
        let has_more = is_cut || problems.len() > PROBLEMS_SHOWN_MAX;
        let mut problems: Vec<Problem> = shown(problems).into_iter().cloned().collect();
        for problem in &mut problems {
            if let Some(event) = problem.event.take()
                && rights.may_list(&Kind::EVENT.any(), problem.namespace()).await
            {
                problem.cause = format!("{} Last warning: {event}", problem.cause);
            }
        }
        let pods = survey.pods.iter().filter(|(of, _)| is_in_scope(of));
        let (all, failing) = pods.fold((0, 0), |sum, (_, counts)| (sum.0 + counts.0, sum.1 + counts.1));
        let plane = &survey.control_plane;
        Answer::json(&json!({
            "problems": problems,
            "more": has_more,
            "pods": sees_pods.then(|| json!({"total": all, "failing": failing})),
            "nodes": sees_nodes.then(|| json!({"total": survey.node_counts.0, "ready": survey.node_counts.1, "items": survey.nodes})),
            "servers": sees_nodes.then(|| json!({"answering": plane.server, "items": plane.servers, "backup": plane.backup})),
        }))
    }
}

/// What one caller may list, asked once for each kind and namespace.
struct Rights<'a> {
    access: &'a Access,
    caller: &'a Caller,
    answers: HashMap<(AnyKind, String), bool>,
}

impl Rights<'_> {
    async fn may_see(&mut self, problem: &Problem) -> bool {
        for kind in &problem.sources {
            // A RoleBinding grants nothing on cluster-scoped objects.
            let is_global =
                [Kind::VOLUME.any(), Kind::INGRESS_CLASS.any(), Kind::STORAGE_CLASS.any()].contains(kind);
            if !self.may_list(kind, if is_global { "" } else { problem.namespace() }).await {
                return false;
            }
        }
        true
    }

    async fn may_list(&mut self, kind: &AnyKind, namespace: &str) -> bool {
        self.ask(kind, "").await || self.ask(kind, namespace).await
    }

    async fn ask(&mut self, kind: &AnyKind, namespace: &str) -> bool {
        let key = (kind.clone(), namespace.to_owned());
        if let Some(answer) = self.answers.get(&key) {
            return *answer;
        }
        if self.answers.len() >= AUTHORIZATIONS_MAX {
            return false;
        }
        let action = Action {
            verb: "list",
            group: &kind.group,
            resource: &kind.resource,
            namespace,
            ..Action::default()
        };
        let answer = self.access.may(self.caller, action).await;
        self.answers.insert(key, answer);
        answer
    }
}

/// A stuck rollout already says that its pods fail. This comes after authorization: who may see only the pods is told of those.
fn one_per_object(mut problems: Vec<&Problem>) -> Vec<&Problem> {
    let mut named = HashSet::new();
    problems.retain(|&problem| problem.object.as_ref().is_none_or(|object| named.insert(object)));
    problems
}

/// Those that fit into an answer, the most urgent first. One namespace does not push out the others.
fn shown(problems: Vec<&Problem>) -> Vec<&Problem> {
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
    fn one_namespace_does_not_fill_the_answer() {
        let of =
            |namespace, severity| Problem::of(Kind::POD.named(namespace, "p"), severity, "", String::new());
        let mut all = vec![of("loud", Severity::Critical); PROBLEMS_SHOWN_MAX];
        all.push(of("quiet", Severity::Warning));
        let shown = shown(all.iter().collect());
        assert_eq!((shown.len(), shown[PROBLEMS_SHOWN_MAX - 1].namespace()), (PROBLEMS_SHOWN_MAX, "quiet"));
    }

    #[test]
    fn an_object_has_one_sentence_and_the_servers_any_number() {
        let of =
            |reason| Problem::of(Kind::DEPLOYMENT.named("n", "w"), Severity::Critical, reason, String::new());
        let server = |reason| Problem::of_server(Severity::Critical, reason, String::new());
        let all = [server("NoLeader"), server("Certificate"), of("RolloutStuck"), of("Crashing")];
        let reasons: Vec<_> =
            one_per_object(all.iter().collect()).iter().map(|problem| problem.reason).collect();
        assert_eq!(reasons, ["NoLeader", "Certificate", "RolloutStuck"]);
    }
}
