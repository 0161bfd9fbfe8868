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
use crate::limits::RETRY_INTERVAL;
use crate::output::Format;
use crate::output::fields::Fields;
use crate::output::{Answer, base64, header};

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
        /// Renew it once and exit.
        #[arg(long)]
        once: bool,
    },
}

/// Runs a command.
#[boxed]
pub async fn run(command: Command, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    match command {
        Command::Grant { global, ttl } => {
            let mut client = global.connection.lease_client(global.connection.connect().await?);
            let answer = client.lease_grant(pb::LeaseGrantRequest { ttl, id: 0 }).await;
            let answer = answer.map_err(|status| failed_to("grant", &status))?.into_inner();
            let mut message = header(answer.header.as_ref());
            message["ID"] = answer.id.into();
            message["TTL"] = answer.ttl.into();
            message["Error"] = answer.error.clone().into();
            let simple = format!("lease {:016x} granted with TTL({}s)\n", answer.id, answer.ttl);
            let fields = fields(&global, answer.header.as_ref(), answer.id, answer.ttl);
            global.print(&Answer::new(simple, message, fields).sent(&answer), out)
        }
        Command::Revoke { global, lease } => {
            let mut client = global.connection.lease_client(global.connection.connect().await?);
            let answer = client.lease_revoke(pb::LeaseRevokeRequest { id: lease }).await;
            let answer = answer.map_err(|status| failed_to("revoke", &status))?.into_inner();
            global.print_done(format!("lease {lease:016x} revoked\n"), answer.header.as_ref(), out)
        }
        Command::Timetolive { global, lease, keys } => {
            let mut client = global.connection.lease_client(global.connection.connect().await?);
            let request = pb::LeaseTimeToLiveRequest { id: lease, keys };
            let answer = client.lease_time_to_live(request).await?.into_inner();
            global.print(&time_to_live(&global, &answer, keys), out)
        }
        Command::List(global) => {
            let mut client = global.connection.lease_client(global.connection.connect().await?);
            let answer = client.lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner();
            let ids = answer.leases.iter().map(|lease| lease.id);
            let mut fields = global.fields(answer.header.as_ref());
            ids.clone().for_each(|id| fields.lease("ID", id));
            let mut simple = format!("found {} leases\n", answer.leases.len());
            simple.extend(ids.clone().map(|id| format!("{id:016x}\n")));
            let leases: Value = ids.map(|id| json!({ "id": id })).collect();
            let mut message = header(answer.header.as_ref());
            message["leases"] = leases;
            global.print(&Answer::new(simple, message, fields).sent(&answer), out)
        }
        Command::KeepAlive { global, lease, once } => keep_alive(&global, lease, once, out).await,
    }
}

fn failed_to(what: &str, status: &tonic::Status) -> Error {
    Error::Failed(format!("failed to {what} lease ({})", status.message()))
}

/// The output format `fields` for a lease.
fn fields(global: &GlobalFlags, head: Option<&pb::ResponseHeader>, id: i64, ttl: i64) -> Fields {
    let mut fields = global.fields(head);
    fields.lease("ID", id);
    fields.value("TTL", ttl);
    fields
}

fn time_to_live(global: &GlobalFlags, answer: &pb::LeaseTimeToLiveResponse, keys: bool) -> Answer {
    let mut message = header(answer.header.as_ref());
    message["id"] = answer.id.into();
    message["ttl"] = answer.ttl.into();
    message["granted-ttl"] = answer.granted_ttl.into();
    message["keys"] = match answer.keys.is_empty() {
        true => Value::Null,
        false => answer.keys.iter().map(|key| base64(key)).collect(),
    };
    let mut fields = fields(global, answer.header.as_ref(), answer.id, answer.ttl);
    fields.value("GrantedTTL", answer.granted_ttl);
    answer.keys.iter().for_each(|key| fields.quoted("Key", key));
    if answer.ttl < 0 {
        let simple = format!("lease {:016x} already expired\n", answer.id);
        return Answer::new(simple, message, fields).sent(answer);
    }
    let mut simple = format!(
        "lease {:016x} granted with TTL({}s), remaining({}s)",
        answer.id, answer.granted_ttl, answer.ttl
    )
    .into_bytes();
    if keys {
        let joined = answer.keys.iter().map(|key| key.as_ref()).collect::<Vec<_>>().join(&b" "[..]);
        simple.extend([b", attached keys([", &joined[..], b"])"].concat());
    }
    simple.push(b'\n');
    Answer::new(simple, message, fields).sent(answer)
}

async fn keep_alive(
    global: &GlobalFlags,
    lease: i64,
    once: bool,
    out: &mut (dyn Write + Send),
) -> Result<(), Error> {
    let mut alive_until = Instant::now();
    let mut global = GlobalFlags { connection: global.connection.resolved().await?, ..global.clone() };
    loop {
        match keep_alive_on_one(&global, lease, once, &mut alive_until, out).await {
            Err(error) if error.is_transient() && Instant::now() < alive_until => {
                tracing::info!(%error, "the lease is kept alive with the next member that answers");
                global.connection.try_next_endpoint();
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            ended => return ended,
        }
    }
}

/// Renews a lease at one member. `alive_until` is when it expires at the earliest, so another member may renew it
/// until then.
async fn keep_alive_on_one(
    global: &GlobalFlags,
    lease: i64,
    once: bool,
    alive_until: &mut Instant,
    out: &mut (dyn Write + Send),
) -> Result<(), Error> {
    let (requests, queue) = tokio::sync::mpsc::channel(1);
    let queue = tokio_stream::wrappers::ReceiverStream::new(queue);
    let lost = || Error::Failed("the member does not take requests any more".to_owned());
    let request = pb::LeaseKeepAliveRequest { id: lease };
    requests.send(request).await.map_err(|_| lost())?;
    let mut client = global.connection.lease_client(global.connection.connect().await?);
    let mut answers = client.lease_keep_alive(queue).await?.into_inner();
    while let Some(answer) = answers.message().await? {
        if answer.ttl <= 0 {
            if once {
                return Err(tonic::Status::not_found("etcdserver: requested lease not found").into());
            }
            // As with etcdctl, nothing is printed in the formats for programs.
            if global.write_out == Format::Simple {
                writeln!(out, "lease {lease:016x} expired or revoked.")?;
            }
            return Ok(());
        }
        let mut message = header(answer.header.as_ref());
        message["ID"] = answer.id.into();
        message["TTL"] = answer.ttl.into();
        let simple = format!("lease {:016x} keepalived with TTL({})\n", answer.id, answer.ttl);
        let fields = fields(global, answer.header.as_ref(), answer.id, answer.ttl);
        global.print(&Answer::new(simple, message, fields).sent(&answer), out)?;
        out.flush()?;
        if once {
            return Ok(());
        }
        let ttl = Duration::from_secs(answer.ttl.unsigned_abs());
        *alive_until = Instant::now() + ttl;
        // A third of the time to live, as the clients of etcd wait.
        tokio::time::sleep((ttl / 3).max(Duration::from_millis(300))).await;
        if requests.send(request).await.is_err() {
            break;
        }
    }
    Err(tonic::Status::unavailable("the member has ended the stream").into())
}
