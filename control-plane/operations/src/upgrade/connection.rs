//! The machine's end of `/kontiki/upgrade`.

use std::{path::Path, time::Duration};

use apiserver::endpoint::Query;
use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use http::Method;
use serde_json::json;
use tokio::time::timeout;

use super::{Instruction, Machine, PATH, Report};
use crate::join::{Admin, Error, node};

/// Time that one server has for an instruction or a report, and for a part of the binary.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const PART_TIMEOUT: Duration = Duration::from_secs(70);

/// Asks the servers in turn until one answers.
pub struct Connection {
    http: crate::http::Client,
    /// The one that answered last is first.
    addresses: Vec<String>,
    /// The name of this server, which only other servers need to be told.
    server: Option<String>,
}

impl Connection {
    /// For the server of this machine.
    pub fn of_server(data_dir: &Path, port: u16) -> Result<Self, Error> {
        let http = Admin::of(data_dir, Some(port), "kontiki-upgrade")?.into_client();
        Ok(Self { http, addresses: vec![format!("127.0.0.1:{port}")], server: None })
    }

    /// For the node of this machine.
    pub fn of_node(data_dir: &Path) -> Result<Self, Error> {
        let options = node::Joined::read(data_dir)?.map(|joined| joined.options(data_dir));
        let options = options.ok_or(Error::NotJoined)?;
        let tls = options.tls()?;
        let addresses = options.servers.iter().map(|url| url.trim_start_matches("https://").to_owned());
        Ok(Self { http: crate::http::Client::new(&tls)?, addresses: addresses.collect(), server: None })
    }

    /// Adds the servers of an instruction, so that a server gets its next one while it does not work itself.
    pub fn learn(&mut self, instruction: &Instruction) {
        self.server = Machine::server_name(&instruction.machine).map(str::to_owned);
        for address in &instruction.servers {
            if !self.addresses.contains(address) {
                self.addresses.push(address.clone());
            }
        }
    }

    /// What this machine is to do; `None` if there has been no upgrade.
    #[boxed]
    pub async fn instruction(&mut self) -> Result<Option<Instruction>, Error> {
        let answer = self.ask(Method::GET, Query::default(), ANSWER_TIMEOUT).await?;
        Ok(serde_json::from_slice(&answer).map_err(crate::http::Error::Decode)?)
    }

    /// Reports on the upgrade with this id.
    #[boxed]
    pub async fn report(&mut self, id: &str, report: &Report) -> Result<(), Error> {
        let mut query = Query::default();
        query.push("id", id);
        query.push("state", json!(report.state).as_str().unwrap_or_default());
        query.push("message", report.message.as_str());
        self.ask(Method::POST, query, ANSWER_TIMEOUT).await.map(drop)
    }

    /// Fetches up to `length` bytes of the binary.
    #[boxed]
    pub async fn part(&mut self, offset: u64, length: u64) -> Result<Bytes, Error> {
        let mut query = Query::default();
        query.push("offset", offset.to_string());
        query.push("length", length.to_string());
        self.ask(Method::GET, query, PART_TIMEOUT).await
    }

    async fn ask(&mut self, method: Method, mut query: Query, limit: Duration) -> Result<Bytes, Error> {
        if let Some(server) = &self.server {
            query.push("server", server.as_str());
        }
        let path = format!("{PATH}?{}", query.encode());
        let mut last = crate::http::Error::NoServer;
        for _ in 0..self.addresses.len() {
            let answer = timeout(limit, self.http.ask_bytes(method.clone(), &self.addresses[0], &path)).await;
            match answer.unwrap_or_else(|_| Err(crate::http::Error::timeout(&self.addresses[0]))) {
                Ok(answer) => return Ok(answer),
                // A server that does not have the binary yet must not hide why the others failed.
                Err(why) if why.is(503) && !matches!(last, crate::http::Error::NoServer) => {}
                Err(why) => last = why,
            }
            self.addresses.rotate_left(1);
        }
        Err(last.into())
    }
}
