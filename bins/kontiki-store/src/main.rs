//! The single-role binary kontiki-store: one member of a replicated store that speaks the etcd v3 API.

use std::io::Write;
use std::process::ExitCode;
use std::sync::LazyLock;

use anyhow::Context;
use clap::{CommandFactory, Parser};
use store::stderr;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::FmtSpan;

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Default jemalloc options, which `MALLOC_CONF` overrides. If the kernel always uses transparent huge pages,
/// each arena grows in steps of 2 MiB, and there are four arenas per core.
#[cfg(all(feature = "jemalloc", target_os = "linux"))]
#[expect(unsafe_code, reason = "jemalloc reads this symbol as a pointer to a C string")]
#[unsafe(export_name = "malloc_conf")]
static ALLOCATOR_OPTIONS: &[u8; 10] = b"thp:never\0";

/// The binary name. The package has a different name, because `kontiki-store` is taken by the library
/// package.
const NAME: &str = "kontiki-store";

/// The text of `--version`. Scripts that were written for etcd parse the second line.
static VERSION: LazyLock<String> = LazyLock::new(|| {
    format!("{}\netcd Version: {}", env!("CARGO_PKG_VERSION"), store::service::ETCD_VERSION)
});

/// A replicated key-value store with watch streams and the etcd v3 API.
#[derive(Parser)]
#[command(name = NAME, version = VERSION.as_str(), args_conflicts_with_subcommands = true)]
struct Command {
    #[command(flatten)]
    flags: store_ctl::serve::Flags,
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(clap::Subcommand)]
enum Action {
    #[command(flatten)]
    Store(Box<store_ctl::Command>),
    /// Print a shell completion script
    Completion {
        /// The shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Print the version, and the etcd API version
    Version,
}

fn main() -> ExitCode {
    match start() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            stderr::write_message(&format!("Error: {error:#}\n"));
            error
                .downcast_ref::<store_ctl::Error>()
                .map_or(ExitCode::FAILURE, |error| error.exit_code().into())
        }
    }
}

fn start() -> anyhow::Result<()> {
    let command = store_ctl::parse();
    let runtime = store::runtime().context("cannot start the async runtime")?;
    store::run_to_completion(runtime, run(command))
}

async fn run(Command { flags, action }: Command) -> anyhow::Result<()> {
    let flags = if action.is_none() { flags.resolve()? } else { flags };
    let filter = EnvFilter::try_new(flags.log_filter()).context("--log-level")?;
    stderr::start().context("cannot start logging")?;
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(stderr::lines);
    // Log the duration of each span when it closes. At debug level, this shows how long requests take and
    // where they wait.
    let log = log.with_span_events(FmtSpan::CLOSE);
    match flags.logs_json() {
        true => log.json().flatten_event(true).init(),
        false => log.with_ansi(stderr::use_color()).init(),
    }
    let out = &mut std::io::stdout();
    match action {
        Some(Action::Store(action)) => return Ok(store_ctl::run(*action, out).await?),
        Some(Action::Completion { shell }) => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Command::command(), NAME, &mut script);
            return Ok(out.write_all(&script)?);
        }
        Some(Action::Version) => {
            return Ok(write!(out, "{}", store_ctl::version(NAME, env!("CARGO_PKG_VERSION")))?);
        }
        None => {}
    }
    let shutdown = CancellationToken::new();
    let _signals = tasks::spawn("signal handler", cancel_on_signal(shutdown.clone())?);
    Ok(store_ctl::serve::run(flags, shutdown).await?)
}

/// Cancels `shutdown` on SIGINT or SIGTERM.
fn cancel_on_signal(shutdown: CancellationToken) -> anyhow::Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?;
    let mut terminate = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => tracing::info!("interrupted"),
            _ = terminate.recv() => tracing::info!("received SIGTERM"),
        }
        shutdown.cancel();
    })
}
