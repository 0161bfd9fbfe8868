//! The `endpoint status`, `health`, `hashkv` and `move-leader` commands. Each endpoint is queried separately.

use std::io::Write;
use std::time::Instant;

use async_recursion::async_recursion as boxed;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use proto::etcd::etcdserverpb::kv_client::KvClient;
use proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use serde_json::{Value, json};

use super::GlobalFlags;
use super::member::member_id;
use crate::Error;
use crate::connection::ConnectionFlags;
use crate::output::fields::Fields;
use crate::output::{Output, header, size, with_optional};

/// Show the status, health and hash of members, or transfer leadership.
#[derive(Clone, Debug, clap::Args)]
pub struct Endpoint {
    /// Use all members of the cluster, at their advertised client URLs.
    #[arg(long, global = true)]
    cluster: bool,
    #[command(subcommand)]
    command: Command,
}

/// The `endpoint` subcommands.
#[derive(Clone, Debug, clap::Subcommand)]
enum Command {
    /// Print the status of each endpoint
    Status(GlobalFlags),
    /// Check the health of each endpoint with a linearizable read
    Health(GlobalFlags),
    /// Print the hash of each member's content
    Hashkv {
        #[command(flatten)]
        global: GlobalFlags,
        /// Hash at this revision. [default: each member's newest]
        #[arg(long, default_value_t = 0)]
        rev: i64,
    },
    /// Transfer leadership to another member
    MoveLeader {
        #[command(flatten)]
        global: GlobalFlags,
        /// Member ID, in hexadecimal.
        #[arg(value_parser = member_id)]
        id: u64,
    },
}

/// Runs the command.
#[boxed]
pub async fn run(Endpoint { cluster, command }: Endpoint, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    match command {
        Command::Status(global) => status(&global, cluster, out).await,
        Command::Health(global) => health(&global, cluster, out).await,
        Command::Hashkv { global, rev } => hash(&global, cluster, rev, out).await,
        Command::MoveLeader { global, id } => {
            let mut client = MaintenanceClient::new(global.connection.connect().await?);
            let before = client.status(pb::StatusRequest {}).await?.into_inner().leader;
            let response = client.move_leader(pb::MoveLeaderRequest { target_id: id }).await?.into_inner();
            let simple = format!("Leadership transferred from {before:x} to {id:x}\n");
            global.print_done(simple, response.header.as_ref(), out)
        }
    }
}

/// Returns connection flags for each endpoint, or for each member's client URLs with `--cluster`.
async fn each(global: &GlobalFlags, cluster: bool) -> Result<Vec<ConnectionFlags>, Error> {
    if !cluster {
        return global.connection.per_endpoint().await;
    }
    let mut client = ClusterClient::new(global.connection.connect().await?);
    let listed = client.member_list(pb::MemberListRequest { linearizable: true }).await?.into_inner();
    let urls = listed.members.into_iter().flat_map(|member| member.client_ur_ls);
    Ok(urls.map(|url| global.connection.with_endpoint(url)).collect())
}

/// Reports a failed endpoint on stderr. The command continues with the other endpoints.
fn print_failure(what: &str, endpoint: &str, error: &Error) -> Result<(), Error> {
    Ok(writeln!(std::io::stderr(), "Failed to get the {what} of endpoint {endpoint} ({error})")?)
}

async fn status(global: &GlobalFlags, cluster: bool, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    const TITLES: &[&str] = &[
        "ENDPOINT",
        "ID",
        "VERSION",
        "STORAGE VERSION",
        "DB SIZE",
        "IN USE",
        "PERCENTAGE NOT IN USE",
        "QUOTA",
        "IS LEADER",
        "IS LEARNER",
        "RAFT TERM",
        "RAFT INDEX",
        "RAFT APPLIED INDEX",
        "ERRORS",
        "DOWNGRADE TARGET VERSION",
        "DOWNGRADE ENABLED",
    ];
    let (mut rows, mut messages, mut fields) = (Vec::new(), Vec::new(), Fields::none(global.hex));
    let mut failed = None;
    for connection in each(global, cluster).await? {
        let endpoint = &connection.endpoints.join(",");
        let call = async {
            let mut client = MaintenanceClient::new(connection.connect().await?);
            Ok::<_, Error>(client.status(pb::StatusRequest {}).await?.into_inner())
        };
        match call.await {
            Ok(response) => {
                rows.push(status_row(endpoint, &response));
                fields.append(&status_fields(endpoint, &response, global.hex));
                messages.push(json!({ "Endpoint": endpoint, "Status": status_message(&response) }));
            }
            Err(error) => {
                print_failure("status", endpoint, &error)?;
                failed = Some(error);
            }
        }
    }
    let simple: String = rows.iter().map(|row| row.join(", ") + "\n").collect();
    global.print(&Output::new(simple, messages.into(), fields).table(TITLES, rows), out)?;
    failed.map_or(Ok(()), Err)
}

fn status_row(endpoint: &str, response: &pb::StatusResponse) -> Vec<String> {
    let id = response.header.map_or(0, |header| header.member_id);
    let unused = match response.db_size {
        0 => 0,
        size => 100 - response.db_size_in_use.saturating_mul(100) / size,
    };
    let downgrade = response.downgrade_info.clone().unwrap_or_default();
    vec![
        endpoint.to_owned(),
        format!("{id:x}"),
        response.version.clone(),
        response.storage_version.clone(),
        size(response.db_size),
        size(response.db_size_in_use),
        format!("{unused}%"),
        size(response.db_size_quota),
        (response.leader == id).to_string(),
        response.is_learner.to_string(),
        response.raft_term.to_string(),
        response.raft_index.to_string(),
        response.raft_applied_index.to_string(),
        response.errors.join(", "),
        downgrade.target_version,
        downgrade.enabled.to_string(),
    ]
}

fn status_fields(endpoint: &str, response: &pb::StatusResponse, hex: bool) -> Fields {
    let downgrade = response.downgrade_info.clone().unwrap_or_default();
    let mut fields = Fields::of(response.header.as_ref(), hex);
    fields.quoted("Version", response.version.as_bytes());
    fields.quoted("StorageVersion", response.storage_version.as_bytes());
    fields.value("DBSize", response.db_size);
    fields.value("DBSizeInUse", response.db_size_in_use);
    fields.value("DBSizeQuota", response.db_size_quota);
    fields.value("Leader", response.leader);
    fields.value("IsLearner", response.is_learner);
    fields.value("RaftIndex", response.raft_index);
    fields.value("RaftAppliedIndex", response.raft_applied_index);
    fields.value("Errors", format_args!("[{}]", response.errors.join(" ")));
    fields.quoted("Endpoint", endpoint.as_bytes());
    fields.quoted("DowngradeTargetVersion", downgrade.target_version.as_bytes());
    fields.value("DowngradeEnabled", downgrade.enabled);
    fields.gap();
    fields
}

fn status_message(response: &pb::StatusResponse) -> Value {
    let message = json!({
        "header": header(response.header.as_ref()),
        "version": response.version,
        "dbSize": response.db_size,
        "leader": response.leader,
        "raftIndex": response.raft_index,
        "raftTerm": response.raft_term,
        "raftAppliedIndex": response.raft_applied_index,
        "dbSizeInUse": response.db_size_in_use,
        "storageVersion": response.storage_version,
    });
    let downgrade = response.downgrade_info.as_ref();
    let downgrade = downgrade.map(|it| json!({ "enabled": it.enabled, "targetVersion": it.target_version }));
    let optional = json!({
        "errors": response.errors,
        "isLearner": response.is_learner,
        "dbSizeQuota": response.db_size_quota,
        "downgradeInfo": downgrade,
    });
    with_optional(message, optional)
}

/// Checks all members at the same time, and fails if one of them is not healthy.
async fn health(global: &GlobalFlags, cluster: bool, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    const TITLES: &[&str] = &["ENDPOINT", "HEALTH", "TOOK", "ERROR"];
    let (mut simple, mut unhealthy) = (String::new(), String::new());
    let (mut rows, mut messages, mut fields) = (Vec::new(), Vec::new(), Fields::none(global.hex));
    let responses = each(global, cluster).await?.into_iter().map(|connection| async move {
        let begin = Instant::now();
        let error = check(&connection).await.err().map(|error| error.to_string());
        (connection.endpoints.join(","), format!("{:?}", begin.elapsed()), error)
    });
    for (endpoint, took, error) in futures::future::join_all(responses).await {
        match &error {
            None => {
                simple += &format!("{endpoint} is healthy: successfully committed proposal: took = {took}\n");
            }
            Some(error) => {
                unhealthy += &format!("{endpoint} is unhealthy: failed to commit proposal: {error}\n");
            }
        }
        let healthy = error.is_none();
        let mut message = json!({ "endpoint": endpoint, "health": healthy, "took": took });
        if let Some(error) = &error {
            message["error"] = error.as_str().into();
        }
        messages.push(message);
        let error = error.unwrap_or_default();
        fields.quoted("Endpoint", endpoint.as_bytes());
        fields.value("Health", healthy);
        fields.value("Took", &took);
        fields.value("Error", &error);
        fields.gap();
        rows.push(vec![endpoint, healthy.to_string(), took, error]);
    }
    global.print(&Output::new(simple, messages.into(), fields).table(TITLES, rows), out)?;
    if unhealthy.is_empty() {
        return Ok(());
    }
    if global.format.output == crate::output::Format::Simple {
        write!(std::io::stderr(), "{unhealthy}")?;
    }
    Err(Error::Failed("unhealthy cluster".to_owned()))
}

/// Checks that a member serves a linearizable read and has no alarms. A permission error also counts as
/// healthy.
async fn check(connection: &ConnectionFlags) -> Result<(), Error> {
    let denied = |status: &tonic::Status| status.code() == tonic::Code::PermissionDenied;
    let channel = connection.connect().await?;
    let request = pb::RangeRequest { key: "health".into(), ..Default::default() };
    match KvClient::new(channel.clone()).range(request).await {
        Err(status) if !denied(&status) => return Err(status.into()),
        Ok(_) | Err(_) => {}
    }
    let request =
        pb::AlarmRequest { action: pb::alarm_request::AlarmAction::Get.into(), ..Default::default() };
    match MaintenanceClient::new(channel).alarm(request).await {
        Ok(response) if response.get_ref().alarms.is_empty() => Ok(()),
        Ok(response) => {
            let alarms = response.into_inner().alarms.into_iter();
            let names = alarms.map(|alarm| match alarm.alarm() {
                pb::AlarmType::Nospace => "NOSPACE ",
                pb::AlarmType::Corrupt => "CORRUPT ",
                pb::AlarmType::None => "UNKNOWN ",
            });
            Err(Error::Failed(format!("Active Alarm(s): {}", names.collect::<String>())))
        }
        Err(status) if denied(&status) => Ok(()),
        Err(_) => Err(Error::Failed("Unable to fetch the alarm list".to_owned())),
    }
}

async fn hash(
    global: &GlobalFlags,
    cluster: bool,
    revision: i64,
    out: &mut (dyn Write + Send),
) -> Result<(), Error> {
    const TITLES: &[&str] = &["ENDPOINT", "HASH", "HASH REVISION"];
    let (mut rows, mut messages, mut fields) = (Vec::new(), Vec::new(), Fields::none(global.hex));
    let mut failed = None;
    for connection in each(global, cluster).await? {
        let endpoint = &connection.endpoints.join(",");
        let call = async {
            let mut client = MaintenanceClient::new(connection.connect().await?);
            Ok::<_, Error>(client.hash_kv(pb::HashKvRequest { revision }).await?.into_inner())
        };
        let response = match call.await {
            Ok(response) => response,
            Err(error) => {
                print_failure("hash", endpoint, &error)?;
                failed = Some(error);
                continue;
            }
        };
        let at = response.hash_revision;
        rows.push(vec![endpoint.clone(), response.hash.to_string(), at.to_string()]);
        let mut one = Fields::of(response.header.as_ref(), global.hex);
        one.quoted("Endpoint", endpoint.as_bytes());
        one.value("Hash", response.hash);
        one.value("HashRevision", at);
        one.gap();
        fields.append(&one);
        let message = json!({
            "header": header(response.header.as_ref()), "hash": response.hash,
            "compact_revision": response.compact_revision, "hash_revision": at,
        });
        messages.push(json!({ "Endpoint": endpoint, "HashKV": message }));
    }
    let simple: String = rows.iter().map(|row| row.join(", ") + "\n").collect();
    global.print(&Output::new(simple, messages.into(), fields).table(TITLES, rows), out)?;
    failed.map_or(Ok(()), Err)
}
