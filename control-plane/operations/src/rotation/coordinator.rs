//! The answers to `kontiki rotate`: begins a rotation, and goes on to the next phase when all have confirmed.

use std::{sync::Weak, time::Duration};

use api::{Reason, Status};
use apiserver::{
    endpoint::{self, Endpoint},
    pki::CA_CONFIG_MAP,
};
use async_trait::async_trait;
use bytes::Bytes;
use client::refs;
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use proto::etcd::etcdserverpb::Member;
use registry::Apis;
use store_client::Revision;
use tokio::{net::TcpStream, time::timeout};
use tracing::info;

use super::{
    Key, Overview, Progress, Request, Rotator, Waiting, internal, plan,
    state::{self, State},
    tokens,
};
use crate::{
    join::cluster_ca::{Announcement, CONFIRMED, NAMESPACE},
    pki::Pki,
    upgrade::cluster::is_ready,
};

/// How long a server has to take a connection before it is reported as away.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Coordinator(pub(super) Weak<Rotator>);

#[async_trait]
impl Endpoint for Coordinator {
    async fn serve(&self, request: endpoint::Request<'_>) -> Result<Bytes, Status> {
        let rotator = self.0.upgrade().ok_or_else(|| Status::unavailable("the server is stopping"))?;
        let asked = Request::of(request.query)?;
        let answer = match request.verb {
            "get" => serde_json::to_vec(&Box::pin(rotator.overview(asked.key)).await?),
            "post" => serde_json::to_vec(&Box::pin(rotator.step(&asked)).await?),
            _ => return Err(Status::failure(Reason::MethodNotAllowed, "only GET and POST are allowed")),
        };
        Ok(answer.map_err(internal)?.into())
    }
}

impl Rotator {
    /// Fails as the beginning of a rotation would, and changes nothing.
    async fn overview(&self, key: Key) -> Result<Overview, Status> {
        let (state, is_under_way) = self.state_for(key, State::read(&self.member).await?)?;
        let nodes = if key == Key::Ca { self.nodes().await? } else { Vec::new() };
        let not_ready = nodes.iter().filter(|node| !is_ready(node));
        let nodes_not_ready = not_ready.map(|node| refs::name(node).to_owned()).collect();
        let mut members = self.members().await?;
        members.sort_by_key(name);
        let mut servers_away = Vec::new();
        for member in &members {
            if member.id != self.member.member_id().0 && !takes_connections(member).await {
                servers_away.push(name(member));
            }
        }
        Ok(Overview {
            phase: is_under_way.then_some(state.phase),
            servers: members.iter().map(name).collect(),
            servers_away,
            nodes: nodes.len(),
            nodes_not_ready,
        })
    }

    async fn step(&self, request: &Request) -> Result<Progress, Status> {
        let stored = State::read(&self.member).await?;
        let is_ours = |state: &State| state.is_under_way() && state.key == request.key;
        if !request.may_begin && !stored.as_ref().is_some_and(is_ours) {
            return Ok(Progress { phase: None, waiting: None });
        }
        let (mut state, was_under_way) = self.state_for(request.key, stored)?;
        if was_under_way {
            if let Some(waiting) = self.waiting(&mut state, request).await? {
                return Ok(Progress { phase: Some(state.phase), waiting: Some(waiting) });
            }
            if state.phase + 1 < state.key.phases().len() {
                state.phase += 1;
            } else {
                state.sealed = None;
            }
        }
        state.write(&self.member).await?;
        let phase = state.is_under_way().then_some(state.phase);
        match phase {
            Some(phase) => info!(key = %state.key, phase = phase + 1, "a phase of a key rotation begins"),
            None => info!(key = %state.key, "a key rotation is complete"),
        }
        Ok(Progress { phase, waiting: None })
    }

    /// The rotation of `key` that is under way and `true`, or a new one that is not stored yet.
    fn state_for(&self, key: Key, stored: Option<State>) -> Result<(State, bool), Status> {
        let conflict = |message: String| Err(Status::failure(Reason::Conflict, message));
        let (generation, revision) = match stored {
            Some(state) if state.is_under_way() && state.key == key => return Ok((state, true)),
            Some(state) if state.is_under_way() => {
                return conflict(format!(
                    "another rotation is under way: complete it with `kontiki rotate {}`",
                    state.key
                ));
            }
            Some(state) if self.is_behind(&state)? => {
                return conflict(format!(
                    "this server has missed a rotation, and no other server has sent the keys yet: start the others, or copy a current pki directory to {}",
                    self.options.pki_dir.display()
                ));
            }
            Some(state) => (state.generation(), state.revision),
            None => (0, Revision(0)),
        };
        if key == Key::EncryptionKey && self.options.has_own_encryption {
            return conflict(
                "the keys are in the file of --encryption-provider-config: change it on all servers, then run `kontiki encryption rewrite`"
                    .to_owned(),
            );
        }
        let dir = self.options.pki_dir.clone();
        let sealed = Some(plan::seal(key, &dir, &plan::phases(key, &dir)?)?);
        let base = generation.max(plan::generation(&dir)?);
        Ok((
            State { key, base, phase: 0, sealed, tokens_renewed_at: None, cursor: String::new(), revision },
            false,
        ))
    }

    /// Does what the phase needs once all servers use it, and says what is still missing.
    async fn waiting(&self, state: &mut State, request: &Request) -> Result<Option<Waiting>, Status> {
        let mut servers = Vec::new();
        for member in self.members().await? {
            if !state::has_confirmed(&self.member, member.id, state.generation()).await? {
                servers.push(name(&member));
            }
        }
        if !servers.is_empty() {
            servers.sort();
            return Ok(Some(Waiting::Servers(servers)));
        }
        match (state.key, state.phase) {
            (Key::Ca, _) => {
                self.announce(state).await?;
                let nodes = unconfirmed(&self.nodes().await?, state.generation(), &request.skipped_nodes);
                Ok((!nodes.is_empty()).then_some(Waiting::Nodes(nodes)))
            }
            (Key::ServiceAccountKey, 1) if request.is_urgent => Ok(None),
            (Key::ServiceAccountKey, 1) => {
                let (client, now) = (&self.client, jiff::Timestamp::now().as_second());
                let at = match state.tokens_renewed_at {
                    Some(at) => at,
                    None if !tokens::reissue_in_secrets(client, &self.api).await? => {
                        return Ok(Some(Waiting::Objects));
                    }
                    None => {
                        let wait_s = if self.has_nodes() { tokens::renewal_time_s(client).await? } else { 0 };
                        state.tokens_renewed_at = Some(now + wait_s);
                        state.write(&self.member).await?;
                        return Ok(Some(Waiting::Objects));
                    }
                };
                Ok((now < at).then_some(Waiting::Tokens(at)))
            }
            // After `--now`, and for a Secret that was written with an old token meanwhile.
            (Key::ServiceAccountKey, 2) => {
                let is_done = tokens::reissue_in_secrets(&self.client, &self.api).await?;
                Ok((!is_done).then_some(Waiting::Objects))
            }
            (Key::EncryptionKey, 1) => {
                state.cursor = self.registry.encrypt_anew(&state.cursor).await?.next;
                if state.cursor.is_empty() {
                    return Ok(None);
                }
                state.write(&self.member).await?;
                Ok(Some(Waiting::Objects))
            }
            (Key::ServiceAccountKey | Key::EncryptionKey, _) => Ok(None),
        }
    }

    /// Tells the nodes of the phase.
    async fn announce(&self, state: &State) -> Result<(), Status> {
        let (client, dir) = (&self.client, self.options.pki_dir.clone());
        // In this order, a slow request cannot overwrite the announcement of a later phase.
        let stored = client.find::<ConfigMap>(NAMESPACE, CA_CONFIG_MAP).await.map_err(internal)?;
        let pki = Pki::load(&dir).map_err(internal)?;
        let announcement = Announcement {
            generation: state.generation().to_string(),
            trusted: pki.ca().to_owned(),
            cross: pki.cross_certificates().to_owned(),
            signer: if state.phase == 0 { String::new() } else { pki.signer().to_owned() },
        };
        let data = Some(announcement.data());
        if State::read(&self.member).await?.is_none_or(|now| now.generation() != state.generation()) {
            return Ok(());
        }
        let written = match stored {
            Some(stored) if stored.data == data => return Ok(()),
            Some(stored) => client.update(&ConfigMap { data, ..stored }).await,
            None => {
                let mut new = ConfigMap { data, ..ConfigMap::default() };
                new.metadata.namespace = Some(NAMESPACE.to_owned());
                new.metadata.name = Some(CA_CONFIG_MAP.to_owned());
                client.create(&new).await
            }
        };
        written.map(drop).map_err(internal)
    }

    async fn nodes(&self) -> Result<Vec<Node>, Status> {
        if !self.has_nodes() {
            return Ok(Vec::new());
        }
        self.client.list("", "").await.map_err(internal)
    }

    fn has_nodes(&self) -> bool {
        self.options.apis == Apis::Kubernetes
    }
}

/// The names of the nodes that hold up a generation.
fn unconfirmed(nodes: &[Node], generation: u64, skipped: &[String]) -> Vec<String> {
    let generation = generation.to_string();
    let has_confirmed = |node: &Node| {
        node.metadata.annotations.as_ref().and_then(|all| all.get(CONFIRMED)) == Some(&generation)
    };
    let names = nodes.iter().filter(|node| !has_confirmed(node)).map(|node| refs::name(node).to_owned());
    names.filter(|name| !skipped.contains(name)).collect()
}

/// A member that has never started has no name yet.
fn name(member: &Member) -> String {
    if member.name.is_empty() { member.peer_ur_ls.concat() } else { member.name.clone() }
}

async fn takes_connections(member: &Member) -> bool {
    let url = member.peer_ur_ls.concat();
    matches!(timeout(PROBE_TIMEOUT, TcpStream::connect(url.trim_start_matches("https://"))).await, Ok(Ok(_)))
}
