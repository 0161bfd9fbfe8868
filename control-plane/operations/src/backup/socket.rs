//! The Unix socket at which commands reach the server of their machine.
//!
//! It is in a directory that only the server's user may enter, who can read the store and the keys anyway. A client sends one byte. The
//! answer to `b` is the result of a backup as JSON. The answer to `s` is a snapshot of the store, whose checksums show if it breaks off.

use std::{
    fs, io,
    os::fd::AsRawFd as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use async_recursion::async_recursion as boxed;
use futures::StreamExt as _;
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

use super::{Error, Made, STATE, service::Service};
use crate::files::failed;

const FILE: &str = "socket";
const BACK_UP: u8 = b'b';
const SNAPSHOT: u8 = b's';
/// Clients that are served at once. Further ones wait.
const CLIENTS_MAX: usize = 4;
/// How long the server waits for a client to send its request or to take more of the answer.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a client waits for a backup, or for more of a snapshot.
const SERVER_TIMEOUT: Duration = Duration::from_secs(3600);
/// Wait after a connection could not be accepted.
const ACCEPT_RETRY: Duration = Duration::from_secs(1);
const ANSWER_BYTES_MAX: u64 = 64 << 10;

/// The answer to [`BACK_UP`].
#[derive(serde::Serialize, serde::Deserialize)]
enum Response {
    Made(Made),
    Failed(String),
}

/// Has the running server of this directory make a backup, and returns when that is verified.
#[boxed]
pub(crate) async fn now(data_dir: &Path) -> Result<Made, Error> {
    if data_dir.join("store").exists() && !data_dir.join(STATE).exists() {
        return Err(Error::Disabled);
    }
    let (mut stream, mut answer) = (ask(data_dir, BACK_UP).await?.take(ANSWER_BYTES_MAX), Vec::new());
    within(SERVER_TIMEOUT, stream.read_to_end(&mut answer)).await.map_err(unreachable(data_dir))?;
    match serde_json::from_slice(&answer).map_err(|_| Error::Interrupted)? {
        Response::Made(made) => Ok(made),
        Response::Failed(message) => Err(Error::Remote(message)),
    }
}

/// Saves a snapshot of the store of that server, which needs no majority for it. It is not encrypted, and has no keys. Blocks on the disk.
#[boxed]
pub async fn save_snapshot(data_dir: &Path, path: &Path) -> Result<Header, Error> {
    let mut stream = ask(data_dir, SNAPSHOT).await?;
    let (mut draft, mut buffer) = (Draft::create(path)?, vec![0; 1 << 18]);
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

/// Whether a server runs in this directory that [`save_snapshot`] can ask.
pub fn is_served(data_dir: &Path) -> bool {
    address(&data_dir.join(STATE))
        .and_then(|(_dir, path)| std::os::unix::net::UnixStream::connect(path))
        .is_ok()
}

/// A short path to the socket, valid while the directory is open. The address of a Unix socket holds only 107 bytes.
fn address(state_dir: &Path) -> io::Result<(fs::File, PathBuf)> {
    let dir = fs::File::open(state_dir)?;
    let link = PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd()));
    let path = if link.exists() { link.join(FILE) } else { state_dir.join(FILE) };
    Ok((dir, path))
}

async fn ask(data_dir: &Path, request: u8) -> Result<UnixStream, Error> {
    let (_dir, path) = address(&data_dir.join(STATE)).map_err(unreachable(data_dir))?;
    let mut stream = UnixStream::connect(path).await.map_err(unreachable(data_dir))?;
    stream.write_u8(request).await.map_err(unreachable(data_dir))?;
    Ok(stream)
}

fn unreachable(data_dir: &Path) -> impl FnOnce(io::Error) -> Error + use<> {
    let dir = data_dir.to_owned();
    move |why| Error::Unreachable(dir, why)
}

/// Answers clients. Returns only if there can be no socket.
pub(super) async fn serve(service: &Arc<Service>) {
    let path = service.state_dir.join(FILE);
    // The store's lock says that no other server uses this directory.
    drop(fs::remove_file(&path));
    let bound = address(&service.state_dir).and_then(|(_dir, short)| UnixListener::bind(short));
    let listener = match bound.map_err(failed("listen at", &path)) {
        Ok(listener) => listener,
        Err(why) => {
            warn!(error = client::error::chain(&why), "`kontiki backup now` will not work");
            return;
        }
    };
    let mut clients = futures::stream::FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if clients.len() < CLIENTS_MAX => match accepted {
                Ok((stream, _)) => clients.push(answer(service, stream)),
                Err(_) => tokio::time::sleep(ACCEPT_RETRY).await,
            },
            // A client that has gone needs no answer.
            Some(_) = clients.next() => {}
        }
    }
}

async fn answer(service: &Arc<Service>, mut stream: UnixStream) -> io::Result<()> {
    match within(CLIENT_TIMEOUT, stream.read_u8()).await? {
        BACK_UP => {
            let failed = |why: Error| Response::Failed(client::error::chain(&why));
            let made = serde_json::to_vec(&service.back_up().await.map_or_else(failed, Response::Made))?;
            within(CLIENT_TIMEOUT, stream.write_all(&made)).await
        }
        SNAPSHOT => {
            let mut pieces = service.job.store.maintenance().image().map_err(io::Error::other)?;
            while let Some(Ok((piece, _))) = pieces.recv().await {
                within(CLIENT_TIMEOUT, stream.write_all(&piece)).await?;
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

async fn within<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, work).await?
}
