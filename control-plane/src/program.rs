//! Process setup shared by all binaries: configuration files, logging and graceful shutdown.

use std::{
    future::Future,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
};

use operations::files;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::de::DeserializeOwned;
use store::stderr;
use tokio::runtime::Builder;
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::FmtSpan;

use crate::limits::BLOCKING_THREAD_KEEP_ALIVE;
#[cfg(feature = "monitoring")]
use crate::traces;

/// Maximum size of a configuration file, in bytes.
const CONFIG_BYTES_MAX: u64 = 1024 * 1024;

static HAS_PANICKED: AtomicBool = AtomicBool::new(false);

/// Why a binary could not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file could not be read.
    #[error(transparent)]
    Read(#[from] files::FileError),
    /// A configuration file exceeds the size limit.
    #[error("{path} is larger than {CONFIG_BYTES_MAX} bytes", path = path.display())]
    TooLarge {
        /// The path of the file.
        path: PathBuf,
    },
    /// A configuration file cannot be parsed.
    #[error("{path} is not a valid configuration", path = path.display())]
    Config {
        /// The path of the file.
        path: PathBuf,
        /// The parse error, including its position.
        #[source]
        source: serde_json::Error,
    },
    /// The async runtime or the signal handlers could not be set up.
    #[error("cannot start the async runtime")]
    Runtime(#[source] std::io::Error),
}

/// Reads options from a JSON file.
pub fn read_config<T: DeserializeOwned>(path: &Path) -> Result<T, Error> {
    if std::fs::metadata(path).map_err(files::failed("read", path))?.len() > CONFIG_BYTES_MAX {
        return Err(Error::TooLarge { path: path.to_owned() });
    }
    let text = files::read(path)?;
    api::json::from_slice(&text).map_err(|source| Error::Config { path: path.to_owned(), source })
}

/// Whether any thread or task has panicked since logging started.
pub fn has_panicked() -> bool {
    HAS_PANICKED.load(Ordering::Relaxed)
}

/// Starts logging to standard error, filtered by `RUST_LOG`.
pub fn start_log() {
    start_log_at(&format!("info,{}", store::RAFT_LOG_FILTER), false);
}

/// Starts logging with `filter`, unless `RUST_LOG` overrides it. If `json` is set, each line is a JSON
/// object.
pub fn start_log_at(filter: &str, json: bool) {
    let chosen = std::env::var(EnvFilter::DEFAULT_ENV).ok().filter(|text| EnvFilter::try_new(text).is_ok());
    let chosen = chosen.as_deref().unwrap_or(filter);
    let filter = EnvFilter::new(silence_verbose_targets(chosen));
    if let Err(error) = stderr::start() {
        eprintln!("logging is disabled: {error}");
        return;
    }
    let log_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        HAS_PANICKED.store(true, Ordering::Relaxed);
        log_panic(panic);
    }));
    #[cfg(feature = "monitoring")]
    match traces::Options::from_variables(&|name| std::env::var(name).ok()) {
        Ok(Some(options)) if !json => return start_log_with_traces(filter, options),
        Ok(_) => {}
        Err(why) => print_error(&format!("tracing is disabled: {why}\n")),
    }
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(stderr::lines);
    let log = log.with_span_events(FmtSpan::CLOSE);
    // Fails only if logging is already initialized, which is harmless.
    let _ = match json {
        true => log.json().flatten_event(true).try_init(),
        false => log.with_ansi(stderr::use_color()).try_init(),
    };
}

/// Starts logging and trace export. The filter applies only to the log, so spans are recorded at any log
/// level.
#[cfg(feature = "monitoring")]
fn start_log_with_traces(filter: EnvFilter, options: traces::Options) {
    use tracing_subscriber::{Layer as _, layer::SubscriberExt as _, util::SubscriberInitExt as _};

    let log = tracing_subscriber::fmt::layer().with_writer(stderr::lines).with_ansi(stderr::use_color());
    let log = log.with_span_events(FmtSpan::CLOSE).with_filter(filter);
    let _ = tracing_subscriber::registry().with(log).with(traces::layer(options)).try_init();
}

/// Silences the targets that log every request, unless the filter names them. Audit records have their own
/// file, and the DNS library logs every query, which would let any pod fill the disk.
fn silence_verbose_targets(filter: &str) -> String {
    let is_named = |target: &str| filter.split(',').any(|directive| directive.starts_with(target));
    let quiet = [("audit", "off"), ("hickory", "error")].into_iter().filter(|(target, _)| !is_named(target));
    quiet.fold(filter.to_owned(), |filter, (target, level)| format!("{filter},{target}={level}"))
}

/// Prints an error to standard error, after all pending log output.
pub fn print_error(text: &str) {
    stderr::write_message(text);
}

/// Runs a future on a multi-threaded runtime.
pub fn block_on<T>(future: impl Future<Output = T>) -> Result<T, Error> {
    let runtime =
        Builder::new_multi_thread().enable_all().thread_keep_alive(BLOCKING_THREAD_KEEP_ALIVE).build();
    Ok(store::run_to_completion(runtime.map_err(Error::Runtime)?, future))
}

/// Runs a future on a runtime tuned for a store member.
pub fn block_on_store<T>(future: impl Future<Output = T>) -> Result<T, Error> {
    Ok(store::run_to_completion(store::runtime().map_err(Error::Runtime)?, future))
}

/// Raises the open file limit to the hard limit and returns it. `None` means unlimited. Each connection needs
/// a file descriptor, and the usual soft limit is 1,024.
pub fn raise_file_limit() -> Option<u64> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // A failure is not fatal: it only limits how many clients the process can serve.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    getrlimit(Resource::Nofile).current
}

/// Raises the node agent's open file limit to match `kontiki.service`. The maximum is avoided because
/// containers inherit the limit, and some programs allocate memory for every possible descriptor.
pub fn raise_agent_file_limit() {
    // A failure is not fatal: it only limits how many clients the agent can serve.
    let _ = setrlimit(Resource::Nofile, agent_file_limit(getrlimit(Resource::Nofile)));
}

fn agent_file_limit(Rlimit { current, maximum }: Rlimit) -> Rlimit {
    const FILES: u64 = 65_536;
    Rlimit { current: current.map(|files| files.max(FILES).min(maximum.unwrap_or(u64::MAX))), maximum }
}

/// Returns a token that is canceled on SIGINT or SIGTERM.
pub fn shutdown_token() -> Result<CancellationToken, Error> {
    store::shutdown_token().map_err(Error::Runtime)
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn containers_do_not_inherit_the_maximum_file_limit() {
        for (soft, hard, expected) in
            [(1024, 1 << 30, 65_536), (1024, 4096, 4096), (100_000, 1 << 20, 100_000)]
        {
            let raised = agent_file_limit(Rlimit { current: Some(soft), maximum: Some(hard) });
            assert_eq!((raised.current, raised.maximum), (Some(expected), Some(hard)));
        }
    }

    #[test]
    fn dns_queries_are_logged_only_on_request() {
        let logs_queries = |filter: &str| {
            let log = tracing_subscriber::fmt()
                .with_env_filter(EnvFilter::new(silence_verbose_targets(filter)))
                .finish();
            tracing::subscriber::with_default(
                log,
                || tracing::enabled!(target: "hickory_server::server", Level::INFO),
            )
        };
        assert!(!logs_queries("info"));
        assert!(logs_queries("info,hickory_server=info"));
    }
}
