//! `lock`: takes a lock, runs a program or waits for an interrupt, and releases the lock.

use std::ffi::OsString;
use std::io::Write;
use std::os::unix::ffi::OsStringExt;

use async_recursion::async_recursion as boxed;
use proto::etcd::v3lockpb as pb;
use proto::etcd::v3lockpb::lock_client::LockClient;
use tokio::process::Command;

use super::GlobalFlags;
use super::session::{Session, interrupted, with_session};
use crate::Error;
use crate::connection::AuthenticatedChannel;
use crate::output::kv_responses;

/// Acquire a lock, and hold it until a command ends or until interrupted
#[derive(Clone, Debug, clap::Args)]
pub struct Lock {
    #[command(flatten)]
    global: GlobalFlags,
    /// Session TTL in seconds: the lock is released if its holder is unresponsive for this long.
    #[arg(long, default_value_t = 10)]
    ttl: i64,
    /// Name of the lock.
    name: String,
    /// Command to run while holding the lock, with ETCD_LOCK_KEY and ETCD_LOCK_REV set in its environment.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<OsString>,
}

/// Runs the command.
#[boxed]
pub async fn run(lock: Lock, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    let Lock { global, ttl, name, command } = lock;
    let work = async |session: Session| {
        let request = pb::LockRequest { name: name.into(), lease: session.lease };
        let lock = |channel: AuthenticatedChannel, request: pb::LockRequest| async move {
            LockClient::new(channel).lock(request).await
        };
        let locked = tokio::select! {
            locked = session.call(request, lock) => locked?,
            stop = interrupted() => return stop.and(Err(Error::Failed("context canceled".to_owned()))),
        };
        let outcome = match command.split_first() {
            Some((program, arguments)) => run_program(program, arguments, &locked).await,
            None => {
                let held = session.get(locked.key.clone()).await?;
                global.print(&kv_responses::get(&held, global.style()), out)?;
                out.flush()?;
                interrupted().await
            }
        };
        let unlock = |channel: AuthenticatedChannel, request: pb::UnlockRequest| async move {
            LockClient::new(channel).unlock(request).await
        };
        session.call(pb::UnlockRequest { key: locked.key }, unlock).await?;
        outcome
    };
    with_session(&global.connection, ttl, work).await
}

async fn run_program(
    program: &OsString,
    arguments: &[OsString],
    locked: &pb::LockResponse,
) -> Result<(), Error> {
    let revision = locked.header.map_or(0, |header| header.revision);
    let status = Command::new(program)
        .args(arguments)
        .env("ETCD_LOCK_KEY", OsString::from_vec(locked.key.to_vec()))
        .env("ETCD_LOCK_REV", revision.to_string())
        .kill_on_drop(true)
        .status()
        .await?;
    if status.success() { Ok(()) } else { Err(Error::Child(status)) }
}
