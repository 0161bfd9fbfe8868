//! Subprocesses that a node starts by re-executing its own binary.

use std::{
    io,
    process::ExitCode,
    sync::atomic::{AtomicBool, Ordering},
};

use store::{shutdown_token, stderr};
use tokio::runtime::Builder;

use crate::dns_process;

/// Whether `main` has called [`run_subprocess`].
static HAS_SUBPROCESSES: AtomicBool = AtomicBool::new(false);

/// Runs this process as a node subprocess if it was started as one, and returns its exit code.
///
/// A node re-executes its own binary as each pod's shim, cluster DNS and the ingress proxy. Call this first
/// in `main`, before starting any thread: the shim forks, and the others drop root privileges and then call
/// `start_log`.
///
/// ```no_run
/// fn main() -> std::process::ExitCode {
///     if let Some(code) = kontiki::agent::run_subprocess(|| {}) {
///         return code;
///     }
///     // Start an `Agent`.
///     std::process::ExitCode::SUCCESS
/// }
/// ```
pub fn run_subprocess(start_log: fn()) -> Option<ExitCode> {
    HAS_SUBPROCESSES.store(true, Ordering::Relaxed);
    let mut arguments = std::env::args_os().skip(1);
    let role = arguments.next()?;
    if role == "shim" {
        return Some(runtime::shim::main(arguments));
    }
    let settings = arguments.next().unwrap_or_default().into_encoded_bytes();
    let (kind, ended) = if role == ingress::process::KIND.argument {
        (ingress::process::KIND, run_ingress_proxy(&settings, start_log))
    } else if role == dns_process::KIND.argument {
        (dns_process::KIND, run_cluster_dns(&settings, start_log))
    } else {
        return None;
    };
    let Err(error) = ended else { return Some(ExitCode::SUCCESS) };
    stderr::write_message(&format!("{} failed: {}\n", kind.description, client::error::chain(&error)));
    Some(ExitCode::FAILURE)
}

pub(crate) fn has_subprocesses() -> bool {
    HAS_SUBPROCESSES.load(Ordering::Relaxed)
}

fn run_ingress_proxy(settings: &[u8], start_log: fn()) -> io::Result<()> {
    let proxy = ingress::process::Child::enter(settings)?;
    start_log();
    // The proxy starts its own threads for connections.
    let runtime = Builder::new_current_thread().enable_all().build()?;
    store::run_to_completion(runtime, async { proxy.run(shutdown_token()?).await })
}

fn run_cluster_dns(settings: &[u8], start_log: fn()) -> io::Result<()> {
    let dns = dns_process::Child::enter(settings)?;
    start_log();
    // A single thread can answer the DNS queries of all pods on a node, and costs less per query than a
    // multi-threaded runtime.
    let runtime = Builder::new_current_thread().enable_all().build()?;
    store::run_to_completion(runtime, async { dns.run(shutdown_token()?).await })
}
