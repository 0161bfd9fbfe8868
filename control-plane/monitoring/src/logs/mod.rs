//! `GET /kontiki/v1/logs`: log lines from multiple pods, including deleted pods, merged by timestamp.
//!
//! The parameters are `namespace`, `workload`, `pod`, `selector`, `container`, `grep`, `since`, `until`,
//! `tail` and `follow`. The response has one [`Item`] per line. All nodes are queried, because only they know
//! which pods they ran in the past. Nodes are not trusted: the server limits the size and duration of each
//! response and sets the node name on each line.

mod limits;
mod nodes;
mod session;

use std::sync::Arc;

use api::{
    GroupVersionResource, Status,
    log_search::{Item, PAGE_LINES_MAX, Position, Search},
    selector::LabelSelector,
};
use apiserver::endpoint::{Access, Action, Call, Query, Service, ServiceResponse};
use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use jiff::Timestamp;

use self::{nodes::Agents, session::Session};

/// Serves log searches.
pub struct Logs {
    access: Access,
    agents: Arc<Agents>,
}

impl Logs {
    /// Creates a service that searches the nodes of this server's cluster.
    pub fn new(access: Access) -> Self {
        Self { agents: Arc::new(Agents::new(access.clone())), access }
    }
}

/// Returns when the current namespace with this name was created.
pub(crate) fn namespace_created(access: &Access, namespace: &str) -> Option<Timestamp> {
    let namespaces = access.registry().cached(&GroupVersionResource::new("", "v1", "namespaces"))?;
    let object = namespaces.get("", namespace)?.tree().ok()?;
    object["metadata"]["creationTimestamp"].as_str()?.parse().ok()
}

#[async_trait]
impl Service for Logs {
    fn streams_max(&self) -> usize {
        limits::SEARCHES_MAX
    }

    async fn serve(&self, call: Call) -> Result<ServiceResponse, Status> {
        if call.method != http::Method::GET || !call.path.is_empty() {
            return Err(Status::no_such_resource());
        }
        let now = Timestamp::now();
        let mut search = parse(&call.query, now)?;
        let (namespace, pod) = (search.namespace.clone(), search.pod.clone());
        let anywhere = Action { verb: "get", resource: "pods", subresource: "log", ..Action::default() };
        let action = Action { namespace: &namespace, name: &pod, ..anywhere };
        let forbidden = self.access.until_forbidden(&call.caller, action);
        self.access.require(&call.caller, action).await?;
        // Compiling is expensive, so it follows authorization.
        search.pattern().map_err(|why| Status::bad_request(format!("invalid grep: {why}")))?;
        // Without cluster-wide permission, return only lines written since the namespace was created. An
        // earlier namespace of the same name may have belonged to another tenant.
        if !namespace.is_empty() && !self.access.may(&call.caller, anywhere).await {
            let created = namespace_created(&self.access, &namespace).unwrap_or(now);
            search.after = search.after.take().max(Some(Position::before(created)));
        }
        let session = Session::new(self.agents.clone(), search, now);
        let rounds = stream::unfold(session, |mut session| async move {
            let items = session.next().await?;
            Some((encode(&items), session))
        });
        Ok(ServiceResponse::stream("application/x-ndjson", rounds.take_until(forbidden)))
    }
}

fn parse(query: &Query, now: Timestamp) -> Result<Search, Status> {
    let given = |name: &str| Some(query.text(name)).filter(|text| !text.is_empty());
    let time = |name: &str| {
        let invalid =
            || Status::bad_request(format!("{name} must be a time in RFC 3339, or an age such as 2h"));
        given(name).map(|text| parse_time(&text, now).ok_or_else(invalid)).transpose()
    };
    let invalid_tail = || Status::bad_request(format!("tail must be a number up to {PAGE_LINES_MAX}"));
    let tail = given("tail").map(|text| text.parse::<usize>().ok().filter(|lines| *lines <= PAGE_LINES_MAX));
    let tail = tail.map(|lines| lines.ok_or_else(invalid_tail)).transpose()?;
    let search = Search {
        namespace: query.text("namespace"),
        pod: query.text("pod"),
        workload: query.text("workload"),
        selector: query.text("selector"),
        container: query.text("container"),
        grep: query.text("grep"),
        after: time("since")?.map(Position::before),
        until: time("until")?,
        lines: tail.unwrap_or(PAGE_LINES_MAX),
        newest: tail.is_some(),
        follow: query.flag("follow"),
    };
    let refuse = |why: &str| Err(Status::bad_request(why));
    if query.encode().len() > limits::PARAMETERS_BYTES_MAX {
        return refuse("the parameters are too long");
    }
    if !search.namespace.is_empty() && !api::names::is_dns_label(&search.namespace) {
        return refuse("invalid namespace name");
    }
    if !search.workload.is_empty() && !search.workload.contains('/') {
        return refuse("workload must be KIND/NAME, such as deployment/web");
    }
    if search.follow && search.until.is_some() {
        return refuse("until cannot be combined with follow");
    }
    LabelSelector::parse(&search.selector)
        .map_err(|why| Status::bad_request(format!("invalid selector: {why}")))?;
    Ok(search)
}

fn parse_time(text: &str, now: Timestamp) -> Option<Timestamp> {
    if text.contains(':') {
        return text.parse().ok();
    }
    now.checked_sub(go_duration::parse_with_days(text.trim_start_matches('-')).ok()?).ok()
}

fn encode(items: &[Item]) -> Result<Bytes, Status> {
    let mut text = Vec::new();
    for item in items {
        serde_json::to_writer(&mut text, item).map_err(Status::internal)?;
        text.push(b'\n');
    }
    Ok(text.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_validated_before_querying_nodes() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let parsed = |text: &str| parse(&Query::parse(text), at(100_000));
        let search = parsed("namespace=a&since=1d&until=1970-01-01T00:01:00Z&tail=7").unwrap();
        assert_eq!((search.after, search.until), (Some(Position::before(at(13_600))), Some(at(60))));
        assert_eq!((search.lines, search.newest), (7, true));
        assert!(parsed("grep=(").is_ok(), "parsing precedes authorization and must not compile");
        for refused in [
            "namespace=a_b",
            "since=yesterday",
            "since=1x2h",
            "tail=5001",
            "selector=a+in",
            "workload=web",
            "until=1h&follow=true",
        ] {
            assert!(parsed(refused).is_err(), "{refused}");
        }
    }
}
