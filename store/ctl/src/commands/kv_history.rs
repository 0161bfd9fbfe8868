//! `diff`, `undelete` and `get --at`. These read old revisions through Kontiki's `History` service
//! and have no etcd equivalent.

use std::io::Write;

use async_recursion::async_recursion as boxed;
use proto::etcd::etcdserverpb::{RangeRequest, RangeResponse};
use proto::store as pb;
use proto::store::history_client::HistoryClient;
use serde_json::json;
use store::clock::now_unix_ms;
use store::history::PointInTime;
use store::limits::RECORD_BYTES_MAX;

use super::GlobalFlags;
use super::key_flags::KeyFlags;
use super::point_in_time;
use crate::Error;
use crate::connection::ConnectionFlags;
use crate::go_strings::hex_escaped;
use crate::output::fields::Fields;
use crate::output::{Output, key_value};

/// Compare revisions and restore deleted keys.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// Compare keys at two revisions or times: + added, - removed, ~ changed
    Diff {
        #[command(flatten)]
        global: GlobalFlags,
        #[command(flatten)]
        keys: KeyFlags,
        /// A revision, a timestamp (2026-11-21T03:00:00Z) or a relative time (-10m).
        #[arg(long, allow_hyphen_values = true)]
        from: String,
        /// End of the comparison, in the same format as --from. [default: now]
        #[arg(long, allow_hyphen_values = true, default_value = "0")]
        to: String,
    },
    /// Restore deleted keys, or keys as they were at a revision or time
    Undelete {
        #[command(flatten)]
        global: GlobalFlags,
        #[command(flatten)]
        keys: KeyFlags,
        /// The revision or time to restore. [default: each key as it was before its deletion]
        #[arg(long, allow_hyphen_values = true)]
        at: Option<String>,
        /// Overwrite keys that have newer values.
        #[arg(long)]
        force: bool,
    },
}

fn parse_point_in_time(text: &str) -> Result<PointInTime, Error> {
    point_in_time::parse(text, now_unix_ms()).map_err(Error::Usage)
}

/// Converts a point in time to its API message, where `None` means the latest revision.
fn message(moment: PointInTime) -> Option<pb::Moment> {
    use pb::moment::Moment as Sent;
    match moment {
        PointInTime::Revision(0) => None,
        PointInTime::Revision(revision) => Some(pb::Moment { moment: Some(Sent::Revision(revision)) }),
        PointInTime::UnixMs(time) => Some(pb::Moment { moment: Some(Sent::UnixMs(time)) }),
    }
}

/// Runs a command.
#[boxed]
pub async fn run(command: Command, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    match command {
        Command::Diff { global, keys, from, to } => diff(&global, &keys, &from, &to, out).await,
        Command::Undelete { global, keys, at, force } => {
            let (key, range_end) = keys.range_to_change()?;
            let at = at.as_deref().map(parse_point_in_time).transpose()?.map(|at| {
                message(at).unwrap_or(pb::Moment { moment: Some(pb::moment::Moment::Revision(0)) })
            });
            let mut client = HistoryClient::new(global.connection.connect_without_timeout().await?);
            let done = client.undelete(pb::UndeleteRequest { key, range_end, at, force }).await?.into_inner();
            global.print(&undelete_output(done), out)
        }
    }
}

/// Reads keys at a user-supplied revision or time.
pub async fn range_at(
    connection: &ConnectionFlags,
    range: RangeRequest,
    at: &str,
) -> Result<RangeResponse, Error> {
    let request = pb::RangeAtRequest { at: message(parse_point_in_time(at)?), range: Some(range) };
    let member = connection.connect().await?;
    let mut client = HistoryClient::new(member).max_decoding_message_size(connection.response_bytes_max());
    Ok(client.range(request).await?.into_inner())
}

fn undelete_output(done: pb::UndeleteResponse) -> Output {
    let pb::UndeleteResponse { keys, transactions, revision } = done;
    let simple = format!("{keys} keys restored in {transactions} transactions, revision {revision}\n");
    let message = json!({ "keys": keys, "transactions": transactions, "revision": revision });
    let mut fields = Fields::none(false);
    fields.value("Keys", keys);
    fields.value("Transactions", transactions);
    fields.value("Revision", revision);
    Output::new(simple, message, fields).with_protobuf(&done)
}

async fn diff(
    global: &GlobalFlags,
    keys: &KeyFlags,
    from: &str,
    to: &str,
    out: &mut (dyn Write + Send),
) -> Result<(), Error> {
    let (key, range_end) = keys.range()?;
    let request = pb::DiffRequest {
        key,
        range_end,
        from: message(parse_point_in_time(from)?),
        to: message(parse_point_in_time(to)?),
    };
    let member = global.connection.connect().await?;
    let mut client = HistoryClient::new(member).max_decoding_message_size(4 * RECORD_BYTES_MAX);
    let mut stream = client.diff(request).await?.into_inner();
    while let Some(piece) = stream.message().await? {
        // Print each difference immediately, because the full diff may not fit in memory.
        for difference in piece.differences {
            global.print(&format_difference(difference, global.hex), out)?;
        }
    }
    Ok(())
}

/// Formats one changed key with its old and new values.
fn format_difference(difference: pb::Difference, hex: bool) -> Output {
    let pb::Difference { before, after } = &difference;
    let (mut simple, mut message, mut fields) = (Vec::new(), json!({}), Fields::none(hex));
    let mut line = |mark: &str, bytes: &[u8]| {
        simple.extend_from_slice(mark.as_bytes());
        match hex {
            true => simple.extend_from_slice(hex_escaped(bytes).as_bytes()),
            false => simple.extend_from_slice(bytes),
        }
        simple.push(b'\n');
    };
    let mark = match (before, after) {
        (None, _) => "+ ",
        (Some(_), None) => "- ",
        (Some(_), Some(_)) => "~ ",
    };
    if let Some(either) = before.as_ref().or(after.as_ref()) {
        line(mark, &either.key);
    }
    for (mark, name, title, side) in [("  < ", "before", "Before", before), ("  > ", "after", "After", after)]
    {
        if let Some(side) = side {
            line(mark, &side.value);
            message[name] = key_value(side);
            fields.key_value(title, side);
        }
    }
    fields.gap();
    Output::new(simple, message, fields)
        .with_protobuf(&pb::DiffResponse { differences: vec![difference], ..Default::default() })
}
