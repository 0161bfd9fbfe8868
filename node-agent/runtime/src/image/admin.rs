//! The requests of `kontiki image`, which CRI cannot express.
//!
//! A running runtime serves them one at a time on a socket that only its owner can use. The client sends a
//! line of JSON, followed by the archive for an import, and reads a JSON response. If the runtime is stopped,
//! the client applies the request to the store itself, under a lock that delays the runtime's start.

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::imports::Importer;
use super::{Image, Store};
use crate::error::{Error, Result};
use crate::limits::{
    IMAGE_CLIENT_STALL_TIMEOUT, IMAGE_DOCUMENT_BYTES_MAX, IMAGE_LOCK_POLL, IMPORT_BYTES_PER_SECOND_MIN,
};
use crate::options::Options;
use crate::sys::{files, sockets};

/// An operation on a node's images. The response lists the affected images.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Lists all images.
    List,
    /// Imports the archive in the body.
    Import,
    /// Fails if removing this name would remove the image of a running container.
    CheckUnused(String),
    /// Removes a tag or an image, if it exists.
    Remove(String),
}

#[derive(Serialize, Deserialize)]
enum Response {
    Images(Vec<Image>),
    Failure(String),
}

/// The parts of the store that containers use.
#[derive(Clone, Default)]
pub(crate) struct InUse {
    /// The image IDs of running containers.
    pub images: BTreeSet<String>,
    /// The layers of all containers.
    pub layers: BTreeSet<String>,
}

/// Applies a request to a running or stopped runtime, and blocks until the result is durable. `timeout`
/// limits each wait for another process. An import gets extra time in proportion to its size.
pub fn request(
    options: &Options,
    request: &Request,
    body: &mut dyn Read,
    timeout: Duration,
) -> Result<Vec<Image>> {
    if !matches!(request, Request::Import) && matches!(options.root.try_exists(), Ok(false)) {
        return Ok(Vec::new());
    }
    files::create_private_dir(&options.root)?;
    let lock = lock(options, timeout)?;
    match sockets::connect(&socket(options)) {
        Ok(stream) => {
            drop(lock);
            match send(&stream, request, body, timeout) {
                Ok(Response::Images(images)) => Ok(images),
                Ok(Response::Failure(why)) => Err(Error::Image(why)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(Error::Timeout(
                    "timed out waiting for the runtime, which may still apply the request".into(),
                )),
                Err(error) => Err(Error::system("the runtime did not respond")(error)),
            }
        }
        Err(error) if !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
            Err(Error::file("connecting to", socket(options))(error))
        }
        Err(_) if sockets::connect(&options.socket).is_ok() => {
            Err(Error::State("the node runs an older version; restart it with this one".into()))
        }
        Err(_) => {
            let store = Arc::new(Store::open(options.root.join("images"))?);
            // Containers outlive the runtime, so keep all existing layers until its next start.
            let layers_dir = store.layers_dir();
            let layers = files::subdirectories(&layers_dir);
            let layers = layers.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect();
            let in_use = InUse { layers, ..InUse::default() };
            apply(&mut Importer::new(store, Vec::new()), request, body, &|| in_use.clone())
        }
    }
}

/// Returns the path of the socket.
pub(crate) fn socket(options: &Options) -> PathBuf {
    options.run_dir.join("images.sock")
}

/// Waits for the lock that protects the store while no runtime listens on the socket.
pub(crate) fn lock(options: &Options, timeout: Duration) -> Result<File> {
    let root = File::open(&options.root).map_err(Error::file("opening", &options.root))?;
    let started = Instant::now();
    loop {
        match root.try_lock() {
            Ok(()) => return Ok(root),
            Err(TryLockError::WouldBlock) if started.elapsed() > timeout => break,
            Err(TryLockError::WouldBlock) => std::thread::sleep(IMAGE_LOCK_POLL),
            Err(TryLockError::Error(error)) => return Err(Error::file("locking", &options.root)(error)),
        }
    }
    Err(Error::Timeout(
        "timed out waiting for the node to start, or for another `kontiki image` command".into(),
    ))
}

/// Serves one connection.
pub(crate) fn respond(
    importer: &mut Importer,
    mut stream: &UnixStream,
    in_use: &dyn Fn() -> InUse,
) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(IMAGE_CLIENT_STALL_TIMEOUT))?;
    stream.set_write_timeout(Some(IMAGE_CLIENT_STALL_TIMEOUT))?;
    let (mut body, mut line) = (BufReader::new(stream), Vec::new());
    body.by_ref().take(IMAGE_DOCUMENT_BYTES_MAX).read_until(b'\n', &mut line)?;
    let outcome = apply(importer, &api::json::from_slice(&line)?, &mut body, in_use);
    // The client reads the response only after it has sent the whole body.
    io::copy(&mut body, &mut io::sink())?;
    let response = outcome.map_or_else(|error| Response::Failure(error.chain()), Response::Images);
    stream.write_all(&serde_json::to_vec(&response)?)
}

fn send(
    mut stream: &UnixStream,
    request: &Request,
    body: &mut dyn Read,
    timeout: Duration,
) -> io::Result<Response> {
    stream.set_nonblocking(false)?;
    stream.set_write_timeout(Some(timeout))?;
    writeln!(stream, "{}", serde_json::to_string(request)?)?;
    let bytes = io::copy(body, &mut stream)?;
    stream.set_read_timeout(Some(timeout + Duration::from_secs(bytes / IMPORT_BYTES_PER_SECOND_MIN)))?;
    stream.shutdown(std::net::Shutdown::Write)?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    Ok(api::json::from_slice(&response)?)
}

fn apply(
    importer: &mut Importer,
    request: &Request,
    body: &mut dyn Read,
    in_use: &dyn Fn() -> InUse,
) -> Result<Vec<Image>> {
    match request {
        Request::List => Ok(importer.store().list()),
        Request::Import => importer.import(body).inspect_err(|_| importer.sweep(&in_use().layers)),
        Request::CheckUnused(name) => match importer.store().find(name) {
            Some(image) if image.alias(name).is_none() && in_use().images.contains(&image.id) => {
                Err(Error::State(format!("a running container uses {name}; delete its pod, or use --force")))
            }
            _ => Ok(Vec::new()),
        },
        Request::Remove(name) => importer.remove(name, &in_use().layers).map(Vec::from_iter),
    }
}
