//! The protocol between the runtime and a shim on the shim's control socket.
//!
//! Each connection carries one request and its replies. A message is a 4-byte big-endian length followed by
//! JSON. After the reply, [`Request::Exec`] and [`Request::Attach`] switch to frames, and
//! [`Request::PortForward`] passes a socket or switches to raw bytes.
//!
//! | frame | bytes |
//! |---|---|
//! | kind | 1: see [`Kind`] |
//! | length | 4, big endian |
//! | payload | `length` |

use std::path::PathBuf;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use libcontainer::oci_spec::runtime::Process;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::limits::{SHIM_MESSAGE_BYTES_MAX, STREAM_FRAME_BYTES_MAX};
use crate::sys::mounts::{IdmappedVolume, ImageVolume, Overlay};
use crate::sys::namespaces::Users;

/// A shim's configuration, passed in a file named on its command line.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Config {
    /// The sandbox ID.
    pub sandbox: String,
    /// The command that starts a shim. Also used to start the pause process.
    pub command: Vec<String>,
    /// Control socket to serve.
    pub socket: PathBuf,
    /// The state directory of libcontainer.
    pub library_root: PathBuf,
    /// The network namespace to join, so that port forwarding connects from inside the pod.
    pub network: Option<PathBuf>,
    /// The pod's user namespace, if it has one.
    #[serde(default)]
    pub users: Option<Users>,
    /// Whether the containers share a PID namespace, for which the shim starts a pause process.
    pub shared_pid: bool,
    /// The mount point of the shared PID namespace's `/proc`, which containers bind-mount.
    pub procfs: PathBuf,
    /// The cgroup that the shim moves itself into.
    pub cgroup: String,
    /// The path of the shim's own log.
    pub log: PathBuf,
}

/// A request from the runtime to a shim.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Returns a [`Reply::Description`].
    Describe,
    /// Returns the state of the shim and its containers, followed by a [`Reply::Changed`] for every container
    /// state change until the connection closes.
    Watch,
    /// Creates a container without starting it.
    Create(Box<Create>),
    /// Starts a created container.
    Start {
        /// The container ID.
        id: String,
    },
    /// Sends a signal to a container's init process.
    Kill {
        /// The container ID.
        id: String,
        /// The signal number.
        signal: i32,
    },
    /// Kills and removes a container.
    Delete {
        /// The container ID.
        id: String,
    },
    /// Reopens the log file after rotation.
    ReopenLog {
        /// The container ID.
        id: String,
    },
    /// Runs an additional process in a container. The connection then carries frames.
    Exec(Box<Exec>),
    /// Attaches to a container's init process. The connection then carries frames.
    Attach {
        /// The container ID.
        id: String,
        /// Whether to forward the client's input to the container's stdin.
        stdin: bool,
    },
    /// Connects to a port inside the pod. Returns a [`Reply::Socket`], or [`Reply::Done`] if the connection then
    /// carries raw bytes.
    PortForward {
        /// TCP port.
        port: u16,
        /// Whether the runtime accepts [`Reply::Socket`]. Older shims ignore this field.
        #[serde(default)]
        wants_socket: bool,
    },
    /// Stops the shim. All containers must have been deleted.
    Shutdown,
}

/// The parameters for creating a container. Its OCI spec is `config.json` in the bundle.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Create {
    /// The container ID.
    pub id: String,
    /// The bundle directory, where `state.json` is also written.
    pub bundle: PathBuf,
    /// The root file system.
    pub overlay: Overlay,
    /// Volumes that need idmapped mounts for the pod's user namespace.
    #[serde(default)]
    pub volumes: Vec<IdmappedVolume>,
    /// Images to mount as volumes.
    #[serde(default)]
    pub images: Vec<ImageVolume>,
    /// The image's `VOLUME` entries.
    #[serde(default)]
    pub anonymous_volumes: AnonymousVolumes,
    /// The working directory, which is created in the root file system if missing.
    pub working_directory: String,
    /// The spec's `HOME` entry, if it is only a default for older shims. The shim looks up the value for each
    /// process instead, because a volume or the container may replace `/etc/passwd`.
    #[serde(default)]
    pub default_home: Option<String>,
    /// The log file. If `None`, output is discarded.
    pub log: Option<PathBuf>,
    /// Whether to allocate a terminal.
    pub tty: bool,
    /// Whether to keep stdin open.
    pub stdin: bool,
    /// Whether to close stdin when the first attached client disconnects.
    pub stdin_once: bool,
    /// The OOM score adjustment, -1000..=1000.
    pub oom_score_adj: i32,
    /// The container's cgroup.
    pub cgroup: String,
}

/// The volumes that an image declares with `VOLUME`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct AnonymousVolumes {
    /// The volume paths, as declared in the image.
    pub paths: Vec<String>,
    /// The host directory in which the volumes are created.
    pub directory: PathBuf,
    /// Maximum total bytes to copy into the volumes.
    pub bytes_max: u64,
}

/// The parameters for running a process in a container.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Exec {
    /// The container ID.
    pub id: String,
    /// The OCI process spec.
    pub process: Box<Process>,
    /// Whether to allocate a terminal.
    pub tty: bool,
    /// Whether to forward the client's input to the process's stdin.
    pub stdin: bool,
    /// Whether to kill the process when the connection closes.
    pub kill_on_disconnect: bool,
}

/// A reply from a shim to the runtime.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Reply {
    /// The request succeeded.
    Done,
    /// The connection to the pod's port follows as a file descriptor, so that its data bypasses the shim.
    Socket,
    /// The reply to [`Request::Describe`] and [`Request::Watch`].
    Description(Description),
    /// A container's state changed.
    Changed(State),
    /// The request failed with this error.
    Failed(String),
}

/// The shim protocol version. Shims live as long as their pods, so older versions keep running after an
/// upgrade.
pub const VERSION: u32 = 1;

/// The exit code of a process whose termination was not observed, as containerd reports it.
pub const UNKNOWN_EXIT_CODE: i32 = 255;

/// The state of a shim and its containers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Description {
    /// The shim's PID.
    pub pid: u32,
    /// The PID of the pause process, if the pod shares its PID namespace.
    pub pause_pid: Option<i32>,
    /// The shim's protocol version. See [`VERSION`].
    pub version: u32,
    /// The state of each container.
    pub containers: Vec<State>,
}

/// A container's lifecycle phase, which only moves forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Phase {
    /// The container is set up but not started.
    Created,
    /// The container is running.
    Running,
    /// The container has exited.
    Exited,
}

/// A container's state as reported by its shim. Also stored in `state.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The container ID.
    pub id: String,
    /// The lifecycle phase.
    pub phase: Phase,
    /// The host PID of the init process.
    pub pid: i32,
    /// The start time in nanoseconds since the Unix epoch, or 0 if not started.
    pub started_ns: i64,
    /// The exit time in nanoseconds since the Unix epoch, or 0 if not exited.
    pub finished_ns: i64,
    /// The exit code, or 128 plus the signal number if killed by a signal.
    pub exit_code: i32,
    /// Whether any of the container's processes was OOM-killed.
    pub oom_killed: bool,
    /// Whether the exit was not observed, because the shim died or the machine restarted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_lost: bool,
    /// The error, if the container's command could not be started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_error: Option<String>,
}

impl State {
    /// A state without timestamps or an exit status.
    pub fn new(id: String, phase: Phase, pid: i32) -> Self {
        Self {
            id,
            phase,
            pid,
            started_ns: 0,
            finished_ns: 0,
            exit_code: 0,
            oom_killed: false,
            is_lost: false,
            start_error: None,
        }
    }
}

/// The type of a frame on an exec or attach stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// Stdin data, sent by the client.
    Stdin = 0,
    /// Stdout data, sent by the shim.
    Stdout = 1,
    /// Stderr data, sent by the shim.
    Stderr = 2,
    /// The terminal size, sent by the client: columns and rows as big-endian 16-bit integers.
    Resize = 3,
    /// The exit code as a big-endian 32-bit integer, sent by the shim as the last frame.
    Exit = 4,
    /// The end of stdin, sent by the client.
    StdinEnd = 5,
}

impl Kind {
    fn from_byte(byte: u8) -> Option<Self> {
        let all = [Self::Stdin, Self::Stdout, Self::Stderr, Self::Resize, Self::Exit, Self::StdinEnd];
        all.into_iter().find(|kind| *kind as u8 == byte)
    }
}

/// A frame's type and payload.
pub type Frame = (Kind, Bytes);

/// Sends a message.
pub async fn send<T: Serialize>(to: &mut (impl AsyncWrite + Unpin), message: &T) -> std::io::Result<()> {
    let body = serde_json::to_vec(message)?;
    let length = u32::try_from(body.len()).ok().filter(|_| body.len() <= SHIM_MESSAGE_BYTES_MAX);
    let length = length.ok_or_else(|| too_large("message", body.len()))?;
    let mut buffer = BytesMut::with_capacity(4 + body.len());
    buffer.put_u32(length);
    buffer.put_slice(&body);
    to.write_all(&buffer).await
}

/// Receives a message. Not cancel-safe.
pub async fn receive<T: DeserializeOwned>(from: &mut (impl AsyncRead + Unpin)) -> std::io::Result<T> {
    let length = from.read_u32().await? as usize;
    if length > SHIM_MESSAGE_BYTES_MAX {
        return Err(too_large("message", length));
    }
    let mut body = vec![0; length];
    from.read_exact(&mut body).await?;
    Ok(api::json::from_slice(&body)?)
}

/// Sends a frame.
pub async fn send_frame(
    to: &mut (impl AsyncWrite + Unpin),
    kind: Kind,
    payload: &[u8],
) -> std::io::Result<()> {
    let length = u32::try_from(payload.len()).map_err(|_| too_large("frame", payload.len()))?;
    let mut header = [kind as u8; 5];
    header[1..].copy_from_slice(&length.to_be_bytes());
    to.write_all_buf(&mut Buf::chain(&header[..], payload)).await
}

/// Receives a frame, or `None` at EOF. Not cancel-safe.
pub async fn receive_frame(from: &mut (impl AsyncRead + Unpin)) -> std::io::Result<Option<Frame>> {
    let mut header = [0; 5];
    match from.read_exact(&mut header).await {
        Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(None),
        result => result?,
    };
    let kind = Kind::from_byte(header[0]).ok_or(std::io::ErrorKind::InvalidData)?;
    let length = (&header[1..]).get_u32() as usize;
    if length > STREAM_FRAME_BYTES_MAX {
        return Err(too_large("frame", length));
    }
    let mut payload = Vec::with_capacity(length).limit(length);
    while payload.has_remaining_mut() {
        if from.read_buf(&mut payload).await? == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(Some((kind, payload.into_inner().into())))
}

fn too_large(what: &str, length: usize) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, format!("{what} of {length} bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn frames_and_messages_round_trip() {
        let (mut left, mut right) = tokio::io::duplex(1 << 16);
        send(&mut left, &Request::PortForward { port: 80, wants_socket: true }).await.unwrap();
        send_frame(&mut left, Kind::Resize, &[0, 80, 0, 24]).await.unwrap();
        drop(left);
        assert!(matches!(receive(&mut right).await.unwrap(), Request::PortForward { port: 80, .. }));
        assert_eq!(
            receive_frame(&mut right).await.unwrap(),
            Some((Kind::Resize, Bytes::from_static(&[0, 80, 0, 24])))
        );
        assert_eq!(receive_frame(&mut right).await.unwrap(), None);
    }

    #[tokio::test]
    async fn oversized_lengths_are_refused_before_they_are_allocated() {
        let mut bytes: &[u8] = &[0xff, 0xff, 0xff, 0xff];
        assert!(receive::<Request>(&mut bytes).await.is_err());
        let mut bytes: &[u8] = &[1, 0xff, 0xff, 0xff, 0xff];
        assert!(receive_frame(&mut bytes).await.is_err());
    }
}
