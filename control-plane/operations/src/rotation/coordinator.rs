//! Handles `kontiki rotate` requests: starts a rotation, and advances to the next phase once all participants
//! have confirmed.

use std::{sync::Weak, time::Duration};

use api::{Reason, Status};
use apiserver::{
    endpoint::{Call, Service, ServiceResponse},
    pki::CA_CONFIG_MAP,
};
use async_trait::async_trait;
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
};

/// Connect timeout after which a server is reported as unreachable.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Coordinator(pub(super) Weak<Rotator>);

#[async_trait]
impl Service for Coordinator {
    async fn serve(&self, call: Call) -> Result<ServiceResponse, Status> {
        let rotator = self.0.upgrade().ok_or_else(|| Status::unavailable("the server is stopping"))?;
        let requested = Request::of(&call.query)?;
        match call.method.as_str() {
            "GET" => ServiceResponse::json(&Box::pin(rotator.overview(requested.key)).await?),
            "POST" => ServiceResponse::json(&Box::pin(rotator.step(&requested)).await?),
            _ => Err(Status::failure(Reason::MethodNotAllowed, "only GET and POST are allowed")),
        }
    }
}

impl Rotator {
    /// Runs the checks for starting a rotation and lists its participants. Changes nothing.
    async fn overview(&self, key: Key) -> Result<Overview, Status> {
        let (state, is_in_progress) = self.state_for(key, State::read(&self.member).await?)?;
        let nodes = if key == Key::Ca { self.nodes().await? } else { Vec::new() };
        let not_ready = nodes.iter().filter(|node| !client::nodes::is_ready(node));
        let nodes_not_ready = not_ready.map(|node| refs::name(node).to_owned()).collect();
        let mut members = self.members().await?;
        members.sort_by_key(name);
        let mut servers_away = Vec::new();
        for member in &members {
            if member.id != self.member.member_id().0 && !accepts_connections(member).await {
                servers_away.push(name(member));
            }
        }
        Ok(Overview {
            phase: is_in_progress.then_some(state.phase),
            servers: members.iter().map(name).collect(),
            servers_away,
            nodes: nodes.len(),
            nodes_not_ready,
        })
    }

    async fn step(&self, request: &Request) -> Result<Progress, Status> {
        let stored = State::read(&self.member).await?;
        let is_ours = |state: &State| state.is_in_progress() && state.key == request.key;
        if !request.may_begin && !stored.as_ref().is_some_and(is_ours) {
            return Ok(Progress { phase: None, waiting: None });
        }
        let (mut state, was_under_way) = self.state_for(request.key, stored)?;
        if was_under_way {
            if let Some(waiting) = self.complete_phase(&mut state, request).await? {
                return Ok(Progress { phase: Some(state.phase), waiting: Some(waiting) });
            }
            if state.phase + 1 < state.key.phases().len() {
                state.phase += 1;
            } else {
                state.sealed = None;
            }
        }
        state.write(&self.member).await?;
        let phase = state.is_in_progress().then_some(state.phase);
        match phase {
            Some(phase) => info!(key = %state.key, phase = phase + 1, "key rotation phase started"),
            None => info!(key = %state.key, "key rotation complete"),
        }
        Ok(Progress { phase, waiting: None })
    }

    /// Returns the in-progress rotation of `key` and `true`, or a new, unsaved one and `false`.
    fn state_for(&self, key: Key, stored: Option<State>) -> Result<(State, bool), Status> {
        let conflict = |message: String| Err(Status::failure(Reason::Conflict, message));
        let (generation, revision) = match stored {
            Some(state) if state.is_in_progress() && state.key == key => return Ok((state, true)),
            Some(state) if state.is_in_progress() => {
                return conflict(format!(
                    "another rotation is in progress: complete it with `kontiki rotate {}`",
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

    /// Performs the phase's remaining work once all servers have confirmed it. Returns what the phase is
    /// still waiting for.
    async fn complete_phase(&self, state: &mut State, request: &Request) -> Result<Option<Waiting>, Status> {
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
                let nodes =
                    unconfirmed_nodes(&self.nodes().await?, state.generation(), &request.skipped_nodes);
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
            // Reissue the tokens in Secrets in this phase too. This covers rotations started with `--now`,
            // and Secrets written with an old token in the meantime.
            (Key::ServiceAccountKey, 2) => {
                let is_done = tokens::reissue_in_secrets(&self.client, &self.api).await?;
                Ok((!is_done).then_some(Waiting::Objects))
            }
            (Key::EncryptionKey, 1) => {
                state.cursor = self.registry.reencrypt(&state.cursor).await?.next;
                if state.cursor.is_empty() {
                    return Ok(None);
                }
                state.write(&self.member).await?;
                Ok(Some(Waiting::Objects))
            }
            (Key::ServiceAccountKey | Key::EncryptionKey, _) => Ok(None),
        }
    }

    /// Announces the current CA rotation phase to the nodes through the cluster CA ConfigMap.
    async fn announce(&self, state: &State) -> Result<(), Status> {
        let (client, dir) = (&self.client, self.options.pki_dir.clone());
        // Read the ConfigMap before the keys and state, so that a slow request cannot overwrite a later
        // phase's announcement.
        let stored =
            client.namespaced::<ConfigMap>(NAMESPACE).get_opt(CA_CONFIG_MAP).await.map_err(internal)?;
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
        self.client.all().list().await.map_err(internal)
    }

    fn has_nodes(&self) -> bool {
        self.options.apis == Apis::Kubernetes
    }
}

/// Returns the names of the nodes that have not confirmed `generation` and are not skipped.
fn unconfirmed_nodes(nodes: &[Node], generation: u64, skipped: &[String]) -> Vec<String> {
    let generation = generation.to_string();
    let has_confirmed = |node: &Node| {
        node.metadata.annotations.as_ref().and_then(|all| all.get(CONFIRMED)) == Some(&generation)
    };
    let names = nodes.iter().filter(|node| !has_confirmed(node)).map(|node| refs::name(node).to_owned());
    names.filter(|name| !skipped.contains(name)).collect()
}

/// Returns the member's name, or its peer URL if it has never started.
fn name(member: &Member) -> String {
    if member.name.is_empty() { member.peer_ur_ls.concat() } else { member.name.clone() }
}

async fn accepts_connections(member: &Member) -> bool {
    let url = member.peer_ur_ls.concat();
    matches!(timeout(PROBE_TIMEOUT, TcpStream::connect(url.trim_start_matches("https://"))).await, Ok(Ok(_)))
}
