//! Differential test with authentication: sends the same logins and requests to our store and to etcd, one at
//! a time.

use anyhow::{Context, ensure};
use tonic::Code;
use tonic::transport::Channel;

use crate::etcd::accounts::{Action, SESSIONS, is_free, opening};
use crate::etcd::calls::Source;
use crate::etcd::normalized::{Call, EtcdClient, Reply};
use crate::etcd::server::TestServer;

/// Our store and etcd, with login sessions on each.
pub struct AuthPair {
    ours: Side,
    etcd: Side,
}

struct Side {
    channel: Channel,
    anonymous: EtcdClient,
    /// The authenticated client in each session slot.
    sessions: Vec<Option<EtcdClient>>,
    _running: TestServer,
}

/// Statistics of a comparison run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Compared {
    /// Successful logins.
    pub logins: u64,
    /// Successful requests.
    pub allowed: u64,
    /// Requests that failed authentication or authorization.
    pub denied: u64,
    /// Requests that were rejected for other reasons.
    pub refused: u64,
}

impl Side {
    async fn new(running: TestServer) -> anyhow::Result<Self> {
        let channel = running.connect().await?;
        let anonymous = EtcdClient::new(channel.clone());
        Ok(Self { channel, anonymous, sessions: vec![None; SESSIONS], _running: running })
    }

    /// Logs in to a session slot. On failure, returns the status as text.
    async fn login(&mut self, session: usize, name: &str, password: &str) -> Result<(), String> {
        let etcd_client = EtcdClient::login(self.channel.clone(), name, password).await;
        self.sessions[session] = Some(etcd_client.map_err(|(code, message)| format!("{code:?}: {message}"))?);
        Ok(())
    }

    fn knows(&self, session: Option<usize>) -> bool {
        session.is_some_and(|session| self.sessions[session].is_some())
    }

    async fn execute(&mut self, session: Option<usize>, call: Call) -> Reply {
        let seated = session.and_then(|session| self.sessions[session].as_mut());
        seated.unwrap_or(&mut self.anonymous).execute(call).await
    }
}

impl AuthPair {
    /// Starts both servers. Returns `None` if etcd is not installed.
    pub async fn start() -> anyhow::Result<Option<Self>> {
        let Some(etcd) = TestServer::etcd().await? else { return Ok(None) };
        Self::of(TestServer::ours().await?, etcd).await.map(Some)
    }

    /// Wraps two running servers, which must hold the same data.
    pub async fn of(ours: TestServer, etcd: TestServer) -> anyhow::Result<Self> {
        Ok(Self { ours: Side::new(ours).await?, etcd: Side::new(etcd).await? })
    }

    /// Runs `acts` random actions. Returns an error at the first difference.
    pub async fn compare(&mut self, seed: u64, acts: u64) -> anyhow::Result<Compared> {
        let mut source = Source::forwards(seed);
        let mut compared = Compared::default();
        for act in opening() {
            self.act(act, &mut compared).await?;
        }
        for number in 0..acts {
            let act = source.act();
            source.revision = self
                .act(act, &mut compared)
                .await
                .with_context(|| format!("seed {seed}, after {number} acts"))?
                .unwrap_or(source.revision);
        }
        Ok(compared)
    }

    /// Runs an action on both servers. Returns the response's revision, if it has one.
    async fn act(&mut self, act: Action, compared: &mut Compared) -> anyhow::Result<Option<i64>> {
        match act.clone() {
            Action::Login { session, name, password } => {
                let ours = self.ours.login(session, name, password).await;
                let etcd = self.etcd.login(session, name, password).await;
                ensure!(ours == etcd, "the responses differ\n{act:?}\nours: {ours:?}\netcd: {etcd:?}");
                compared.logins += u64::from(ours.is_ok());
            }
            Action::Call { session, call } if is_free(&call) && !self.ours.knows(session) => {}
            Action::Call { session, call } => {
                let (ours, etcd) = tokio::join!(
                    self.ours.execute(session, call.clone()),
                    self.etcd.execute(session, call.clone())
                );
                let same = ours == etcd || is_unauthenticated(&ours) && is_invalid_argument(&etcd);
                ensure!(same, "the responses differ\n{act:?}\nours: {ours:?}\netcd: {etcd:?}");
                *match &ours {
                    Reply::Refused(_, why) if is_denial(why) => &mut compared.denied,
                    Reply::Refused(..) => &mut compared.refused,
                    _ => &mut compared.allowed,
                } += 1;
                if let Reply::AuthDisable(_) = ours {
                    // Discard the auth tokens, because etcd before 3.6 rejects old tokens while
                    // authentication is disabled.
                    self.ours.sessions.fill(None);
                    self.etcd.sessions.fill(None);
                }
                return Ok(ours.revision());
            }
        }
        Ok(None)
    }
}

/// Whether this is an authentication error. Our store authenticates before it validates.
fn is_unauthenticated(response: &Reply) -> bool {
    matches!(response, Reply::Refused(_, why) if is_denial(why) && !why.ends_with("permission denied"))
}

/// Whether this is a validation error. etcd validates before it authenticates.
fn is_invalid_argument(response: &Reply) -> bool {
    matches!(response, Reply::Refused(Code::InvalidArgument, _))
}

fn is_denial(message: &str) -> bool {
    ["permission denied", "user name is empty", "invalid auth token"]
        .iter()
        .any(|text| message.ends_with(text))
}
