//! `elect`: campaigns in an election and stays leader until interrupted, or observes the leader.

use std::io::Write;

use async_recursion::async_recursion as boxed;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::kv_client::KvClient;
use proto::etcd::v3electionpb::election_client::ElectionClient;
use proto::etcd::v3electionpb::{CampaignRequest, LeaderRequest, ResignRequest};

use super::GlobalFlags;
use super::session::{DEFAULT_TTL_S, interrupted, with_lease};
use crate::Error;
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
    let connection = global.connection.resolved().await?;
    let channel = connection.connect_without_timeout().await?;
    let mut client = ElectionClient::new(channel.clone());
    let work = async |lease| {
        let request = CampaignRequest { name: name.into(), lease, value: proposal.into() };
        let elected = tokio::select! {
            elected = client.campaign(request) => elected?.into_inner().leader.unwrap_or_default(),
            stop = interrupted() => return stop.and(Err(Error::Failed("context canceled".to_owned()))),
        };
        let request = pb::RangeRequest { key: elected.key.clone(), ..Default::default() };
        print(global, &KvClient::new(channel.clone()).range(request).await?.into_inner(), out)?;
        let outcome = interrupted().await;
        let mut client = ElectionClient::new(connection.renewed_channel(&channel).await?);
        client.resign(ResignRequest { leader: Some(elected) }).await?;
        outcome
    };
    with_lease(&connection, &channel, DEFAULT_TTL_S, work).await
}

async fn listen(global: &GlobalFlags, name: String, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    let mut client = ElectionClient::new(global.connection.connect_without_timeout().await?);
    let mut leaders = client.observe(LeaderRequest { name: name.into() }).await?.into_inner();
    while let Some(leader) = leaders.message().await? {
        let kvs: Vec<_> = leader.kv.into_iter().collect();
        let count = i64::try_from(kvs.len()).expect("there is at most one key");
        print(global, &pb::RangeResponse { header: leader.header, kvs, count, more: false }, out)?;
    }
    Ok(())
}
