//! What the mains of all binaries share: configuration from a file, a log, and an orderly end.

use std::{
    future::Future,
    io,
    path::{Path, PathBuf},
};

#[cfg(feature = "cluster")]
use kontiki::monitoring::traces;
use kontiki::store::{self, stderr};
use operations::files;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::de::DeserializeOwned;
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::FmtSpan;

/// Largest configuration file that is read, in bytes.
const CONFIG_BYTES_MAX: u64 = 1024 * 1024;

/// Why a binary could not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file could not be read.
    #[error(transparent)]
    Read(#[from] kontiki::FileError),
    /// A file is too large to be a configuration.
    #[error("{path} is larger than {CONFIG_BYTES_MAX} bytes", path = path.display())]
    TooLarge {
        /// Which.
        path: PathBuf,
    },
    /// A file is not what it should be.
    #[error("{path} is no valid configuration", path = path.display())]
    Config {
        /// Which.
        path: PathBuf,
        /// What is wrong with it, and where.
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
    serde_json::from_slice(&text).map_err(|source| Error::Config { path: path.to_owned(), source })
}

/// Writes the log to standard error; `RUST_LOG` chooses what is in it.
pub fn start_log() {
    start_log_at(&format!("info,{}", store::RAFT_LOG_FILTER), false);
}

/// The same, with another choice of what is logged than ours; that of the environment still comes first. Each line may be an object of JSON.
pub fn start_log_at(filter: &str, json: bool) {
    let chosen = std::env::var(EnvFilter::DEFAULT_ENV).ok().filter(|text| EnvFilter::try_new(text).is_ok());
    let chosen = chosen.as_deref().unwrap_or(filter);
    let filter = EnvFilter::new(without_noise(chosen));
    if let Err(error) = stderr::start() {
        eprintln!("there will be no log: {error}");
        return;
    }
    #[cfg(feature = "cluster")]
    match traces::Options::from_variables(&|name| std::env::var(name).ok()) {
        Ok(Some(options)) if !json => return start_log_with_traces(filter, options),
        Ok(_) => {}
        Err(why) => complain(&format!("there will be no traces: {why}\n")),
    }
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(stderr::lines);
    let log = log.with_span_events(FmtSpan::CLOSE);
    // Started twice only by a mistake of ours, which costs nothing but the second one.
    let _ = match json {
        true => log.json().flatten_event(true).try_init(),
        false => log.with_ansi(stderr::is_coloured()).try_init(),
    };
}

/// The filter is that of the log alone, so that the spans of traces are made whatever is logged.
#[cfg(feature = "cluster")]
fn start_log_with_traces(filter: EnvFilter, options: traces::Options) {
    use tracing_subscriber::{Layer as _, layer::SubscriberExt as _, util::SubscriberInitExt as _};

    let log = tracing_subscriber::fmt::layer().with_writer(stderr::lines).with_ansi(stderr::is_coloured());
    let log = log.with_span_events(FmtSpan::CLOSE).with_filter(filter);
    let _ = tracing_subscriber::registry().with(log).with(traces::layer(options)).try_init();
}

/// Adds directives for the targets that log each request, unless the filter names them. Audit records have a file of their own, and the DNS
/// library writes lines for every query, which any pod could fill the disk with.
fn without_noise(filter: &str) -> String {
    let is_named = |target: &str| filter.split(',').any(|directive| directive.starts_with(target));
    let quiet = [("audit", "off"), ("hickory", "error")].into_iter().filter(|(target, _)| !is_named(target));
    quiet.fold(filter.to_owned(), |filter, (target, level)| format!("{filter},{target}={level}"))
}

/// Writes an error that ends the program, after all that is logged.
pub fn complain(text: &str) {
    stderr::say(text);
}

/// Runs a future on a multi-threaded runtime.
pub fn block_on<T>(future: impl Future<Output = T>) -> Result<T, Error> {
    run_on(Builder::new_multi_thread().enable_all().build(), future)
}

/// The same on one that suits a member of the store.
pub fn block_on_store<T>(future: impl Future<Output = T>) -> Result<T, Error> {
    run_on(store::runtime(), future)
}

fn run_on<T>(runtime: io::Result<Runtime>, future: impl Future<Output = T>) -> Result<T, Error> {
    let done = store::run_to_end(runtime.map_err(Error::Runtime)?, future);
    stderr::flush();
    Ok(done)
}

/// Raises the limit of open files as far as the system allows, and answers it; `None` is no limit. Each connection takes a file,
/// and the usual limit is 1,024.
pub fn raise_file_limit() -> Option<u64> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // If this fails, the program works for fewer clients.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    getrlimit(Resource::Nofile).current
}

/// Raises a node agent's limit of open files to that of `kontiki.service`. Containers inherit the limit, and some programs allocate
/// memory for every possible descriptor, so it is not raised to the maximum.
pub fn raise_agent_file_limit() {
    // If this fails, the agent works for fewer clients.
    let _ = setrlimit(Resource::Nofile, agent_file_limit(getrlimit(Resource::Nofile)));
}

fn agent_file_limit(Rlimit { current, maximum }: Rlimit) -> Rlimit {
    const FILES: u64 = 65_536;
    Rlimit { current: current.map(|files| files.max(FILES).min(maximum.unwrap_or(u64::MAX))), maximum }
}

/// A token that ends at SIGINT or SIGTERM.
pub fn until_asked_to_stop() -> Result<CancellationToken, Error> {
    store::until_asked_to_stop().map_err(Error::Runtime)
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
    fn queries_are_logged_only_for_who_asks_for_them() {
        let logs_queries = |filter: &str| {
            let log =
                tracing_subscriber::fmt().with_env_filter(EnvFilter::new(without_noise(filter))).finish();
            tracing::subscriber::with_default(
                log,
                || tracing::enabled!(target: "hickory_server::server", Level::INFO),
            )
        };
        assert!(!logs_queries("info"));
        assert!(logs_queries("info,hickory_server=info"));
    }
}
