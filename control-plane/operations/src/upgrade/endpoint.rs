//! `/kontiki/upgrade`: the only endpoint through which a machine takes part in an upgrade.
//!
//! | request | response |
//! |---|---|
//! | `GET` | the machine's instruction, or `null` if there has been no upgrade |
//! | `GET ?offset=N&length=N` | a part of the binary |
//! | `POST ?id=..&state=..&message=..` | `null`, when the machine's report is recorded |
//!
//! A node is identified by its certificate. A member of `system:masters` acts as the server named in
//! `server=`, which defaults to the server handling the request.

use std::{collections::BTreeMap, fs::File, os::unix::fs::FileExt, sync::Arc, time::Duration};

use api::{GroupVersionResource, Reason, Status, objects::Target, protected::CLUSTER_INFO};
use apiserver::endpoint::{Call, Query, Service, ServiceResponse};
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use registry::{Caller, PatchBody, Registry};
use serde_json::json;
use tokio::time::Instant;

use super::{Instruction, Machine, Report, Spec, Upgrade, binary_file, cluster};
use crate::{join::cluster_info, presence};

/// Path of the upgrade endpoint.
pub const PATH: &str = "/kontiki/upgrade";
/// Maximum chunk size for binary downloads, in bytes.
const PART_BYTES_MAX: u64 = 4 << 20;
/// Report messages are truncated to this many characters.
const MESSAGE_CHARS_MAX: usize = 300;
/// Minimum interval between upgrade reports from one machine. Writes to the Upgrade object use optimistic
/// concurrency, so a node that reported continuously would starve all other machines and the administrator's
/// rollback.
const REPORT_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Maximum concurrent requests. Every machine polls, so this leaves the limiting to priority and fairness.
const CALLS_MAX: usize = 16 * 1024;

/// The handler for the upgrade endpoint.
pub struct Endpoint {
    /// The name of this server.
    server: String,
    registry: Registry,
    reported: Mutex<RecentReports>,
}

/// The machines that have reported within [`REPORT_INTERVAL_MIN`].
#[derive(Default)]
struct RecentReports(BTreeMap<Machine, Instant>);

impl RecentReports {
    fn admit(&mut self, machine: &Machine, now: Instant) -> bool {
        self.0.retain(|_, at| now.duration_since(*at) < REPORT_INTERVAL_MIN);
        !self.0.contains_key(machine) && self.0.insert(machine.clone(), now).is_none()
    }
}

#[async_trait]
impl Service for Endpoint {
    fn calls_max(&self) -> usize {
        CALLS_MAX
    }

    async fn serve(&self, call: Call) -> Result<ServiceResponse, Status> {
        let query = &call.query;
        let respond = |body: Bytes| ServiceResponse::bytes("application/octet-stream", body);
        let machine = machine_of(&call.caller, query.get("server").unwrap_or(&self.server))?;
        let upgrade: Upgrade = match self.registry.get(&Upgrade::location(), "").await {
            Err(status) if status.is(Reason::NotFound) && query.get("offset").is_none() => {
                return Ok(respond("null".into()));
            }
            read => api::json::from_slice(&read?).map_err(Status::internal)?,
        };
        let body = match (call.method.as_str(), query.get("offset")) {
            ("GET", None) => self.instruct(&upgrade, machine).await,
            ("GET", Some(offset)) => {
                read_part(&upgrade.spec, offset, query.text("length").parse().unwrap_or(PART_BYTES_MAX)).await
            }
            ("POST", _) => self.record(&upgrade, &machine, query).await.map(|()| "null".into()),
            _ => Err(Status::failure(Reason::MethodNotAllowed, "only GET and POST are allowed here")),
        };
        body.map(respond)
    }
}

impl Endpoint {
    /// Creates the handler for the named server.
    pub fn new(server: String, registry: Registry) -> Self {
        Self { server, registry, reported: Mutex::default() }
    }

    async fn instruct(&self, upgrade: &Upgrade, machine: Machine) -> Result<Bytes, Status> {
        let config_maps = GroupVersionResource::new("", "v1", "configmaps");
        let target = Target::new(config_maps, cluster_info::NAMESPACE, cluster_info::NAME);
        let cluster_info = self.registry.get(&target, "").await?;
        let cluster_info = client::protected::accept(
            &CLUSTER_INFO,
            Arc::new(api::json::from_slice(&cluster_info).map_err(Status::internal)?),
        );
        let instruction = Instruction {
            target: upgrade.target_of(&machine),
            spec: Spec { machines: Default::default(), backup: String::new(), ..upgrade.spec.clone() },
            report: upgrade.status.reports.get(&machine).cloned(),
            servers: cluster_info.as_ref().map(cluster::live_addresses).unwrap_or_default(),
            machine,
        };
        Ok(json!(instruction).to_string().into())
    }

    async fn record(&self, upgrade: &Upgrade, machine: &Machine, query: &Query) -> Result<(), Status> {
        let report = accept(upgrade, machine, query)?;
        let is_admitted = self.reported.lock().admit(machine, Instant::now());
        if !is_admitted {
            return Err(Status::too_many_requests(format!("{machine} is reporting too frequently"), 1));
        }
        let patch = upgrade.patch("status", &json!({"reports": {machine.to_string(): report}}));
        // The reporting machine has no permissions on the Upgrade object, so the server records the report
        // under its own identity.
        let (server, options) = (presence::server_identity(), presence::write_options());
        self.registry.patch(&server, &Upgrade::location(), PatchBody::Merge(patch), &options).await.map(drop)
    }
}

fn machine_of(caller: &Caller, server: &str) -> Result<Machine, Status> {
    match api::identity::node_of(&caller.user, &caller.groups) {
        Some(node) => Ok(Machine::node(node)),
        None if caller.groups.iter().any(|group| group == "system:masters") => Ok(Machine::server(server)),
        None => Err(Status::failure(Reason::Forbidden, "only servers and nodes take part in upgrades")),
    }
}

fn accept(upgrade: &Upgrade, machine: &Machine, query: &Query) -> Result<Report, Status> {
    if query.text("id") != upgrade.spec.id
        || !upgrade.spec.machines.contains(machine)
        || upgrade.status.phase.is_over()
    {
        return Err(Status::failure(
            Reason::Conflict,
            format!("{machine} is not part of an active upgrade with this ID"),
        ));
    }
    let state = api::json::from_value(query.text("state").into());
    let state = state.map_err(|why| Status::bad_request(why.to_string()))?;
    // Strip control characters, because the message is printed on an administrator's terminal.
    let message = query.text("message").chars().filter(|c| !c.is_control()).take(MESSAGE_CHARS_MAX).collect();
    Ok(Report { state, message })
}

async fn read_part(spec: &Spec, offset: &str, length: u64) -> Result<Bytes, Status> {
    let offset = offset.parse::<u64>().ok().filter(|offset| *offset < spec.size_bytes);
    let (Some(offset), Some(path)) = (offset, binary_file(&spec.sha256)) else {
        return Err(Status::bad_request("invalid offset or SHA-256 digest for the binary"));
    };
    let mut part = vec![0; PART_BYTES_MAX.min(length).min(spec.size_bytes - offset) as usize];
    let read = tokio::task::spawn_blocking(move || {
        File::open(path)?.read_exact_at(&mut part, offset).map(|()| part)
    });
    let part = read.await.map_err(Status::internal)?;
    Ok(part
        .map_err(|why| Status::unavailable(format!("this server does not have the binary: {why}")))?
        .into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_acts_only_as_itself_and_other_users_are_not_machines() {
        let check = |user: &str, group: &str| {
            let caller =
                Caller { user: user.to_owned(), groups: vec![group.to_owned()], ..Caller::default() };
            machine_of(&caller, "a").ok()
        };
        assert_eq!(check("system:node:n", "system:nodes"), Some(Machine::node("n")));
        assert_eq!(check("admin", "system:masters"), Some(Machine::server("a")));
        assert_eq!(check("system:node:n", "system:authenticated"), None);
    }

    #[test]
    fn a_node_that_reports_without_pause_is_refused_and_others_are_not() {
        let (start, mut recent) = (Instant::now(), RecentReports::default());
        let admitted = [("n", 0), ("n", 0), ("m", 1), ("n", 999), ("n", 1000)]
            .map(|(node, at_ms)| recent.admit(&Machine::node(node), start + Duration::from_millis(at_ms)));
        assert_eq!(admitted, [true, false, true, false, true]);
    }

    #[test]
    fn a_report_is_for_this_upgrade_and_from_one_of_its_machines() {
        let mut upgrade = Upgrade::default();
        (upgrade.spec.id, upgrade.spec.machines) = ("1".to_owned(), [Machine::node("n")].into());
        let check = |node, query: &str| {
            let accepted = accept(&upgrade, &Machine::node(node), &Query::parse(query));
            accepted.map(|report| report.message).map_err(|status| status.code)
        };
        assert_eq!(check("n", "id=1&state=Failed&message=a%1Bb"), Ok("ab".to_owned()));
        assert_eq!(check("n", "id=0&state=Failed"), Err(409));
        assert_eq!(check("m", "id=1&state=Failed"), Err(409));
        assert_eq!(check("n", "id=1&state=Leader"), Err(400));
        assert_eq!(binary_file("../kontiki/pki/ca.key"), None);
    }
}
