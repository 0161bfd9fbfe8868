//! `kontiki up --ephemeral`: runs a [`kontiki::testing`] cluster for tests written in other languages.
//!
//! When the cluster is ready, its kubeconfig is printed to standard output as one line. The cluster stops on
//! SIGINT, SIGTERM or SIGHUP, or when the parent process exits.

mod commands;

use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

use futures::{FutureExt as _, future::LocalBoxFuture};
use kontiki::{program, testing};
use operations::files;
use tempfile::TempPath;
use tokio::signal::unix::{SignalKind, signal};

/// Interval between checks of the parent process. `PR_SET_PDEATHSIG` is unsuitable, because it fires when the
/// spawning thread exits.
const PARENT_POLL: Duration = Duration::from_millis(200);

/// An error from starting or running an ephemeral cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The cluster failed.
    #[error(transparent)]
    Cluster(#[from] testing::Error),
    /// The kubeconfig path already has contents, which would be lost.
    #[error("{} exists and is not an empty file; an ephemeral cluster deletes its kubeconfig on exit", .0.display())]
    KubeconfigExists(PathBuf),
    /// The kubeconfig could not be written to its file.
    #[error(transparent)]
    File(#[from] kontiki::FileError),
    /// The kubeconfig or a response could not be printed.
    #[error("cannot write to standard output")]
    Output(#[source] io::Error),
    /// The runtime could not be started.
    #[error(transparent)]
    Program(#[from] program::Error),
}

/// The flags of `kontiki up` that require `--ephemeral`.
#[derive(clap::Args)]
pub struct Options {
    /// With --ephemeral: install the CustomResourceDefinitions in this directory or file; may be repeated
    #[arg(long, value_name = "PATH", requires = "ephemeral")]
    crds: Vec<PathBuf>,
    /// With --ephemeral: do not run the built-in controllers
    #[arg(long, requires = "ephemeral", conflicts_with = "simulated_nodes")]
    no_controllers: bool,
    /// With --ephemeral: do not run the scheduler
    #[arg(long, requires = "ephemeral")]
    no_scheduler: bool,
    /// With --ephemeral: admission plugins to disable, such as ServiceAccount
    #[arg(long, value_name = "NAMES", value_delimiter = ',', requires = "ephemeral")]
    disable_admission_plugins: Vec<String>,
    /// With --ephemeral: read leader, kill, restart, pause, partition and heal commands from standard input,
    /// and exit when it closes
    #[arg(long, requires = "ephemeral")]
    fault_commands: bool,
}

impl Options {
    /// Runs a cluster whose servers are configured by `server`. If `kubeconfig` is set, that file holds the
    /// kubeconfig until the cluster stops.
    pub fn run(
        self,
        cluster: testing::Builder,
        server: kontiki::Builder,
        kubeconfig: Option<&Path>,
        log_level: &str,
    ) -> Result<(), Error> {
        let server = server.configure(|options| {
            (options.controllers, options.scheduler) = (!self.no_controllers, !self.no_scheduler);
            options.disabled_admission_plugins = self.disable_admission_plugins;
        });
        let cluster =
            self.crds.into_iter().fold(cluster.control_plane(server), testing::Builder::crd_directory);
        run_as_child(log_level, serve(cluster, kubeconfig, self.fault_commands).boxed_local())?
    }
}

/// Sets up the process and runs `serving` until it returns, a signal arrives or the parent process exits.
pub(crate) fn run_as_child<E>(
    log_level: &str,
    serving: LocalBoxFuture<'_, Result<(), E>>,
) -> Result<Result<(), E>, program::Error> {
    let parent = std::os::unix::process::parent_id();
    program::start_log_at(&format!("{log_level},{}", kontiki::store::RAFT_LOG_FILTER), false);
    program::raise_file_limit();
    program::block_on(async {
        let listen = |kind| signal(kind).map_err(program::Error::Runtime);
        let (mut interrupt, mut terminate) =
            (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
        let mut hangup = listen(SignalKind::hangup())?;
        let orphaned = async {
            while std::os::unix::process::parent_id() == parent {
                tokio::time::sleep(PARENT_POLL).await;
            }
        };
        // Nothing is stored, so there is no need for a graceful shutdown.
        Ok::<_, program::Error>(tokio::select! {
            ended = serving => ended,
            () = orphaned => Ok(()),
            _ = interrupt.recv() => Ok(()),
            _ = terminate.recv() => Ok(()),
            _ = hangup.recv() => Ok(()),
        })
    })?
}

async fn serve(cluster: testing::Builder, path: Option<&Path>, reads_commands: bool) -> Result<(), Error> {
    // Overwrite only an empty regular file, such as one from mktemp, never a device or a symlink.
    if let Some(path) = path
        && fs::symlink_metadata(path).is_ok_and(|file| !file.is_file() || file.len() > 0)
    {
        return Err(Error::KubeconfigExists(path.to_owned()));
    }
    let mut cluster = cluster.start().await?;
    // Joining lines is safe, because JSON strings contain no raw line breaks. A single line tells the reader
    // when the output is complete.
    let kubeconfig = cluster.kubeconfig().lines().map(str::trim).collect::<String>() + "\n";
    let _file = path.map(|path| write_temporary(path, &kubeconfig)).transpose()?;
    print(&kubeconfig)?;
    if reads_commands {
        let mut lines = commands::read();
        loop {
            let line = tokio::select! {
                biased;
                _ = cluster.failed() => break,
                line = lines.recv() => line,
            };
            let Some(line) = line else { return Ok(()) };
            let response = commands::execute(&mut cluster, &line).await;
            print(&format!("{response}\n"))?;
        }
    }
    Ok(cluster.run().await?)
}

fn print(text: &str) -> Result<(), Error> {
    io::stdout().write_all(text.as_bytes()).and_then(|()| io::stdout().flush()).map_err(Error::Output)
}

/// Writes a file that is deleted when the result is dropped.
fn write_temporary(path: &Path, text: &str) -> Result<TempPath, kontiki::FileError> {
    files::export_private(path, text.as_bytes())?;
    TempPath::try_from_path(path).map_err(files::failed("resolve", path))
}
