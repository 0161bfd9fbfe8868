//! Tests alarms that are raised and cleared automatically or manually.

use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::alarm_request::AlarmAction;
use store::{Handle, Options};
use store_client::Kv;
use tonic::Code;
use tonic::transport::Channel;

use crate::cluster::{Cluster, put_with_retries, wait_for, wait_until};
use crate::plain::{OK, http_request};
use crate::single::{listen, quick, restart};

crate::engines::also_on_memory_engine! {
    a_full_disk_alarm_is_cluster_wide_until_space_is_freed,
}

const NO_SPACE: i32 = pb::AlarmType::Nospace as i32;

pub async fn connect(url: &str) -> Channel {
    Channel::from_shared(url.to_owned()).unwrap().connect().await.unwrap()
}

/// Sends an alarm request and returns the (member ID, alarm type) pairs.
pub async fn alarm(channel: &Channel, action: AlarmAction, member_id: u64, alarm: i32) -> Vec<(u64, i32)> {
    let mut client = pb::maintenance_client::MaintenanceClient::new(channel.clone());
    let request = pb::AlarmRequest { action: action.into(), member_id, alarm };
    let response = client.alarm(request).await.unwrap().into_inner();
    response.alarms.iter().map(|one| (one.member_id, one.alarm)).collect()
}

async fn put(channel: &Channel) -> Result<(), (Code, String)> {
    let mut kv = pb::kv_client::KvClient::new(channel.clone());
    let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
    let summarize = |status: tonic::Status| (status.code(), status.message().to_owned());
    kv.put(put).await.map(drop).map_err(summarize)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manual_alarm_rejects_writes_until_manually_disarmed() {
    let scratch = tempfile::tempdir().unwrap();
    let start = || listen(quick(Options::single(scratch.path())));
    let (server, address) = start().await;
    let channel = connect(&format!("http://{address}")).await;
    put(&channel).await.unwrap();
    assert_eq!(alarm(&channel, AlarmAction::Get, 0, 0).await, []);
    assert_eq!(alarm(&channel, AlarmAction::Deactivate, 7, NO_SPACE).await, [], "there is none");
    assert_eq!(alarm(&channel, AlarmAction::Activate, 7, 0).await, [], "of no kind");
    for _ in 0..2 {
        assert_eq!(alarm(&channel, AlarmAction::Activate, 7, NO_SPACE).await, [(7, NO_SPACE)]);
    }
    let refused = (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded".to_owned());
    assert_eq!(put(&channel).await, Err(refused.clone()));
    let mut kv = pb::kv_client::KvClient::new(channel.clone());
    kv.range(pb::RangeRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    kv.delete_range(pb::DeleteRangeRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    drop((kv, channel));
    server.stop().await.unwrap();

    let (server, address) = start().await;
    server.handle().read_revision().await.unwrap();
    let channel = connect(&format!("http://{address}")).await;
    assert_eq!(put(&channel).await, Err(refused), "a restart ends no alarm");
    assert_eq!(alarm(&channel, AlarmAction::Get, 0, NO_SPACE).await, [(7, NO_SPACE)]);
    assert_eq!(alarm(&channel, AlarmAction::Get, 0, pb::AlarmType::Corrupt.into()).await, []);
    assert_eq!(alarm(&channel, AlarmAction::Deactivate, 7, NO_SPACE).await, [(7, NO_SPACE)]);
    assert_eq!(alarm(&channel, AlarmAction::Get, 0, 0).await, []);
    put(&channel).await.unwrap();
    server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_alarm_is_cluster_wide_until_space_is_freed() {
    let needy = |options: Options| match options.name.as_str() {
        "c" => options.configure(|it| it.free_bytes_min = u64::MAX),
        _ => options,
    };
    let mut cluster = Cluster::start_with(needy).await;
    put_with_retries(&cluster.handle("a"), "k", "1").await;
    let full = cluster.handle("c").member_id().0;
    let channel = connect(&cluster.client_urls[0]).await;
    let alarms = async || alarm(&channel, AlarmAction::Get, 0, 0).await;
    wait_until("the alarm", async || alarms().await == [(full, NO_SPACE)]).await;
    let refuses = async |handle: Handle| handle.put("k", "2").await.is_err();
    assert!(refuses(cluster.handle("c")).await);
    assert!(!refuses(cluster.handle("a")).await, "those with space go on");
    assert!(cluster.handle("c").is_full() && !cluster.handle("a").is_full());

    cluster.stop("c").await;
    let options = cluster.options["c"].clone().configure(|it| it.free_bytes_min = 0);
    cluster.servers.insert("c".to_owned(), restart(options).await);
    let handle = cluster.handle("c");
    wait_for("space", || (!handle.maintenance().no_space()).then_some(())).await;
    wait_until("the alarm to end", async || alarms().await.is_empty()).await;
    assert!(!refuses(handle).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manual_corruption_alarm_rejects_writes_and_fails_health_checks() {
    let (server, address) = listen(Options::in_memory()).await;
    let channel = connect(&format!("http://{address}")).await;
    put(&channel).await.unwrap();
    let corrupt = (Code::DataLoss, "etcdserver: corrupt cluster".to_owned());
    for (action, expected) in [(AlarmAction::Activate, Err(corrupt)), (AlarmAction::Deactivate, Ok(()))] {
        alarm(&channel, action, 7, pb::AlarmType::Corrupt.into()).await;
        assert_eq!(put(&channel).await, expected);
        for request in ["GET /health", "GET /readyz"] {
            assert_eq!(http_request(address, request).await.0 == OK, expected.is_ok(), "{request}");
        }
        assert_eq!(http_request(address, "GET /livez").await.0, OK);
    }
    server.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_accepts_writes_as_soon_as_an_alarm_is_disarmed() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let channel = connect(&cluster.options[&leader].client_urls[0]).await;
    let follower = cluster.handle(&cluster.follower(&leader));
    for kind in [NO_SPACE, pb::AlarmType::Corrupt.into()].repeat(10) {
        alarm(&channel, AlarmAction::Activate, 7, kind).await;
        follower.read_revision().await.unwrap();
        follower.put("k", "v").await.unwrap_err();
        alarm(&channel, AlarmAction::Deactivate, 7, kind).await;
        follower.put("k", "v").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_lists_an_alarm_as_soon_as_it_changes() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let follower = connect(&cluster.options[&cluster.follower(&leader)].client_urls[0]).await;
    let leader = connect(&cluster.options[&leader].client_urls[0]).await;
    // This call waits until the follower is ready.
    assert_eq!(alarm(&follower, AlarmAction::Get, 0, 0).await, []);
    for _ in 0..20 {
        alarm(&leader, AlarmAction::Activate, 7, NO_SPACE).await;
        assert_eq!(alarm(&follower, AlarmAction::Get, 0, 0).await, [(7, NO_SPACE)]);
        alarm(&leader, AlarmAction::Deactivate, 7, NO_SPACE).await;
        assert_eq!(alarm(&follower, AlarmAction::Get, 0, 0).await, []);
    }
}
