//! The client for `/kontiki/upgrade`, used by each machine.

use std::{path::Path, time::Duration};

use apiserver::endpoint::Query;
use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use http::Method;
use serde_json::json;
use tokio::time::timeout;

use super::{Instruction, Machine, PATH, Report};
use crate::join::{Admin, Error, node};

/// The per-server timeouts for fetching an upgrade instruction or sending a report, and for downloading one
/// chunk of the new binary.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const PART_TIMEOUT: Duration = Duration::from_secs(70);

/// A client that tries each server in turn until one responds.
pub struct Connection {
    http: crate::http::Client,
    /// Server addresses, starting with the last one that responded.
    addresses: Vec<String>,
    /// Name of this server, to identify it in requests to other servers.
    server: Option<String>,
}

impl Connection {
    /// Creates a connection with the local server's credentials.
    pub fn of_server(data_dir: &Path, port: u16) -> Result<Self, Error> {
        let http = Admin::of(data_dir, Some(port), "kontiki-upgrade")?.into_client();
        Ok(Self { http, addresses: vec![format!("127.0.0.1:{port}")], server: None })
    }

    /// Creates a connection with the local node's credentials.
    pub fn of_node(data_dir: &Path) -> Result<Self, Error> {
        let options = node::JoinState::read(data_dir)?.map(|joined| joined.options(data_dir));
        let options = options.ok_or(Error::NotJoined)?;
        let tls = options.tls()?;
        let addresses = options.servers.iter().map(|url| url.trim_start_matches("https://").to_owned());
        Ok(Self { http: crate::http::Client::new(&tls)?, addresses: addresses.collect(), server: None })
    }

    /// Adds the server addresses from `instruction`, so that instructions remain available while the local
    /// server is down.
    pub fn learn(&mut self, instruction: &Instruction) {
        self.server = Machine::server_name(&instruction.machine).map(str::to_owned);
        for address in &instruction.servers {
            if !self.addresses.contains(address) {
                self.addresses.push(address.clone());
            }
        }
    }

    /// Fetches the upgrade instruction for this machine. Returns `None` if the cluster has never been
    /// upgraded.
    #[boxed]
    pub async fn instruction(&mut self) -> Result<Option<Instruction>, Error> {
        let response = self.send_request(Method::GET, Query::default(), RESPONSE_TIMEOUT).await?;
        Ok(api::json::from_slice(&response).map_err(crate::http::Error::Decode)?)
    }

    /// Sends this machine's report for the upgrade `id`.
    #[boxed]
    pub async fn report(&mut self, id: &str, report: &Report) -> Result<(), Error> {
        let mut query = Query::default();
        query.push("id", id);
        query.push("state", json!(report.state).as_str().unwrap_or_default());
        query.push("message", report.message.as_str());
        self.send_request(Method::POST, query, RESPONSE_TIMEOUT).await.map(drop)
    }

    /// Fetches up to `length` bytes of the binary.
    #[boxed]
    pub async fn part(&mut self, offset: u64, length: u64) -> Result<Bytes, Error> {
        let mut query = Query::default();
        query.push("offset", offset.to_string());
        query.push("length", length.to_string());
        self.send_request(Method::GET, query, PART_TIMEOUT).await
    }

    async fn send_request(
        &mut self,
        method: Method,
        mut query: Query,
        limit: Duration,
    ) -> Result<Bytes, Error> {
        if let Some(server) = &self.server {
            query.push("server", server.as_str());
        }
        let path = format!("{PATH}?{}", query.encode());
        let mut last = crate::http::Error::NoServer;
        for _ in 0..self.addresses.len() {
            let response =
                timeout(limit, self.http.request_bytes(method.clone(), &self.addresses[0], &path)).await;
            match response.unwrap_or_else(|_| Err(crate::http::Error::timeout(&self.addresses[0]))) {
                Ok(response) => return Ok(response),
                // A 503 from a server that does not have the binary yet must not mask errors from other
                // servers.
                Err(why) if why.is(503) && !matches!(last, crate::http::Error::NoServer) => {}
                Err(why) => last = why,
            }
            self.addresses.rotate_left(1);
        }
        Err(last.into())
    }
}
