//! Serves the repositories to nodes, with version 2 of [restic's REST
//! protocol](https://restic.readthedocs.io/en/stable/REST_backend.html).
//!
//! Two paths extend the protocol: `NAME/password`, and `NAME/refusal`, which explains a refused upload, because
//! restic reports only the status code.
//!
//! Like restic's own append-only server, this module treats files as opaque. A node can add any file whose name
//! is its hash, but can neither replace nor delete one, except for locks.

use std::{ops::Range, sync::Arc, time::Duration};

use api::{Reason, Status, identity, objects::Target};
use apiserver::endpoint::{Access, Call, Service, ServiceResponse};
use async_trait::async_trait;
use bytes::Bytes;
use client::{
    error::chain,
    protected::{self, VOLUME_TASKS},
    refs,
    typed::{decode, resource_of},
    volume_tasks::{Action, VolumeTask},
};
use futures::TryStreamExt as _;
use http::{HeaderValue, header};
use registry::Caller;
use tokio::time::Instant;

use super::{
    Error, Repositories as _,
    quota::Quotas,
    resources::BackupLocation,
    storage::{FILE_BYTES_MAX, NODE_LOCKS, Part, Storage, hash, is_id},
};

const BINARY: &str = "application/octet-stream";
const LISTING: &str = "application/vnd.x.restic.rest.v2";
const KINDS: [&str; 5] = ["data", "index", "keys", "locks", "snapshots"];
/// Maximum number of concurrent requests. Each can hold one file in memory.
const CALLS_MAX: usize = 16;
/// Maximum number of ranges being streamed. Each holds a chunk or an S3 connection.
const STREAMS_MAX: usize = 256;
/// How long a request waits for access to a restic repository. The node can see the VolumeTask that grants
/// access before this server's cache does, and restic does not retry a denied request.
const CACHE_WAIT: Duration = Duration::from_secs(2);

pub(super) struct Endpoint {
    pub(super) access: Access,
    pub(super) storage: Arc<Storage>,
    pub(super) quotas: Quotas,
}

/// A node's access to a repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Grant {
    Read,
    /// Has the UID of the backup task.
    Append(String),
}

#[async_trait]
impl Service for Endpoint {
    async fn serve(&self, call: Call) -> Result<ServiceResponse, Status> {
        let (volume, path) = call.path.split_once('/').unwrap_or((call.path.as_str(), ""));
        if !volume.starts_with(|first: char| first.is_ascii_alphanumeric()) {
            return Err(Status::no_such_resource());
        }
        let Some(node) = identity::node_of(&call.caller.user, &call.caller.groups) else {
            return Err(forbidden("only nodes can access a repository"));
        };
        let (started, mut backoff) = (Instant::now(), retry::FAILOVER.backoff());
        loop {
            if let Some(grant) = self.find_grant(node, volume)? {
                if path == "password" {
                    return password(&self.storage, volume, &self.location_id().await?).await;
                }
                return execute(&self.storage, &self.quotas, &grant, volume, path, &call).await;
            }
            if started.elapsed() >= CACHE_WAIT {
                return Err(forbidden("the node has no task for this repository"));
            }
            backoff.wait().await;
        }
    }

    fn calls_max(&self) -> usize {
        CALLS_MAX
    }

    fn streams_max(&self) -> usize {
        STREAMS_MAX
    }

    fn upload_bytes_max(&self, caller: &Caller) -> Option<usize> {
        identity::node_of(&caller.user, &caller.groups).map(|_| FILE_BYTES_MAX)
    }
}

impl Endpoint {
    /// Returns the identity of the location that the controller uses, or an empty string.
    async fn location_id(&self) -> Result<String, Status> {
        let target = Target::new(resource_of::<BackupLocation>(), "", BackupLocation::NAME);
        match self.access.registry().get(&target, "").await {
            Err(status) if status.is(Reason::NotFound) => Ok(String::new()),
            found => Ok(decode::<BackupLocation>(&found?).map_err(Status::internal)?.status.id),
        }
    }

    fn find_grant(&self, node: &str, repository: &str) -> Result<Option<Grant>, Status> {
        let tasks = self.access.registry().cached(&resource_of::<VolumeTask>());
        let tasks = tasks.ok_or_else(|| Status::unavailable("the VolumeTask cache is not synced"))?;
        let grants = tasks.iter().filter_map(|stored| {
            let json = stored.json.bytes();
            let json = std::str::from_utf8(&json).ok().filter(|json| json.contains(repository))?;
            let task = protected::accept::<VolumeTask>(&VOLUME_TASKS, api::json::from_str(json).ok()?)?;
            grant(&task, node, repository)
        });
        Ok(grants.max_by_key(|grant| *grant != Grant::Read))
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        // Log the error here, because restic reports only the status code.
        tracing::warn!(error = chain(&error), "cannot serve a volume's repository");
        // restic does not retry a forbidden request.
        let is_final = matches!(error, Error::Full | Error::OverQuota(_));
        if is_final { forbidden(&chain(&error)) } else { Self::unavailable(chain(&error)) }
    }
}

pub(super) fn grant(task: &VolumeTask, node: &str, wanted: &str) -> Option<Grant> {
    let (repository, grant) = match &task.spec.action {
        Action::ApplyDelta { .. } => (&task.spec.volume, Grant::Read),
        Action::Backup { .. } | Action::SendDelta { .. } => {
            (&task.spec.volume, Grant::Append(refs::uid(task).to_owned()))
        }
        Action::Restore { repository, .. } => (repository, Grant::Read),
        Action::Inspect
        | Action::Reactivate { .. }
        | Action::Activate
        | Action::Retire { .. }
        | Action::Abandon => return None,
    };
    (task.spec.node_name == node && repository == wanted && !task.is_finished()).then_some(grant)
}

/// Serves the request with which a node chooses its server, so it fails unless this server uses the
/// controller's location. Without a shared location, every former leader has a repository of its own.
pub(super) async fn password(
    storage: &Storage,
    volume: &str,
    location_id: &str,
) -> Result<ServiceResponse, Status> {
    if !location_id.is_empty() && storage.id().await?.as_deref() != Some(location_id) {
        return Err(Error::NoCatalog.into());
    }
    let (_, key) = storage.read_catalog(volume).await?.ok_or(Error::NoCatalog)?;
    Ok(ServiceResponse::bytes("text/plain", key.volume_password(volume)))
}

pub(super) async fn execute(
    storage: &Storage,
    quotas: &Quotas,
    grant: &Grant,
    volume: &str,
    path: &str,
    call: &Call,
) -> Result<ServiceResponse, Status> {
    let (kind, id) = path.split_once('/').unwrap_or((path, ""));
    let file = || match kind {
        "config" if id.is_empty() => Ok(format!("{volume}/config")),
        "data" if is_id(id) => Ok(format!("{volume}/data/{}/{id}", &id[..2])),
        _ if KINDS.contains(&kind) && is_id(id) => Ok(format!("{volume}/{kind}/{id}")),
        _ => Err(Status::no_such_resource()),
    };
    let empty = || ServiceResponse::bytes(BINARY, Bytes::new());
    match (call.method.as_str(), grant) {
        ("GET", Grant::Append(task)) if path == "refusal" => {
            Ok(ServiceResponse::bytes("text/plain", quotas.refusal(volume, task)))
        }
        ("GET", _) if KINDS.contains(&path) => {
            let entries = storage.list(&format!("{volume}/{kind}")).await?;
            Ok(ServiceResponse::bytes(LISTING, serde_json::to_vec(&entries).map_err(Status::internal)?))
        }
        ("GET", _) => download(storage, &file()?, call.headers.get(header::RANGE)).await,
        ("HEAD", _) => {
            let size = storage.size(&file()?).await?.ok_or_else(Status::no_such_resource)?;
            Ok(empty().with_header(header::CONTENT_LENGTH, size.into()))
        }
        ("POST", Grant::Append(_)) if path.is_empty() => {
            require_uninitialized(storage, volume).await?;
            // An interrupted `restic init` leaves a key file behind, which would make every later
            // `restic init` fail.
            for key in storage.list(&format!("{volume}/keys")).await? {
                storage.delete(&format!("{volume}/keys/{}", key.name)).await?;
            }
            Ok(empty())
        }
        ("POST", Grant::Append(task)) => {
            let (file, body) = (file()?, call.body.clone());
            if matches!(kind, "config" | "keys") {
                require_uninitialized(storage, volume).await?;
            }
            // Require the name to match the content hash, so that a file can be overwritten only with
            // identical content.
            if kind != "config" && hash(body.clone()).await? != id {
                return Err(Status::bad_request("the name is not the SHA-256 of the content"));
            }
            quotas.charge(storage, volume, task, body.len() as u64).await?;
            if kind == "locks" {
                storage.write(&format!("{volume}/{NODE_LOCKS}/{id}"), Bytes::new()).await?;
            }
            storage.write(&file, body).await?;
            Ok(empty())
        }
        ("DELETE", Grant::Append(_)) if kind == "locks" => {
            file()?;
            storage.delete_lock(volume, id).await?;
            Ok(empty())
        }
        _ => Err(forbidden("the node's task does not allow this change")),
    }
}

async fn download(
    storage: &Storage,
    file: &str,
    range: Option<&HeaderValue>,
) -> Result<ServiceResponse, Status> {
    let Some(range) = range else {
        let content = storage.read(file).await?.ok_or_else(Status::no_such_resource)?;
        return Ok(ServiceResponse::bytes(BINARY, content));
    };
    // Stream ranges, because a restore requests several packs at once and reads them slowly.
    let range = parse_range(range).ok_or_else(|| Status::bad_request("invalid range"))?;
    let Part { range: Range { start, end }, chunks } =
        storage.stream(file, range).await?.ok_or_else(Status::no_such_resource)?;
    if start >= end {
        return Err(Status::bad_request("the range is outside the file"));
    }
    let range = HeaderValue::try_from(format!("bytes {start}-{}/*", end - 1));
    Ok(ServiceResponse::stream(BINARY, chunks.map_err(Status::from))
        .with_header(header::CONTENT_LENGTH, (end - start).into())
        .with_header(header::CONTENT_RANGE, range.map_err(Status::internal)?))
}

pub(super) fn parse_range(header: &HeaderValue) -> Option<Range<u64>> {
    let (first, last) = header.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')?;
    let last: u64 = if last.is_empty() { FILE_BYTES_MAX as u64 } else { last.parse().ok()? };
    let first: u64 = first.parse().ok()?;
    (first <= last).then_some(first..last.checked_add(1)?)
}

async fn require_uninitialized(storage: &Storage, volume: &str) -> Result<(), Status> {
    if storage.size(&format!("{volume}/config")).await?.is_some()
        || !storage.list(&format!("{volume}/snapshots")).await?.is_empty()
    {
        return Err(forbidden("the repository is already initialized"));
    }
    Ok(())
}

fn forbidden(message: &str) -> Status {
    Status::failure(Reason::Forbidden, message)
}
