//! `elect`: campaigns in an election and stays leader until interrupted, or observes the leader.

use std::io::Write;

use async_recursion::async_recursion as boxed;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::v3electionpb::election_client::ElectionClient;
use proto::etcd::v3electionpb::{CampaignRequest, LeaderRequest, ResignRequest};

use super::GlobalFlags;
use super::session::{DEFAULT_TTL_S, PAUSE_MIN, Session, interrupted, with_session};
use crate::Error;
use crate::connection::AuthenticatedChannel;
use crate::output::kv_responses;

/// Campaign in a leader election until interrupted, or observe it
#[derive(Clone, Debug, clap::Args)]
pub struct Elect {
    #[command(flatten)]
    global: GlobalFlags,
    /// Name of the election.
    name: String,
    /// Value to publish while this candidate is the leader.
    #[arg(required_unless_present = "listen", conflicts_with = "listen")]
    proposal: Option<String>,
    /// Only observe the election.
    #[arg(short = 'l', long)]
    listen: bool,
}

/// Runs the command.
#[boxed]
pub async fn run(elect: Elect, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    let Elect { global, name, proposal, .. } = elect;
    match proposal {
        Some(proposal) => campaign(&global, name, proposal, out).await,
        None => listen(&global, name, out).await,
    }
}

fn print(
    global: &GlobalFlags,
    response: &pb::RangeResponse,
    out: &mut (dyn Write + Send),
) -> Result<(), Error> {
    global.print(&kv_responses::get(response, global.style()), out)?;
    Ok(out.flush()?)
}

async fn campaign(
    global: &GlobalFlags,
    name: String,
    proposal: String,
    out: &mut (dyn Write + Send),
) -> Result<(), Error> {
    let work = async |session: Session| {
        let request = CampaignRequest { name: name.into(), lease: session.lease, value: proposal.into() };
        let campaign = |channel: AuthenticatedChannel, request: CampaignRequest| async move {
            ElectionClient::new(channel).campaign(request).await
        };
        let elected = tokio::select! {
            elected = session.call(request, campaign) => elected?.leader.unwrap_or_default(),
            stop = interrupted() => return stop.and(Err(Error::Failed("context canceled".to_owned()))),
        };
        print(global, &session.get(elected.key.clone()).await?, out)?;
        let outcome = interrupted().await;
        let resign = |channel: AuthenticatedChannel, request: ResignRequest| async move {
            ElectionClient::new(channel).resign(request).await
        };
        session.call(ResignRequest { leader: Some(elected) }, resign).await?;
        outcome
    };
    with_session(&global.connection, DEFAULT_TTL_S, work).await
}

async fn listen(global: &GlobalFlags, name: String, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    let mut connection = global.connection.resolved().await?;
    let (mut started, mut printed) = (false, None);
    loop {
        let observe = async {
            let mut client = ElectionClient::new(connection.connect_without_timeout().await?);
            let mut leaders = client.observe(LeaderRequest { name: name.clone().into() }).await?.into_inner();
            started = true;
            while let Some(leader) = leaders.message().await? {
                // A new stream begins with the current leader.
                if std::mem::replace(&mut printed, leader.kv.clone()) == leader.kv {
                    continue;
                }
                let kvs: Vec<_> = leader.kv.into_iter().collect();
                let count = i64::try_from(kvs.len()).expect("there is at most one key");
                print(global, &pb::RangeResponse { header: leader.header, kvs, count, more: false }, out)?;
            }
            Ok::<(), Error>(())
        };
        let ended = observe.await;
        match ended {
            Err(error) if started && error.is_transient() => connection.try_next_endpoint(),
            ended => return ended,
        }
        tokio::time::sleep(PAUSE_MIN).await;
    }
}
