//! `kontiki up --ephemeral`: the cluster of [`kontiki::testing`] for tests in other languages.
//!
//! Standard output gets one line, the kubeconfig, when the cluster is ready. The cluster ends at SIGINT, SIGTERM or SIGHUP.

use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use async_recursion::async_recursion as boxed;
use kontiki::testing;
use tokio::signal::unix::{SignalKind, signal};

/// Why the cluster did not start, or ended by itself.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The cluster failed.
    #[error(transparent)]
    Cluster(#[from] testing::Error),
    /// The file for the kubeconfig holds something, which would be lost.
    #[error("{} exists and is not an empty file; an ephemeral cluster deletes its kubeconfig when it ends", .0.display())]
    KubeconfigExists(PathBuf),
    /// The kubeconfig could not be written to its file.
    #[error(transparent)]
    File(#[from] kontiki::FileError),
    /// The kubeconfig could not be printed.
    #[error("cannot write to standard output")]
    Output(#[source] io::Error),
    /// The signal handlers could not be installed.
    #[error("cannot listen for signals")]
    Signals(#[source] io::Error),
}

/// Runs the cluster until a signal. While it runs, its kubeconfig is also in the file `kubeconfig`, if one is given.
#[boxed]
pub async fn run(cluster: testing::Builder, kubeconfig: Option<PathBuf>) -> Result<(), Error> {
    let listen = |kind| signal(kind).map_err(Error::Signals);
    let (mut interrupt, mut terminate) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    let mut hangup = listen(SignalKind::hangup())?;
    // Nothing is stored, so there is nothing to shut down in order.
    tokio::select! {
        ended = serve(cluster, kubeconfig.as_deref()) => ended,
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
        _ = hangup.recv() => Ok(()),
    }
}

async fn serve(cluster: testing::Builder, path: Option<&Path>) -> Result<(), Error> {
    // Only an empty file is replaced, such as one from mktemp, and never a device or a link.
    if let Some(path) = path
        && fs::symlink_metadata(path).is_ok_and(|file| !file.is_file() || file.len() > 0)
    {
        return Err(Error::KubeconfigExists(path.to_owned()));
    }
    let cluster = cluster.start().await?;
    // JSON has no line breaks inside of strings. On one line, a reader knows when it has all of it.
    let kubeconfig = cluster.kubeconfig().lines().map(str::trim).collect::<String>() + "\n";
    let _file = path.map(|path| TemporaryFile::write(path, &kubeconfig)).transpose()?;
    io::stdout()
        .write_all(kubeconfig.as_bytes())
        .and_then(|()| io::stdout().flush())
        .map_err(Error::Output)?;
    Ok(cluster.run().await?)
}

/// A file that is deleted when this is dropped.
struct TemporaryFile(PathBuf);

impl TemporaryFile {
    fn write(path: &Path, text: &str) -> Result<Self, kontiki::FileError> {
        operations::files::export_private(path, text.as_bytes())?;
        Ok(Self(path.to_owned()))
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        // The test may have deleted its directory already.
        _ = fs::remove_file(&self.0);
    }
}
