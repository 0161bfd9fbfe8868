//! `watch`: prints the events of one watch. With `-i`, reads several watches from standard input and runs
//! them on one stream.
//!
//! ```text
//! watch KEY [RANGE_END] [flags] [-- COMMAND]    starts a watch; the flags are those of the command line
//! progress                                      asks up to which revision the watches have received all events
//! ```

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::Write;
use std::process::Stdio;

use clap::Parser;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::watch_request::RequestUnion;
use proto::etcd::mvccpb;
use store::limits::RECORD_BYTES_MAX;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Streaming};

use super::GlobalFlags;
use super::key_flags::KeyFlags;
use crate::Error;
use crate::connection::ConnectionFlags;
use crate::go_strings::{quoted, split_words};
use crate::limits::RETRY;
use crate::output::kv_responses;

/// The capacity of the request queue. One is enough because requests are entered sequentially.
const REQUESTS_QUEUED_MAX: usize = 1;

/// The flags of `watch`.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Watch {
    #[command(flatten)]
    flags: WatchFlags,
    /// Read commands from standard input: `watch KEY ...` starts a watch, `progress` requests a progress
    /// notification.
    #[arg(short = 'i', long, conflicts_with_all = ["key", "command"])]
    interactive: bool,
}

/// What to watch, and what to run for each event.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
struct WatchFlags {
    #[command(flatten)]
    keys: KeyFlags,
    /// Revision to start watching from. [default: the next revision]
    #[arg(long, default_value_t = 0)]
    rev: i64,
    /// Also print the previous value.
    #[arg(long)]
    prev_kv: bool,
    /// Request periodic progress notifications.
    #[arg(long)]
    progress_notify: bool,
    /// Command to run for each change, with ETCD_WATCH_REVISION, _EVENT_TYPE, _KEY and _VALUE set in its
    /// environment.
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// A line of standard input.
#[derive(Parser)]
#[command(no_binary_name = true, disable_help_subcommand = true)]
enum InputLine {
    Watch(WatchFlags),
    Progress,
}

/// A gRPC watch stream, which can carry many watches.
pub struct Stream {
    requests: mpsc::Sender<pb::WatchRequest>,
    pub responses: Streaming<pb::WatchResponse>,
}

/// Runs the command until it is interrupted, the store cancels the watch, or the input ends.
pub async fn run(
    global: &GlobalFlags,
    watch: Watch,
    input: &mut (dyn AsyncBufRead + Send + Unpin),
    out: &mut (dyn Write + Send),
) -> Result<(), Error> {
    let environment = KeysInEnvironment::read();
    if watch.interactive {
        return interactive(global, &environment, input, out).await;
    }
    let (mut flags, mut started) = (watch.flags, false);
    let mut global = GlobalFlags { connection: global.connection.resolved().await?, ..global.clone() };
    let mut backoff = RETRY.backoff();
    loop {
        match follow(&global, &environment, &mut flags, &mut started, out).await {
            Err(error) if started && error.is_unreachable() => {
                tracing::info!(from = flags.rev, %error, "watch disconnected; trying the next endpoint");
                global.connection.try_next_endpoint();
                backoff.wait().await;
            }
            ended => return ended,
        }
    }
}

/// Prints the events from one member, updating `flags` with the revision to resume from.
async fn follow(
    global: &GlobalFlags,
    environment: &KeysInEnvironment,
    flags: &mut WatchFlags,
    started: &mut bool,
    out: &mut (dyn Write + Send),
) -> Result<(), Error> {
    let mut stream = Stream::open(&global.connection, flags.request(environment, 0)?).await?;
    while let Some(response) = stream.responses.message().await? {
        if response.canceled {
            writeln!(std::io::stderr(), "{}", cancel_reason(&response))?;
            return Err(Error::Canceled("watch is canceled by the server".to_owned()));
        }
        print_events(global, flags, &response, out).await?;
        *started = true;
        let newest = response.events.last().and_then(|event| event.kv.as_ref()).map(|kv| kv.mod_revision);
        match (newest, &response.header) {
            (Some(revision), _) => flags.rev = revision + 1,
            // For a watch that starts at a past revision, do not advance the resume revision on the creation
            // response, because the past events arrive after it.
            (None, Some(header)) if !response.created || flags.rev == 0 => {
                flags.rev = flags.rev.max(header.revision + 1);
            }
            (None, _) => {}
        }
    }
    Err(tonic::Status::unavailable("the member closed the watch stream").into())
}

/// Reads watch commands from standard input, and keeps running if a watch is canceled. As in etcdctl, EOF is
/// an error.
async fn interactive(
    global: &GlobalFlags,
    environment: &KeysInEnvironment,
    input: &mut (dyn AsyncBufRead + Send + Unpin),
    out: &mut (dyn Write + Send),
) -> Result<(), Error> {
    let mut lines = input.take(RECORD_BYTES_MAX as u64).lines();
    let mut watches: BTreeMap<i64, WatchFlags> = BTreeMap::new();
    // Watch IDs start at 1, because 0 asks the server to choose an ID.
    let mut id = 0;
    let mut stream: Option<Stream> = None;
    loop {
        let line = tokio::select! {
            response = next_response(&mut stream) => {
                let response = response?;
                match watches.get(&response.watch_id) {
                    _ if response.canceled => {
                        writeln!(std::io::stderr(), "{}", cancel_reason(&response))?;
                        watches.remove(&response.watch_id);
                    }
                    Some(flags) => print_events(global, flags, &response, out).await?,
                    // A `progress` response applies to all watches and matches no watch ID.
                    None => print_progress(&response, out)?,
                }
                continue;
            }
            line = lines.next_line() => line?,
        };
        let Some(line) = line else {
            return Err(Error::Input("error reading watch request line: EOF".to_owned()));
        };
        let parsed = match parse(&line) {
            Ok(parsed) => parsed,
            Err(why) => {
                writeln!(std::io::stderr(), "Invalid command: {line} ({why})")?;
                continue;
            }
        };
        let request = match parsed {
            InputLine::Progress => RequestUnion::ProgressRequest(pb::WatchProgressRequest {}),
            InputLine::Watch(flags) => {
                id += 1;
                let request = flags.request(environment, id)?;
                watches.insert(id, flags);
                request
            }
        };
        match (&stream, request) {
            (Some(stream), request) => stream.send(request).await?,
            (None, RequestUnion::ProgressRequest(_)) => {
                writeln!(std::io::stderr(), "Invalid command: {line} (nothing is watched yet)")?;
            }
            (None, request) => stream = Some(Stream::open(&global.connection, request).await?),
        }
    }
}

/// Waits for the next response. Never completes if no stream is open yet.
async fn next_response(stream: &mut Option<Stream>) -> Result<pb::WatchResponse, Error> {
    match stream {
        Some(stream) => {
            let response = stream.responses.message().await?;
            response.ok_or_else(|| Error::Canceled("watch is canceled by the server".to_owned()))
        }
        None => std::future::pending().await,
    }
}

fn parse(line: &str) -> Result<InputLine, String> {
    let words = split_words(line).ok_or("a quote is not closed")?;
    if words.is_empty() {
        return Err("watch and progress supported".to_owned());
    }
    // Keep only the first line of clap's error. The rest is usage text.
    InputLine::try_parse_from(words).map_err(|error| {
        let text = error.to_string();
        text.lines().next().unwrap_or_default().trim_start_matches("error: ").to_owned()
    })
}

impl Stream {
    /// Opens a watch stream with its first request already queued, because some servers do not respond until
    /// they have received a request.
    pub async fn open(connection: &ConnectionFlags, first: RequestUnion) -> Result<Self, Error> {
        let (requests, queue) = mpsc::channel(REQUESTS_QUEUED_MAX);
        requests.send(connection.within_size_limit(message(first))?).await.map_err(|_| not_sent())?;
        let mut queue = Request::new(ReceiverStream::new(queue));
        // Require a leader, so that a partitioned member cancels the watch instead of going silent.
        queue.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        let responses = connection.watch_client().await?.watch(queue).await?.into_inner();
        Ok(Self { requests, responses })
    }

    async fn send(&self, request: RequestUnion) -> Result<(), Error> {
        self.requests.send(message(request)).await.map_err(|_| not_sent())
    }
}

fn message(request: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(request) }
}

fn not_sent() -> Error {
    Error::Failed("failed to send the watch request".to_owned())
}

impl WatchFlags {
    fn request(&self, environment: &KeysInEnvironment, watch_id: i64) -> Result<RequestUnion, Error> {
        let (key, range_end) = environment.or_flags(&self.keys)?.range()?;
        Ok(RequestUnion::CreateRequest(pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: self.rev,
            prev_kv: self.prev_kv,
            progress_notify: self.progress_notify,
            watch_id,
            ..Default::default()
        }))
    }

    /// Runs the user's command for each event.
    async fn run_program(&self, response: &pb::WatchResponse) -> Result<(), Error> {
        let Some((program, arguments)) = self.command.split_first() else { return Ok(()) };
        let revision = response.header.map_or(0, |header| header.revision);
        for event in &response.events {
            let mvccpb::KeyValue { key, value, .. } = event.kv.clone().unwrap_or_default();
            let (_, kind) = kv_responses::kind(event);
            // Do not let the child consume stdin, which may contain more watch commands.
            let status = tokio::process::Command::new(program)
                .args(arguments)
                .stdin(Stdio::null())
                .env("ETCD_WATCH_REVISION", revision.to_string())
                .env("ETCD_WATCH_EVENT_TYPE", quoted(kind.as_bytes()))
                .env("ETCD_WATCH_KEY", quoted(&key))
                .env("ETCD_WATCH_VALUE", quoted(&value))
                .kill_on_drop(true)
                .status()
                .await?;
            if !status.success() {
                return Err(Error::Failed(format!("command {} error ({status})", program.display())));
            }
        }
        Ok(())
    }
}

/// The keys from `ETCDCTL_WATCH_KEY` and `ETCDCTL_WATCH_RANGE_END`, as in etcdctl.
struct KeysInEnvironment {
    key: Option<String>,
    range_end: Option<String>,
}

impl KeysInEnvironment {
    fn read() -> Self {
        let value = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        Self { key: value("ETCDCTL_WATCH_KEY"), range_end: value("ETCDCTL_WATCH_RANGE_END") }
    }

    /// Returns the keys from the environment, or else from the command line. Fails if both are set.
    fn or_flags(&self, keys: &KeyFlags) -> Result<KeyFlags, Error> {
        match (&self.key, &self.range_end) {
            (None, None) => Ok(keys.clone()),
            (None, Some(end)) => Err(Error::Usage(format!(
                "ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={end:?}"
            ))),
            (Some(_), _) if keys.key.is_some() => {
                Err(Error::Usage("bad number of arguments (found conflicting environment key)".to_owned()))
            }
            (key, end) => Ok(KeyFlags { key: key.clone(), range_end: end.clone(), ..keys.clone() }),
        }
    }
}

async fn print_events(
    global: &GlobalFlags,
    flags: &WatchFlags,
    response: &pb::WatchResponse,
    out: &mut (dyn Write + Send),
) -> Result<(), Error> {
    if response.created {
        return Ok(());
    }
    if response.events.is_empty() {
        print_progress(response, out)?;
    }
    global.print(&kv_responses::watch(response, global.style()), out)?;
    out.flush()?;
    flags.run_program(response).await
}

fn print_progress(response: &pb::WatchResponse, out: &mut (dyn Write + Send)) -> Result<(), Error> {
    let revision = response.header.map_or(0, |header| header.revision);
    writeln!(out, "progress notify: {revision}")?;
    Ok(out.flush()?)
}

/// Formats the reason for a server-side watch cancellation.
fn cancel_reason(response: &pb::WatchResponse) -> String {
    match response.compact_revision {
        0 => format!("watch was canceled ({})", response.cancel_reason),
        oldest => format!(
            "watch was canceled (etcdserver: mvcc: required revision has been compacted): the oldest is {oldest}"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(key: Option<&str>) -> KeyFlags {
        KeyFlags { key: key.map(str::to_owned), range_end: None, prefix: false, from_key: false }
    }

    #[test]
    fn the_environment_may_name_the_keys() {
        let named = |key: Option<&str>, range_end: Option<&str>| KeysInEnvironment {
            key: key.map(str::to_owned),
            range_end: range_end.map(str::to_owned),
        };
        let found = named(Some("a"), Some("c")).or_flags(&keys(None)).unwrap().range().unwrap();
        assert_eq!(found, ("a".into(), "c".into()));
        let found = named(None, None).or_flags(&keys(Some("k"))).unwrap();
        assert_eq!(found.key.as_deref(), Some("k"));
        for (environment, key, why) in [
            (named(Some("a"), None), Some("k"), "conflicting environment key"),
            (named(None, Some("c")), Some("k"), "ETCDCTL_WATCH_KEY is empty"),
        ] {
            let error = environment.or_flags(&keys(key)).map(drop).unwrap_err();
            assert!(error.to_string().contains(why), "{error}");
            assert_eq!(error.exit_code(), 128);
        }
    }

    #[test]
    fn lines_are_read_as_arguments_are() {
        let Ok(InputLine::Watch(flags)) = parse("watch 'a b' --rev 3 --prev-kv -- sh -c 'echo x'") else {
            panic!("not a watch")
        };
        assert_eq!((flags.keys.key.as_deref(), flags.rev, flags.prev_kv), (Some("a b"), 3, true));
        assert_eq!(flags.command, ["sh", "-c", "echo x"]);
        assert!(matches!(parse("progress"), Ok(InputLine::Progress)));
        for (line, why) in [
            ("", "watch and progress supported"),
            ("get a", "unrecognized subcommand 'get'"),
            ("watch 'a", "a quote is not closed"),
            ("watch a b --prefix", "cannot be used with"),
        ] {
            let found = parse(line).map(drop).unwrap_err();
            assert!(found.contains(why), "{line}: {found}");
        }
    }
}
