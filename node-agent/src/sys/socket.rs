//! gRPC over Unix sockets between the agent and node plugins.

use std::{
    fs, io,
    os::{
        fd::AsRawFd,
        unix::{
            ffi::OsStrExt,
            fs::{DirBuilderExt, PermissionsExt},
        },
    },
    path::{Path, PathBuf},
    time::Duration,
};

use futures::{StreamExt, TryStreamExt, stream::BoxStream};
use hyper_util::rt::TokioIo;
use tokio::net::{UnixListener, UnixStream};
use tonic::{
    Response, Status,
    transport::{Channel, Endpoint, Uri},
};

use super::authority::Connection;

/// Maximum length of a Unix socket path, in bytes.
const PATH_BYTES_MAX: usize = 107;

/// A failed call to a plugin: the name of the method, and its status.
#[derive(Debug, thiserror::Error)]
#[error("{} failed: {}", .0, .1.message())]
pub struct CallError(pub &'static str, pub Status);

/// Returns a channel that connects lazily and reconnects automatically.
pub fn channel(socket: &Path) -> Channel {
    let socket = socket.to_owned();
    let connect = move |_: Uri| {
        let socket = socket.clone();
        async move {
            let (address, _directory) = address(&socket)?;
            UnixStream::connect(address).await.map(TokioIo::new)
        }
    };
    Endpoint::from_static("http://localhost").connect_with_connector_lazy(tower::service_fn(connect))
}

/// Whether a process accepts connections on `socket`.
pub async fn is_listening(socket: &Path) -> bool {
    let Ok((address, _directory)) = address(socket) else { return false };
    UnixStream::connect(address).await.is_ok()
}

/// Listens on `socket`, replacing any existing file and creating the directory if needed. Other users cannot
/// access the socket or the directory.
pub fn listen(socket: &Path) -> io::Result<BoxStream<'static, io::Result<Connection>>> {
    socket.parent().map_or(Ok(()), |dir| fs::DirBuilder::new().recursive(true).mode(0o750).create(dir))?;
    match fs::remove_file(socket) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let (address, _directory) = address(socket)?;
    let listener = UnixListener::bind(address)?;
    fs::set_permissions(socket, fs::Permissions::from_mode(0o600))?;
    Ok(listener::incoming_unlimited(listener).map_ok(Connection::new).boxed())
}

/// Creates a directory for the sockets of plugins. With SELinux, lets unprivileged containers write to it.
pub fn create_plugin_dir(dir: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o750).create(dir)?;
    if Path::new("/sys/fs/selinux/enforce").exists() { label_for_containers(dir) } else { Ok(()) }
}

fn label_for_containers(dir: &Path) -> io::Result<()> {
    let label = b"system_u:object_r:container_file_t:s0";
    Ok(rustix::fs::setxattr(dir, "security.selinux", label, rustix::fs::XattrFlags::empty())?)
}

/// Returns a path that fits in a socket address. Long paths go through `/proc/self/fd`, so the returned
/// directory must stay open.
fn address(socket: &Path) -> io::Result<(PathBuf, Option<fs::File>)> {
    if socket.as_os_str().as_bytes().len() <= PATH_BYTES_MAX {
        return Ok((socket.to_owned(), None));
    }
    let (Some(directory), Some(name)) = (socket.parent(), socket.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let open = fs::File::open(directory)?;
    Ok((Path::new("/proc/self/fd").join(open.as_raw_fd().to_string()).join(name), Some(open)))
}

/// Awaits a call with a timeout. The future is boxed because it contains the request, which can be large.
pub async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    match Box::pin(tokio::time::timeout(limit, call)).await {
        Ok(done) => done.map(Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded("context deadline exceeded")),
    }
}

/// Like [`within`], but adds the method name to the error.
pub async fn call_plugin<T>(
    name: &'static str,
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, CallError> {
    within(limit, call).await.map_err(|status| CallError(name, status))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plugin_directory_gets_the_label_of_container_files() {
        let dir = tempfile::tempdir().unwrap();
        if label_for_containers(dir.path()).is_err() {
            return test_support::skip("root and a file system with SELinux labels");
        }
        let mut label = [0_u8; 64];
        let length = rustix::fs::getxattr(dir.path(), "security.selinux", &mut label[..]).unwrap();
        assert!(label[..length].starts_with(b"system_u:object_r:container_file_t:s0"));
    }

    #[tokio::test]
    async fn a_socket_is_closed_to_other_users() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("kubelet.sock");
        let _listener = listen(&socket).unwrap();
        assert_eq!(fs::metadata(socket).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
