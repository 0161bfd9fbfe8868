//! `kontiki logs`

use std::{
    io::{self, Write as _},
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use api::log_search::{Item, Line};
use apiserver::endpoint::Query;
use clap::{Args, ValueEnum};
use futures::StreamExt as _;
use host::kubeconfig::{Api, Error};
use kontiki::program;

use crate::cluster::Cluster;

/// Idle timeout of the response stream. Longer than the server needs to query all nodes once.
const SILENCE_MAX: Duration = Duration::from_secs(180);
/// Number of existing lines that `--follow` prints without `--since` or `--tail`.
const FOLLOW_TAIL: usize = 10;
/// The built-in kinds that have logs, each with its short name and the path of its API.
const KINDS: [(&str, &str, &str); 8] = [
    ("pod", "po", "api/v1"),
    ("deployment", "deploy", "apis/apps/v1"),
    ("replicaset", "rs", "apis/apps/v1"),
    ("statefulset", "sts", "apis/apps/v1"),
    ("daemonset", "ds", "apis/apps/v1"),
    ("job", "job", "apis/batch/v1"),
    ("cronjob", "cj", "apis/batch/v1"),
    ("replicationcontroller", "rc", "api/v1"),
];

/// Search the logs of many pods, deleted ones included, merged by time
///
/// Queries all nodes. If any do not respond, they are listed and the exit code is 1. Requires permission to
/// get pods/log.
#[derive(Args)]
pub struct Logs {
    /// A pod, or a workload such as deployment/web, sts/db or cronjob/nightly, even if deleted [default: all
    /// pods]
    #[arg(value_name = "POD | KIND/NAME")]
    subject: Option<String>,
    /// Namespace [default: the context's namespace]
    #[arg(long, short, value_name = "NAME")]
    namespace: Option<String>,
    /// Search all namespaces
    #[arg(long, short = 'A', conflicts_with = "namespace")]
    all_namespaces: bool,
    /// Select pods by label, such as app=web
    #[arg(long, short = 'l', value_name = "SELECTOR")]
    selector: Option<String>,
    /// Only this container
    #[arg(long, short, value_name = "NAME")]
    container: Option<String>,
    /// Only lines newer than a duration, such as 2h, or an RFC 3339 timestamp
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    since: Option<String>,
    /// Only lines older than a duration or timestamp
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, conflicts_with = "follow")]
    until: Option<String>,
    /// Only lines that match a regular expression; prefix it with (?i) to ignore case
    #[arg(long, value_name = "REGEX", allow_hyphen_values = true)]
    grep: Option<String>,
    /// Show only the last N lines, at most 5000 [default: all, or 10 with --follow and without --since]
    #[arg(long, value_name = "N")]
    tail: Option<usize>,
    /// Stream new lines, including those of new pods
    #[arg(long, short)]
    follow: bool,
    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "text")]
    output: Format,
    #[command(flatten)]
    cluster: Cluster,
}

#[derive(Clone, Copy, ValueEnum)]
enum Format {
    /// Time, pod, container and text
    Text,
    /// Only the text
    Plain,
    /// A JSON object with the text and all metadata
    Json,
}

impl Logs {
    pub fn run(self) -> anyhow::Result<()> {
        program::block_on(Box::pin(self.search()))?
    }

    async fn search(self) -> anyhow::Result<()> {
        let api = self.cluster.connect().await?;
        let mut pieces = api.stream(&format!("/kontiki/v1/logs?{}", self.query(&api.namespace)?)).await?;
        let (mut pending, mut is_complete, mut unanswered) = (Vec::new(), false, 0);
        let mut awaits_line = self.tail != Some(0);
        while let Some(piece) = tokio::time::timeout(SILENCE_MAX, pieces.next())
            .await
            .context("timed out waiting for the server")?
        {
            pending.extend_from_slice(&piece?);
            let whole = pending.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
            let mut text = String::new();
            for item in api::json::trusted::Deserializer::from_slice(&pending[..whole]).into_iter::<Item>() {
                let item = item.context("cannot parse the server's response")?;
                is_complete = item == Item::Current;
                match item {
                    Item::Line(line) => text += &self.format(&line)?,
                    Item::Unanswered { node, reason } => {
                        unanswered += 1;
                        eprintln!(
                            "kontiki: node {} did not respond: {}",
                            escape_for_terminal(&node),
                            escape_for_terminal(&reason)
                        );
                    }
                    Item::Error { message } => bail!("{}", escape_for_terminal(&message)),
                    Item::Truncated | Item::Current => {}
                }
            }
            pending.drain(..whole);
            awaits_line &= text.is_empty();
            if is_complete && unanswered == 0 && awaits_line {
                self.report_no_lines(&api).await?;
                awaits_line = false;
            }
            match io::stdout().write_all(text.as_bytes()) {
                // The process that reads stdout has exited, as with `kontiki logs | head`.
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
                written => written?,
            }
        }
        ensure!(
            is_complete && !self.follow,
            "the server closed the search: it is shutting down, or permission to read logs was revoked"
        );
        ensure!(unanswered == 0, "logs from {unanswered} of the nodes are missing");
        Ok(())
    }

    /// Explains an empty result for a pod or workload. Fails if it does not exist, unless `--follow` waits for
    /// it. A deleted one can still have logs, so this cannot be checked before the search.
    async fn report_no_lines(&self, api: &Api) -> anyhow::Result<()> {
        let Some(subject) = &self.subject else { return Ok(()) };
        let namespace = self.namespace.as_deref().unwrap_or(api.namespace.as_str());
        // Other errors are ignored, because a user who may read logs may be unable to get the workload.
        if !self.all_namespaces
            && !self.follow
            && let Some(path) = object_path(namespace, subject)
            && let Err(Error::Status(status)) = api.stream(&path).await
            && status.code == 404
        {
            bail!("{subject} does not exist in namespace {namespace}, and no retained log lines match");
        }
        eprintln!("kontiki: no log lines of {subject} match");
        Ok(())
    }

    fn query(&self, namespace_of_context: &str) -> anyhow::Result<String> {
        let mut query = Query::parse("");
        if !self.all_namespaces {
            query.push("namespace", self.namespace.as_deref().unwrap_or(namespace_of_context));
        }
        if let Some(subject) = &self.subject {
            let (kind, name) = subject.split_once('/').unwrap_or(("pod", subject.as_str()));
            ensure!(!name.is_empty(), "{subject:?} lacks a name");
            match singular(kind).as_str() {
                "pod" => query.push("pod", name),
                "svc" | "service" => bail!("for a Service, specify its selector with -l"),
                kind => query.push("workload", format!("{kind}/{name}")),
            }
        }
        let tail = self.tail.or((self.follow && self.since.is_none()).then_some(FOLLOW_TAIL));
        for (name, value) in [
            ("selector", self.selector.clone()),
            ("container", self.container.clone()),
            ("since", self.since.clone()),
            ("until", self.until.clone()),
            ("grep", self.grep.clone()),
            ("tail", tail.map(|lines| lines.to_string())),
            ("follow", self.follow.then(|| "true".to_owned())),
        ] {
            if let Some(value) = value {
                query.push(name, value);
            }
        }
        Ok(query.encode())
    }

    fn format(&self, line: &Line) -> anyhow::Result<String> {
        let Line { time, namespace, pod, container, text, .. } = line;
        let text = text.strip_suffix('\r').unwrap_or(text.as_str());
        let rendered = match self.output {
            Format::Plain => text.to_owned(),
            Format::Text if self.all_namespaces => format!("{time:.3} {namespace}/{pod} {container} {text}"),
            Format::Text => format!("{time:.3} {pod} {container} {text}"),
            Format::Json => serde_json::to_string(line)?,
        };
        Ok(escape_for_terminal(&rendered) + "\n")
    }
}

/// Resolves a kubectl short name or plural to a lowercase kind. Other names are treated as kinds.
fn singular(name: &str) -> String {
    let name = name.split('.').next().unwrap_or(name).to_lowercase();
    let known =
        KINDS.into_iter().find(|(kind, short, _)| name == *short || name.strip_suffix('s') == Some(*kind));
    known.map_or(name, |(kind, ..)| kind.to_owned())
}

/// Returns the API path of a pod or workload, if its kind is built in.
fn object_path(namespace: &str, subject: &str) -> Option<String> {
    let (kind, name) = subject.split_once('/').unwrap_or(("pod", subject));
    let kind = singular(kind);
    let (_, _, root) = KINDS.into_iter().find(|(known, ..)| kind == *known)?;
    Some(format!("/{root}/namespaces/{namespace}/{kind}s/{name}"))
}

/// Escapes control characters and bidirectional overrides in JSON style, so that untrusted text is safe to
/// print on a terminal.
pub fn escape_for_terminal(text: &str) -> String {
    let mut rendered = String::with_capacity(text.len());
    for letter in text.chars() {
        let turns = matches!(letter, '\u{202A}'..='\u{202E}' | '\u{2066}'..='\u{2069}');
        if turns || (letter.is_control() && letter != '\t') {
            rendered += &format!("\\u{:04x}", u32::from(letter));
        } else {
            rendered.push(letter);
        }
    }
    rendered
}
