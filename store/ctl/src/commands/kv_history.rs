//! `kv diff`, `kv undelete` and `kv get --at`, which read old revisions. etcd has no such commands: they call the
//! service `History` of our members.

use std::io::Write;

use async_recursion::async_recursion as boxed;
use proto::etcd::etcdserverpb::{RangeRequest, RangeResponse};
use proto::store as pb;
use proto::store::history_client::HistoryClient;
use serde_json::json;
use store::clock::now_unix_ms;
use store::history::Moment;
use store::limits::RECORD_BYTES_MAX;

use super::GlobalFlags;
use super::key_flags::KeyFlags;
use super::point_in_time;
use crate::Error;
use crate::connection::ConnectionFlags;
use crate::go_strings::hex_escaped;
use crate::output::fields::Fields;
use crate::output::{Answer, key_value};

/// Compare moments and take back deletions.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// Compare keys at two revisions or times: + added, - removed, ~ changed
    Diff {
        #[command(flatten)]
        global: GlobalFlags,
        #[command(flatten)]
        keys: KeyFlags,
        /// A revision, a time (2026-11-21T03:00:00Z) or some time ago (-10m).
        #[arg(long, allow_hyphen_values = true)]
        from: String,
        /// Like --from. [default: now]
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
        /// Overwrite keys that were written since.
        #[arg(long)]
        force: bool,
    },
}

fn moment(text: &str) -> Result<Moment, Error> {
    point_in_time::parse(text, now_unix_ms()).map_err(Error::Usage)
}

/// As the API has it, where the newest revision is the default.
fn message(moment: Moment) -> Option<pb::Moment> {
    use pb::moment::Moment as Sent;
    match moment {
        Moment::Revision(0) => None,
        Moment::Revision(revision) => Some(pb::Moment { moment: Some(Sent::Revision(revision)) }),
        Moment::UnixMs(time) => Some(pb::Moment { moment: Some(Sent::UnixMs(time)) }),
    }
}

/// Runs a command.
#[boxed]
pub async fn run(command: Command, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    match command {
        Command::Diff { global, keys, from, to } => diff(&global, &keys, &from, &to, out).await,
        Command::Undelete { global, keys, at, force } => {
            let (key, range_end) = keys.range_to_change()?;
            let at = at.as_deref().map(moment).transpose()?.map(|at| {
                message(at).unwrap_or(pb::Moment { moment: Some(pb::moment::Moment::Revision(0)) })
            });
            let mut client = HistoryClient::new(global.connection.connect_without_timeout().await?);
            let done = client.undelete(pb::UndeleteRequest { key, range_end, at, force }).await?.into_inner();
            global.print(&undeleted(done), out)
        }
    }
}

/// Reads keys as they were at a revision or a time that a user has typed.
pub async fn range_at(
    connection: &ConnectionFlags,
    range: RangeRequest,
    at: &str,
) -> Result<RangeResponse, Error> {
    let request = pb::RangeAtRequest { at: message(moment(at)?), range: Some(range) };
    let member = connection.connect().await?;
    let mut client = HistoryClient::new(member).max_decoding_message_size(connection.answer_bytes_max());
    Ok(client.range(request).await?.into_inner())
}

fn undeleted(done: pb::UndeleteResponse) -> Answer {
    let pb::UndeleteResponse { keys, transactions, revision } = done;
    let simple = format!("{keys} keys brought back in {transactions} transactions, revision {revision}\n");
    let message = json!({ "keys": keys, "transactions": transactions, "revision": revision });
    let mut fields = Fields::none(false);
    fields.value("Keys", keys);
    fields.value("Transactions", transactions);
    fields.value("Revision", revision);
    Answer::new(simple, message, fields).sent(&done)
}

async fn diff(
    global: &GlobalFlags,
    keys: &KeyFlags,
    from: &str,
    to: &str,
    out: &mut (dyn Write + Send),
) -> Result<(), Error> {
    let (key, range_end) = keys.range()?;
    let request = pb::DiffRequest { key, range_end, from: message(moment(from)?), to: message(moment(to)?) };
    let member = global.connection.connect().await?;
    let mut client = HistoryClient::new(member).max_decoding_message_size(4 * RECORD_BYTES_MAX);
    let mut stream = client.diff(request).await?.into_inner();
    while let Some(piece) = stream.message().await? {
        // Each difference is printed by itself, because all of them may be more than memory holds.
        for difference in piece.differences {
            global.print(&differing(difference, global.hex), out)?;
        }
    }
    Ok(())
}

/// One key that differs, with its value on both sides.
fn differing(difference: pb::Difference, hex: bool) -> Answer {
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
    Answer::new(simple, message, fields)
        .sent(&pb::DiffResponse { differences: vec![difference], ..Default::default() })
}
