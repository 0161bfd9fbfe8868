//! The file `endpoint.json`, which records a server's API address and PKI directory for local administration.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

use client::error::chain;
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::SERVER_PORT;
use crate::{
    ServerOptions,
    files::{read_json, write_json},
};

const FILE: &str = "endpoint.json";

/// The API address and key directory recorded when the server last started. Defaults apply if the file is
/// missing or unreadable.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LocalServer {
    address: SocketAddr,
    /// The key directory. Stored as a relative path if it is inside the data directory, so that the data
    /// directory can be moved.
    pki_dir: PathBuf,
}

impl LocalServer {
    /// Records the server's listen address. Errors are only logged, because startup must succeed even on a
    /// full disk.
    pub fn record(options: &ServerOptions, address: SocketAddr) {
        let pki_dir = match options.pki_dir.strip_prefix(&options.data_dir) {
            Ok(relative) => relative.to_owned(),
            Err(_) => crate::files::resolve(&options.pki_dir),
        };
        if let Err(why) = write_json(&options.data_dir.join(FILE), &Self { address, pki_dir }) {
            warn!(error = chain(&why), "cannot record the API address for local administration");
        }
    }

    /// Returns the local server's API address. Assumes loopback if `port` differs from the recorded port.
    pub fn address(data_dir: &Path, port: Option<u16>) -> SocketAddr {
        let recorded = Self::read(data_dir).map(|server| server.address);
        let port = port.or(recorded.map(|address| address.port())).unwrap_or(SERVER_PORT);
        let usable = recorded.filter(|address| address.port() == port && !address.ip().is_unspecified());
        usable.unwrap_or(SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
    }

    /// Returns the local server's key directory.
    pub fn pki_dir(data_dir: &Path) -> PathBuf {
        data_dir.join(Self::read(data_dir).map_or_else(|| PathBuf::from("pki"), |server| server.pki_dir))
    }

    fn read(data_dir: &Path) -> Option<Self> {
        read_json(&data_dir.join(FILE)).ok()?
    }
}
