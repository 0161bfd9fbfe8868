//! The Unix socket through which CLI commands reach the local server.
//!
//! The socket's directory is accessible only to the server's user, who can read the store and the keys
//! anyway. A request is one byte: `b` creates a backup and returns the result as JSON, and `s` returns a
//! store snapshot, or a JSON error if the store refuses. The snapshot's checksums let the client detect
//! truncation.

use std::{
    fs, io,
    os::fd::AsRawFd as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use async_recursion::async_recursion as boxed;
use futures::StreamExt as _;
use listener::{Connection, Limits, Listener};
use store::backup::{
    Header,
    file::{self, Draft},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{UnixListener, UnixStream},
    time::timeout,
};
use tracing::warn;

use super::{CompletedBackup, Error, STATE, service::Service};
use crate::files::failed;

const FILE: &str = "socket";
const BACK_UP: u8 = b'b';
const SNAPSHOT: u8 = b's';
/// Maximum number of concurrent clients. Additional clients wait.
const CLIENTS_MAX: usize = 4;
/// Server-side timeout for reading the request and for each write of the response.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Client timeout for a backup to complete, or for the next chunk of a snapshot.
const SERVER_TIMEOUT: Duration = Duration::from_secs(3600);
const RESPONSE_BYTES_MAX: u64 = 64 << 10;

/// The response to [`BACK_UP`], or to a refused [`SNAPSHOT`].
#[derive(serde::Serialize, serde::Deserialize)]
enum Response {
    Made(CompletedBackup),
    Failed(String),
}

/// Requests a backup from the server running in `data_dir`, and waits until it is verified.
#[boxed]
pub(crate) async fn now(data_dir: &Path) -> Result<CompletedBackup, Error> {
    if data_dir.join("store").exists() && !data_dir.join(STATE).exists() {
        return Err(Error::Disabled);
    }
    let (mut stream, mut response) =
        (send_request(data_dir, BACK_UP).await?.take(RESPONSE_BYTES_MAX), Vec::new());
    within(SERVER_TIMEOUT, stream.read_to_end(&mut response)).await.map_err(unreachable(data_dir))?;
    match api::json::from_slice(&response).map_err(|_| Error::Interrupted)? {
        Response::Made(completed) => Ok(completed),
        Response::Failed(message) => Err(Error::Remote(message)),
    }
}

/// Saves a store snapshot from the server running in `data_dir`. No quorum is required. The snapshot is
/// unencrypted and does not include the cluster keys. Performs blocking disk I/O.
#[boxed]
pub async fn save_snapshot(data_dir: &Path, path: &Path) -> Result<Header, Error> {
    let mut stream = send_request(data_dir, SNAPSHOT).await?;
    let mut start = Vec::new();
    within(SERVER_TIMEOUT, (&mut stream).take(RESPONSE_BYTES_MAX).read_to_end(&mut start))
        .await
        .map_err(unreachable(data_dir))?;
    if let Ok(Response::Failed(message)) = api::json::from_slice(&start) {
        return Err(Error::Remote(message));
    }
    let (mut draft, mut buffer) = (Draft::create(path)?, vec![0; 1 << 18]);
    draft.write(&start)?;
    loop {
        match within(SERVER_TIMEOUT, stream.read(&mut buffer)).await.map_err(unreachable(data_dir))? {
            0 => break,
            count => draft.write(&buffer[..count])?,
        }
    }
    let header = file::verify(draft.temporary_path(), |_, _| Ok(()))?;
    draft.finish()?;
    Ok(header)
}

/// Whether a server in `data_dir` is listening for [`save_snapshot`] requests.
pub fn is_served(data_dir: &Path) -> bool {
    address(&data_dir.join(STATE))
        .and_then(|(_dir, path)| std::os::unix::net::UnixStream::connect(path))
        .is_ok()
}

/// Returns a short path to the socket, because Unix socket addresses are limited to 107 bytes. The path is
/// valid while the returned directory handle is open.
fn address(state_dir: &Path) -> io::Result<(fs::File, PathBuf)> {
    let dir = fs::File::open(state_dir)?;
    let link = PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd()));
    let path = if link.exists() { link.join(FILE) } else { state_dir.join(FILE) };
    Ok((dir, path))
}

async fn send_request(data_dir: &Path, request: u8) -> Result<UnixStream, Error> {
    let (_dir, path) = address(&data_dir.join(STATE)).map_err(unreachable(data_dir))?;
    let mut stream = UnixStream::connect(path).await.map_err(unreachable(data_dir))?;
    stream.write_u8(request).await.map_err(unreachable(data_dir))?;
    Ok(stream)
}

fn unreachable(data_dir: &Path) -> impl FnOnce(io::Error) -> Error + use<> {
    let dir = data_dir.to_owned();
    move |why| Error::Unreachable(dir, why)
}

/// Serves clients. Returns only if the socket cannot be bound.
pub(super) async fn serve(service: &Arc<Service>) {
    let path = service.state_dir.join(FILE);
    // Remove a stale socket. The store lock guarantees that no other server uses this directory.
    drop(fs::remove_file(&path));
    let bound = address(&service.state_dir).and_then(|(_dir, short)| UnixListener::bind(short));
    let mut listener = match bound.map_err(failed("listen at", &path)) {
        Ok(socket) => Listener::new(socket, Limits::queueing(CLIENTS_MAX)),
        Err(why) => {
            warn!(error = client::error::chain(&why), "`kontiki backup now` will not work");
            return;
        }
    };
    let mut clients = futures::stream::FuturesUnordered::new();
    loop {
        tokio::select! {
            client = listener.next() => clients.push(respond(service, client)),
            // Ignore errors from disconnected clients.
            Some(_) = clients.next() => {}
        }
    }
}

async fn respond(service: &Arc<Service>, client: Connection<UnixStream>) -> io::Result<()> {
    let Connection { mut stream, permit: _permit, .. } = client;
    let result = match within(CLIENT_TIMEOUT, stream.read_u8()).await? {
        BACK_UP => service.back_up().await,
        SNAPSHOT => match service.job.store.maintenance().image().await {
            Ok(mut pieces) => {
                while let Some(Ok((piece, _))) = pieces.recv().await {
                    within(CLIENT_TIMEOUT, stream.write_all(&piece)).await?;
                }
                return Ok(());
            }
            Err(why) => Err(Error::Store(why)),
        },
        _ => return Ok(()),
    };
    let response = result.map_or_else(|why| Response::Failed(client::error::chain(&why)), Response::Made);
    within(CLIENT_TIMEOUT, stream.write_all(&serde_json::to_vec(&response)?)).await
}

async fn within<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, work).await?
}
