//! `alarm list`, `disarm`.

use std::io::Write;

use async_recursion::async_recursion as boxed;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::alarm_request::AlarmAction;
use proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use serde_json::{Value, json};

use super::GlobalFlags;
use crate::Error;
use crate::connection::AuthenticatedChannel;
use crate::output::{self, Output};

/// List and disarm alarms.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// List all alarms
    List(GlobalFlags),
    /// Disarm all alarms; an alarm is raised again if its cause persists
    Disarm(GlobalFlags),
}

/// Runs a command.
#[boxed]
pub async fn run(command: Command, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    let (Command::List(global) | Command::Disarm(global)) = &command;
    let mut client = MaintenanceClient::new(global.connection.connect().await?);
    let mut listed = send_alarm(&mut client, AlarmAction::Get, pb::AlarmMember::default()).await?;
    if matches!(command, Command::Disarm(_)) {
        for alarm in std::mem::take(&mut listed.alarms) {
            listed.alarms.extend(send_alarm(&mut client, AlarmAction::Deactivate, alarm).await?.alarms);
        }
    }
    global.print(&render(global, listed), out)
}

async fn send_alarm(
    client: &mut MaintenanceClient<AuthenticatedChannel>,
    action: AlarmAction,
    alarm: pb::AlarmMember,
) -> Result<pb::AlarmResponse, Error> {
    let pb::AlarmMember { member_id, alarm } = alarm;
    let request = pb::AlarmRequest { action: action.into(), member_id, alarm };
    Ok(client.alarm(request).await?.into_inner())
}

fn render(global: &GlobalFlags, listed: pb::AlarmResponse) -> Output {
    let name =
        |alarm: &pb::AlarmMember| pb::AlarmType::try_from(alarm.alarm).map_or("?", |kind| kind.as_str_name());
    let line = |alarm: &pb::AlarmMember| format!("memberID:{} alarm:{} \n", alarm.member_id, name(alarm));
    let simple: String = listed.alarms.iter().map(line).collect();
    let mut fields = global.fields(listed.header.as_ref());
    for alarm in &listed.alarms {
        fields.id("MemberID", alarm.member_id);
        fields.value("AlarmType", name(alarm));
        fields.gap();
    }
    let list: Value =
        listed.alarms.iter().map(|one| json!({ "memberID": one.member_id, "alarm": one.alarm })).collect();
    let message = output::response_json(listed.header.as_ref(), json!({ "alarms": list }));
    Output::new(simple, message, fields).with_protobuf(&listed)
}
