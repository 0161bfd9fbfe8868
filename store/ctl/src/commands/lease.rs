//! `lease grant`, `revoke`, `timetolive`, `list`, `keep-alive`.

use std::io::Write;
use std::time::Duration;

use async_recursion::async_recursion as boxed;
use proto::etcd::etcdserverpb as pb;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::GlobalFlags;
use super::kv_requests::lease_id;
use crate::Error;
use crate::limits::RETRY;
use crate::output::Format;
use crate::output::fields::Fields;
use crate::output::{Output, base64, header};

/// Grant, renew, revoke and list leases. Lease IDs are hexadecimal.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// Grant a lease
    Grant {
        #[command(flatten)]
        global: GlobalFlags,
        /// TTL in seconds.
        ttl: i64,
    },
    /// Revoke a lease and delete its keys
    Revoke {
        #[command(flatten)]
        global: GlobalFlags,
        /// Lease ID, in hexadecimal.
        #[arg(value_parser = lease_id)]
        lease: i64,
    },
    /// Print the remaining TTL of a lease
    Timetolive {
        #[command(flatten)]
        global: GlobalFlags,
        /// Lease ID, in hexadecimal.
        #[arg(value_parser = lease_id)]
        lease: i64,
        /// Also print the attached keys.
        #[arg(long)]
        keys: bool,
    },
    /// List all leases
    List(GlobalFlags),
    /// Keep a lease alive until interrupted
    KeepAlive {
        #[command(flatten)]
        global: GlobalFlags,
        /// Lease ID, in hexadecimal.
        #[arg(value_parser = lease_id)]
        lease: i64,
        /// Renew the lease once and exit.
        #[arg(long)]
        once: bool,
    },
}

/// Runs a command.
#[boxed]
pub async fn run(command: Command, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    match command {
        Command::Grant { global, ttl } => {
            let mut client = global.connection.lease_client().await?;
            let response = client.lease_grant(pb::LeaseGrantRequest { ttl, id: 0 }).await;
            let response = response.map_err(|status| failed_to("grant", &status))?.into_inner();
            let mut message = header(response.header.as_ref());
            message["ID"] = response.id.into();
            message["TTL"] = response.ttl.into();
            message["Error"] = response.error.clone().into();
            let simple = format!("lease {:016x} granted with TTL({}s)\n", response.id, response.ttl);
            let fields = fields(&global, response.header.as_ref(), response.id, response.ttl);
            global.print(&Output::new(simple, message, fields).with_protobuf(&response), out)
        }
        Command::Revoke { global, lease } => {
            let mut client = global.connection.lease_client().await?;
            let response = client.lease_revoke(pb::LeaseRevokeRequest { id: lease }).await;
            let response = response.map_err(|status| failed_to("revoke", &status))?.into_inner();
            global.print_done(format!("lease {lease:016x} revoked\n"), response.header.as_ref(), out)
        }
        Command::Timetolive { global, lease, keys } => {
            let mut client = global.connection.lease_client().await?;
            let request = pb::LeaseTimeToLiveRequest { id: lease, keys };
            let response = client.lease_time_to_live(request).await?.into_inner();
            global.print(&time_to_live(&global, &response, keys), out)
        }
        Command::List(global) => {
            let mut client = global.connection.lease_client().await?;
            let response = client.lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner();
            let ids = response.leases.iter().map(|lease| lease.id);
            let mut fields = global.fields(response.header.as_ref());
            ids.clone().for_each(|id| fields.lease("ID", id));
            let mut simple = format!("found {} leases\n", response.leases.len());
            simple.extend(ids.clone().map(|id| format!("{id:016x}\n")));
            let leases: Value = ids.map(|id| json!({ "id": id })).collect();
            let mut message = header(response.header.as_ref());
            message["leases"] = leases;
            global.print(&Output::new(simple, message, fields).with_protobuf(&response), out)
        }
        Command::KeepAlive { global, lease, once } => keep_alive(&global, lease, once, out).await,
    }
}

fn failed_to(what: &str, status: &tonic::Status) -> Error {
    Error::Failed(format!("failed to {what} lease ({})", status.message()))
}

/// Builds the `-o fields` output for a lease.
fn fields(global: &GlobalFlags, head: Option<&pb::ResponseHeader>, id: i64, ttl: i64) -> Fields {
    let mut fields = global.fields(head);
    fields.lease("ID", id);
    fields.value("TTL", ttl);
    fields
}

fn time_to_live(global: &GlobalFlags, response: &pb::LeaseTimeToLiveResponse, keys: bool) -> Output {
    let mut message = header(response.header.as_ref());
    message["id"] = response.id.into();
    message["ttl"] = response.ttl.into();
    message["granted-ttl"] = response.granted_ttl.into();
    message["keys"] = match response.keys.is_empty() {
        true => Value::Null,
        false => response.keys.iter().map(|key| base64(key)).collect(),
    };
    let mut fields = fields(global, response.header.as_ref(), response.id, response.ttl);
    fields.value("GrantedTTL", response.granted_ttl);
    response.keys.iter().for_each(|key| fields.quoted("Key", key));
    if response.ttl < 0 {
        let simple = format!("lease {:016x} already expired\n", response.id);
        return Output::new(simple, message, fields).with_protobuf(response);
    }
    let mut simple = format!(
        "lease {:016x} granted with TTL({}s), remaining({}s)",
        response.id, response.granted_ttl, response.ttl
    )
    .into_bytes();
    if keys {
        let joined = response.keys.iter().map(|key| key.as_ref()).collect::<Vec<_>>().join(&b" "[..]);
        simple.extend([b", attached keys([", &joined[..], b"])"].concat());
    }
    simple.push(b'\n');
    Output::new(simple, message, fields).with_protobuf(response)
}

async fn keep_alive(
    global: &GlobalFlags,
    lease: i64,
    once: bool,
    out: &mut (dyn Write + Send),
) -> Result<(), Error> {
    let mut alive_until = Instant::now();
    let mut global = GlobalFlags { connection: global.connection.resolved().await?, ..global.clone() };
    let mut backoff = RETRY.backoff();
    loop {
        match keep_alive_on_one(&global, lease, once, &mut alive_until, out).await {
            Err(error) if error.is_transient() && Instant::now() < alive_until => {
                tracing::info!(%error, "lease keep-alive failed; trying the next endpoint");
                global.connection.try_next_endpoint();
                backoff.wait().await;
            }
            ended => return ended,
        }
    }
}

/// Keeps a lease alive through one store member. Updates `alive_until` with the lease's earliest possible
/// expiry, which is the deadline for failing over to another member.
async fn keep_alive_on_one(
    global: &GlobalFlags,
    lease: i64,
    once: bool,
    alive_until: &mut Instant,
    out: &mut (dyn Write + Send),
) -> Result<(), Error> {
    let (requests, queue) = tokio::sync::mpsc::channel(1);
    let queue = tokio_stream::wrappers::ReceiverStream::new(queue);
    let lost = || Error::Failed("the member no longer accepts requests".to_owned());
    let request = pb::LeaseKeepAliveRequest { id: lease };
    requests.send(request).await.map_err(|_| lost())?;
    let mut client = global.connection.lease_client().await?;
    let mut responses = client.lease_keep_alive(queue).await?.into_inner();
    while let Some(response) = responses.message().await? {
        if response.ttl <= 0 {
            if once {
                return Err(tonic::Status::not_found("etcdserver: requested lease not found").into());
            }
            // Like etcdctl, print nothing in machine-readable formats.
            if global.format.output == Format::Simple {
                writeln!(out, "lease {lease:016x} expired or revoked.")?;
            }
            return Ok(());
        }
        let mut message = header(response.header.as_ref());
        message["ID"] = response.id.into();
        message["TTL"] = response.ttl.into();
        let simple = format!("lease {:016x} keepalived with TTL({})\n", response.id, response.ttl);
        let fields = fields(global, response.header.as_ref(), response.id, response.ttl);
        global.print(&Output::new(simple, message, fields).with_protobuf(&response), out)?;
        out.flush()?;
        if once {
            return Ok(());
        }
        let ttl = Duration::from_secs(response.ttl.unsigned_abs());
        *alive_until = Instant::now() + ttl;
        // Renew after a third of the TTL, like etcd clients.
        tokio::time::sleep((ttl / 3).max(Duration::from_millis(300))).await;
        if requests.send(request).await.is_err() {
            break;
        }
    }
    Err(tonic::Status::unavailable("the member closed the stream").into())
}
