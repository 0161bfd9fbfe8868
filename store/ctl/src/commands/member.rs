//! `member list`, `add`, `promote`, `update`, `remove`. Members are named by their hexadecimal id.

use std::io::Write;

use async_recursion::async_recursion as boxed;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use serde_json::{Value, json};

use super::GlobalFlags;
use super::kv_requests::Consistency;
use crate::Error;
use crate::output::fields::Fields;
use crate::output::{Output, header, with_optional};

/// List and change the members of a store.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// List the members
    List {
        #[command(flatten)]
        global: GlobalFlags,
        /// l for linearizable, s for serializable.
        #[arg(long, value_enum, ignore_case = true, default_value = "l")]
        consistency: Consistency,
    },
    /// Add a member and print the environment variables needed to start it
    Add {
        #[command(flatten)]
        global: GlobalFlags,
        /// Name of the new member.
        name: String,
        /// Peer URLs of the new member.
        #[arg(long)]
        peer_urls: String,
        /// Add the member as a learner, which does not vote until it is promoted.
        #[arg(long)]
        learner: bool,
    },
    /// Promote a learner to a voting member
    Promote {
        #[command(flatten)]
        global: GlobalFlags,
        /// Member ID, in hexadecimal.
        #[arg(value_parser = member_id)]
        id: u64,
    },
    /// Change the peer URLs of a member
    Update {
        #[command(flatten)]
        global: GlobalFlags,
        /// Member ID, in hexadecimal.
        #[arg(value_parser = member_id)]
        id: u64,
        /// New peer URLs of the member.
        #[arg(long)]
        peer_urls: String,
    },
    /// Remove a member
    Remove {
        #[command(flatten)]
        global: GlobalFlags,
        /// Member ID, in hexadecimal.
        #[arg(value_parser = member_id)]
        id: u64,
    },
}

/// Parses a hexadecimal member ID.
pub(crate) fn member_id(text: &str) -> Result<u64, String> {
    u64::from_str_radix(text, 16).map_err(|_| format!("bad member ID arg, expecting ID in Hex: {text}"))
}

/// Runs a command.
#[boxed]
pub async fn run(command: Command, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    match command {
        Command::List { global, consistency } => {
            let mut client = ClusterClient::new(global.connection.connect().await?);
            let linearizable = matches!(consistency, Consistency::L);
            let response = client.member_list(pb::MemberListRequest { linearizable }).await?.into_inner();
            global.print(&list(&response, global.hex), out)
        }
        Command::Add { global, name, peer_urls, learner } => {
            let mut client = ClusterClient::new(global.connection.connect().await?);
            let request = pb::MemberAddRequest { peer_ur_ls: urls(&peer_urls), is_learner: learner };
            let response = client.member_add(request).await?.into_inner();
            global.print(&add_output(&name, &response, global.hex), out)
        }
        Command::Promote { global, id } => {
            let mut client = ClusterClient::new(global.connection.connect().await?);
            let response = client.member_promote(pb::MemberPromoteRequest { id }).await?.into_inner();
            let done = changed(id, "promoted in", response.header.as_ref(), &response.members, global.hex);
            global.print(&done.with_protobuf(&response), out)
        }
        Command::Update { global, id, peer_urls } => {
            let mut client = ClusterClient::new(global.connection.connect().await?);
            let request = pb::MemberUpdateRequest { id, peer_ur_ls: urls(&peer_urls) };
            let response = client.member_update(request).await?.into_inner();
            let done = changed(id, "updated in", response.header.as_ref(), &response.members, global.hex);
            global.print(&done.with_protobuf(&response), out)
        }
        Command::Remove { global, id } => {
            let mut client = ClusterClient::new(global.connection.connect().await?);
            let response = client.member_remove(pb::MemberRemoveRequest { id }).await?.into_inner();
            let done = changed(id, "removed from", response.header.as_ref(), &response.members, global.hex);
            global.print(&done.with_protobuf(&response), out)
        }
    }
}

fn urls(text: &str) -> Vec<String> {
    text.split(',').map(str::to_owned).collect()
}

fn row(member: &pb::Member) -> Vec<String> {
    let status = if member.name.is_empty() { "unstarted" } else { "started" };
    vec![
        format!("{:x}", member.id),
        status.to_owned(),
        member.name.clone(),
        member.peer_ur_ls.join(","),
        member.client_ur_ls.join(","),
        member.is_learner.to_string(),
    ]
}

/// Formats an ID as a JSON number, or as a hexadecimal string with `--hex`.
fn id(id: u64, hex: bool) -> Value {
    if hex { format!("{id:x}").into() } else { id.into() }
}

fn header_json(response_header: Option<&pb::ResponseHeader>, hex: bool) -> Value {
    let mut head = header(response_header);
    for name in ["cluster_id", "member_id"] {
        if let (true, Some(number)) = (hex, head[name].as_u64()) {
            head[name] = id(number, hex);
        }
    }
    head
}

fn members(members: &[pb::Member], hex: bool) -> Value {
    let member = |member: &pb::Member| {
        let fields = json!({ "ID": id(member.id, hex), "name": member.name, "peerURLs": member.peer_ur_ls });
        with_optional(fields, json!({ "clientURLs": member.client_ur_ls, "isLearner": member.is_learner }))
    };
    members.iter().map(member).collect()
}

fn fields(response_header: Option<&pb::ResponseHeader>, members: &[pb::Member], hex: bool) -> Fields {
    let mut fields = Fields::of(response_header, hex);
    for member in members {
        fields.id("ID", member.id);
        fields.quoted("Name", member.name.as_bytes());
        member.peer_ur_ls.iter().for_each(|url| fields.quoted("PeerURL", url.as_bytes()));
        member.client_ur_ls.iter().for_each(|url| fields.quoted("ClientURL", url.as_bytes()));
        fields.value("IsLearner", member.is_learner);
        fields.gap();
    }
    fields
}

fn list(response: &pb::MemberListResponse, hex: bool) -> Output {
    const TITLES: &[&str] = &["ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER"];
    let rows: Vec<_> = response.members.iter().map(row).collect();
    let simple: String = rows.iter().map(|row| row.join(", ") + "\n").collect();
    let header = header_json(response.header.as_ref(), hex);
    let message = json!({ "header": header, "members": members(&response.members, hex) });
    let fields = fields(response.header.as_ref(), &response.members, hex);
    Output::new(simple, message, fields).with_protobuf(response).table(TITLES, rows)
}

fn cluster_id(header: Option<&pb::ResponseHeader>) -> u64 {
    header.map_or(0, |header| header.cluster_id)
}

fn changed(
    id: u64,
    what: &str,
    response_header: Option<&pb::ResponseHeader>,
    all: &[pb::Member],
    hex: bool,
) -> Output {
    let simple = format!("Member {id:16x} {what} cluster {:16x}\n", cluster_id(response_header));
    let message = json!({ "header": header_json(response_header, hex), "members": members(all, hex) });
    Output::new(simple, message, fields(response_header, all, hex))
}

/// Formats the result of `member add`. As in etcdctl, it ends with the environment variables for starting the
/// new member.
fn add_output(name: &str, response: &pb::MemberAddResponse, hex: bool) -> Output {
    let member = response.member.clone().unwrap_or_default();
    let what = if member.is_learner { "added as learner to" } else { "added to" };
    let changed = changed(member.id, what, response.header.as_ref(), &response.members, hex);
    let (mut simple, mut message, fields) = changed.parts();
    message["member"] = members(std::slice::from_ref(&member), hex)[0].clone();
    let cluster = response.members.iter().flat_map(|other| {
        let name = if other.id == member.id { name } else { &other.name };
        other.peer_ur_ls.iter().map(move |url| format!("{name}={url}"))
    });
    let environment = format!(
        "\nETCD_NAME=\"{name}\"\nETCD_INITIAL_CLUSTER=\"{}\"\nETCD_INITIAL_ADVERTISE_PEER_URLS=\"{}\"\nETCD_INITIAL_CLUSTER_STATE=\"existing\"\n",
        cluster.collect::<Vec<_>>().join(","),
        member.peer_ur_ls.join(","),
    );
    simple.extend(environment.bytes());
    Output::new(simple, message, fields).with_protobuf(response)
}
