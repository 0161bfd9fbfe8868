//! `kontiki history`, `diff`, `undelete` and `rollback`

use ::history::wire::{self, Action, Fields, Object, Report, Verb};
use anyhow::{Context as _, bail, ensure};
use apiserver::endpoint::Query;
use clap::Args;
use host::kubeconfig::{self, Api};
use http::Method;
use kontiki::program;
use serde::de::DeserializeOwned;
use serde_json::Value;
use store_ctl::Table;

use crate::{cluster::Cluster, output::Output};

/// Arguments that select objects.
#[derive(Args)]
struct Selection {
    /// TYPE/NAME or TYPE, as for kubectl: deployment/web, cm, namespace/shop, widgets.example.com/one
    #[arg(value_name = "TYPE[/NAME]")]
    object: Option<String>,
    /// Namespace [default: the context's namespace if TYPE is given, otherwise all]
    #[arg(short, long, value_name = "NAME")]
    namespace: Option<String>,
    #[command(flatten)]
    cluster: Cluster,
}

/// List who changed what, and when.
///
/// Shows the writes to an object, a kind, a namespace or the cluster, newest first, each with its
/// authenticated user and changed fields. Only objects for which you have read permission and the `history`
/// verb are shown. TIME is an age (-10m, -2h, -1d), an RFC 3339 timestamp, or a revision.
#[derive(Args)]
#[command(after_help = "Examples:\n  kontiki history deployment/web\n  kontiki history -n shop --from -1h")]
pub struct History {
    #[command(flatten)]
    selection: Selection,
    /// With a TYPE: search all namespaces
    #[arg(short = 'A', long, conflicts_with = "namespace")]
    all_namespaces: bool,
    /// Only writes after this point in time
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    from: Option<String>,
    /// Only writes up to this point in time
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    to: Option<String>,
    /// Maximum number of writes to show
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Also show status changes, and writes by controllers to the objects they own
    #[arg(long)]
    all: bool,
    /// Permanently erase the old values of one Secret. Authors and timestamps are retained
    #[arg(long, requires = "object", conflicts_with_all = ["from", "to", "all", "all_namespaces"])]
    purge: bool,
    #[command(flatten)]
    output: Output,
}

/// Show the differences between two points in time.
///
/// Omits status, leases, events and controller-owned objects. TIME is an age (-10m, -2h, -1d), an RFC 3339
/// timestamp, or a revision.
#[derive(Args)]
#[command(after_help = "Examples:\n  kontiki diff --from -1h\n  kontiki diff --from -2h --to -1h -n shop")]
pub struct Diff {
    #[command(flatten)]
    selection: Selection,
    /// With a TYPE: search all namespaces
    #[arg(short = 'A', long, conflicts_with = "namespace")]
    all_namespaces: bool,
    /// Start of the comparison
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    from: String,
    /// End of the comparison [default: now]
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    to: Option<String>,
    /// Also show status and controller-owned objects
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    output: Output,
}

/// Restore a deleted object, or a namespace with its contents.
///
/// Creates missing objects with your permissions, subject to admission. Existing objects are not changed, and
/// controller-owned objects are left to their controllers. A PersistentVolumeClaim is rebound to its volume
/// if that still exists, and a CustomResourceDefinition is restored with its custom resources.
#[derive(Args)]
#[command(
    after_help = "Examples:\n  kontiki undelete namespace/shop --dry-run\n  kontiki undelete configmap/settings -n shop\n  kontiki undelete -n shop --to -10m"
)]
pub struct Undelete {
    #[command(flatten)]
    selection: Selection,
    /// Point in time to restore: an age (-10m), an RFC 3339 timestamp, or a revision [default: just before
    /// the last deletion]
    #[arg(long, visible_alias = "at", value_name = "TIME", allow_hyphen_values = true)]
    to: Option<String>,
    /// Only show what would be done
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: Output,
}

/// Roll back an object or a namespace to a point in time.
///
/// Updates changed objects and creates missing ones with your permissions, subject to admission.
/// Controller-owned objects are left to their controllers, and volume data is not affected.
#[derive(Args)]
#[command(
    after_help = "Examples:\n  kontiki rollback deployment/web\n  kontiki rollback namespace/shop --to -1h --dry-run"
)]
pub struct Rollback {
    #[command(flatten)]
    selection: Selection,
    /// Point in time to roll back to: an age (-10m), an RFC 3339 timestamp, or a revision [default: before
    /// the object's last change]
    #[arg(long, visible_alias = "at", value_name = "TIME", allow_hyphen_values = true)]
    to: Option<String>,
    /// Roll back to just before this revision, as listed by `kontiki history`
    #[arg(long, value_name = "REVISION", conflicts_with = "to")]
    before: Option<u64>,
    /// Abort if an affected object was changed after this revision, which a dry run prints
    #[arg(long, value_name = "REVISION")]
    unchanged_since: Option<u64>,
    /// Also delete objects created since then, except PersistentVolumeClaims and their owners
    #[arg(long)]
    prune: bool,
    /// Only show what would be done
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: Output,
}

impl Selection {
    /// Connects to the API server and encodes the selected objects as a history query. `namespace/NAME`
    /// selects the namespace and its contents.
    async fn open(&self, all_namespaces: bool) -> anyhow::Result<(Api, Query)> {
        let api = Box::pin(self.cluster.connect()).await?;
        let mut query = Query::default();
        let object = self.object.as_deref().unwrap_or_default();
        match object.split_once('/').unwrap_or((object, "")) {
            (kind, name) if object.contains('/') && (kind.is_empty() || name.is_empty()) => {
                bail!("expected TYPE/NAME, such as deployment/web, got {object:?}")
            }
            ("", _) => query.push("namespace", self.namespace.clone().unwrap_or_default()),
            ("ns" | "namespace" | "namespaces", name) if !name.is_empty() => query.push("namespace", name),
            (kind, name) => {
                query.push("resource", kind);
                query.push("name", name);
                if !all_namespaces {
                    query.push("namespace", self.namespace.as_deref().unwrap_or(&api.namespace));
                }
            }
        }
        Ok((api, query))
    }
}

impl History {
    pub fn run(self) -> anyhow::Result<()> {
        program::block_on(Box::pin(self.show()))?
    }

    async fn show(&self) -> anyhow::Result<()> {
        let (api, mut query) = self.selection.open(self.all_namespaces).await?;
        if self.purge {
            let done: wire::Purged = call_endpoint(&api, Method::POST, "purge", &query).await?;
            if self.output.is_json() {
                return print_json(&done);
            }
            println!("Old values erased: {}", done.purged);
            if let count @ 1.. = done.differing_copies {
                println!("Work objects with a different value: {count}. Purge again after they are updated.");
            }
            return Ok(());
        }
        add(&mut query, &[("from", &self.from), ("to", &self.to)], &[("all", self.all)]);
        let limit = usize::try_from(self.limit)?;
        let (mut entries, mut before) = (Vec::new(), None);
        let (oldest, gaps) = loop {
            let mut query = query.clone();
            query.push("limit", (limit - entries.len()).to_string());
            add(&mut query, &[("before", &before)], &[]);
            let page: wire::History = call_endpoint(&api, Method::GET, "history", &query).await?;
            entries.extend(page.items);
            before = page.next.map(|revision| revision.to_string());
            if before.is_none() || entries.len() >= limit {
                break (page.oldest, page.gaps);
            }
        };
        if self.output.is_json() {
            gaps.iter().for_each(|gap| eprintln!("{gap}"));
            return print_json(&entries);
        }
        if entries.is_empty() {
            gaps.iter().for_each(print_line);
            match gaps.is_empty() {
                true => println!("No changes visible to you. History is retained since {oldest:.0}."),
                false => println!("The retained history has no entries visible to you."),
            }
            return Ok(());
        }
        let user = |entry: &wire::Entry| match (entry.user.as_str(), entry.impersonator.as_str()) {
            ("", _) => "(unknown)".to_owned(),
            (user, "") => user.to_owned(),
            // The built-in controllers impersonate their service accounts.
            (user, impersonator) if impersonator.starts_with("system:") && user.starts_with("system:") => {
                user.to_owned()
            }
            (user, impersonator) => format!("{impersonator} as {user}"),
        };
        let mut table = Table::new(&["REVISION", "TIME", "USER", "CHANGE"]);
        for entry in &entries {
            let (time, what) = (format!("{:.0}", entry.time), describe_change(entry.action, &entry.object));
            table.row(&[&entry.revision, &time, &user(entry), &what]);
        }
        let lines = table.lines();
        print_line(&lines[0]);
        for (row, entry) in lines[1..].iter().zip(&entries) {
            print_line(row);
            print_details(&entry.fields, entry.note.as_deref());
        }
        gaps.iter().for_each(print_line);
        if before.is_some() {
            println!("There may be older entries: raise --limit.");
        }
        Ok(())
    }
}

impl Diff {
    pub fn run(self) -> anyhow::Result<()> {
        program::block_on(Box::pin(self.show()))?
    }

    async fn show(&self) -> anyhow::Result<()> {
        let (api, mut query) = self.selection.open(self.all_namespaces).await?;
        query.push("from", self.from.as_str());
        add(&mut query, &[("to", &self.to)], &[("all", self.all)]);
        let diff: wire::Diff = call_endpoint(&api, Method::GET, "diff", &query).await?;
        if self.output.is_json() {
            return print_json(&diff);
        }
        if diff.clamped {
            println!("The cluster's history starts at {:.0}, so the comparison starts there.", diff.from);
        }
        for item in &diff.items {
            let by =
                if item.users.is_empty() { String::new() } else { format!(" by {}", item.users.join(", ")) };
            print_line(format!("{}{by}", describe_change(item.action, &item.object)));
            print_details(&item.fields, item.note.as_deref());
        }
        if diff.items.is_empty() && diff.unread.is_empty() && !diff.truncated {
            println!("No differences visible to you.");
        }
        if !diff.unread.is_empty() {
            print_line(format!("Older changes are no longer retained for: {}.", diff.unread.join(", ")));
        }
        if diff.truncated {
            println!(
                "Too many changes; the oldest were omitted. Select a namespace or a shorter time range."
            );
        }
        Ok(())
    }
}

impl Undelete {
    pub fn run(self) -> anyhow::Result<()> {
        restore(
            "undelete",
            &self.selection,
            &[("to", &self.to)],
            &[("dryRun", self.dry_run)],
            self.output.is_json(),
        )
    }
}

impl Rollback {
    pub fn run(self) -> anyhow::Result<()> {
        let before = self.before.map(|revision| revision.to_string());
        let flags = [("dryRun", self.dry_run), ("prune", self.prune)];
        let since = self.unchanged_since.map(|revision| revision.to_string());
        let values = [("to", &self.to), ("before", &before), ("unchangedSince", &since)];
        restore("rollback", &self.selection, &values, &flags, self.output.is_json())
    }
}

fn restore(
    command: &str,
    selection: &Selection,
    values: &[(&str, &Option<String>)],
    flags: &[(&str, bool)],
    json: bool,
) -> anyhow::Result<()> {
    let is_named =
        selection.object.as_ref().map_or(selection.namespace.is_some(), |object| object.contains('/'));
    ensure!(is_named, "specify one object or one namespace, such as deployment/web or namespace/shop");
    let report: Report = program::block_on(Box::pin(async {
        let (api, mut query) = selection.open(false).await?;
        add(&mut query, values, flags);
        call_endpoint::<Report>(&api, Method::POST, command, &query).await
    }))??;
    match json {
        true => print_json(&report)?,
        false => print_report(&report),
    }
    if command == "rollback" && report.dry_run && !report.steps.is_empty() && !json {
        println!(
            "To apply this only if these objects remain unchanged: --unchanged-since {}",
            report.planned_at
        );
    }
    let failed = report.steps.iter().filter(|step| step.error.is_some()).count();
    ensure!(
        report.complete,
        "{failed} of {} steps failed or are incomplete; fix the cause and run the command again with \
         --to {}",
        report.steps.len(),
        report.revision
    );
    Ok(())
}

fn print_report(report: &Report) {
    let time = jiff::Timestamp::from_second(report.time.as_second()).unwrap_or(report.time);
    println!("As of {}:", registry::past::Point { revision: report.revision, time });
    for step in &report.steps {
        let verb = match (step.action, report.dry_run) {
            _ if step.error.is_some() && !step.partial => "FAILED",
            (Verb::Skip, _) => "skipped",
            (Verb::Create, false) => "created",
            (Verb::Create, true) => "would create",
            (Verb::Update, false) => "updated",
            (Verb::Update, true) => "would update",
            (Verb::Delete, false) => "deleted",
            (Verb::Delete, true) => "would delete",
        };
        let suffix = if step.partial { " (INCOMPLETE)" } else { "" };
        print_line(format!("{verb} {}{suffix}", name(&step.object)));
        print_details(&step.fields, step.error.as_deref());
        step.note.iter().for_each(|note| print_line(format!("    {note}")));
    }
    if report.steps.is_empty() {
        println!("Nothing to do.");
    }
}

fn add(query: &mut Query, values: &[(&str, &Option<String>)], flags: &[(&str, bool)]) {
    for (key, value) in values {
        if let Some(value) = value {
            query.push(key, value.as_str());
        }
    }
    for (key, _) in flags.iter().filter(|(_, is_set)| *is_set) {
        query.push(key, "true");
    }
}

async fn call_endpoint<T: DeserializeOwned>(
    api: &Api,
    method: Method,
    service: &str,
    query: &Query,
) -> anyhow::Result<T> {
    let response =
        Box::pin(api.json(method, &format!("/kontiki/v1/{service}?{}", query.encode()), None)).await;
    match response {
        Err(kubeconfig::Error::Status(status)) if status == api::Status::no_such_resource() => Err(status)
            .context("the server has no history: it is disabled, or this is a point-in-time context"),
        response => Ok(response?),
    }
}

fn describe_change(action: Action, object: &Object) -> String {
    let verb = match action {
        Action::Created => "created",
        Action::Updated => "updated",
        Action::Deleted => "deleted",
    };
    format!("{verb} {}", name(object))
}

fn name(object: &Object) -> String {
    let kind = if object.kind.is_empty() { object.resource.clone() } else { object.kind.to_lowercase() };
    match (object.name.as_str(), object.namespace.as_str()) {
        ("", "") => object.resource.clone(),
        ("", namespace) => format!("{} in {namespace}", object.resource),
        (name, "") => format!("{kind}/{name}"),
        (name, namespace) => format!("{kind}/{name} in {namespace}"),
    }
}

fn print_details(fields: &Fields, note: Option<&str>) {
    let value = |value: &Option<Value>| value.as_ref().map_or("(none)".to_owned(), Value::to_string);
    let changes = fields.changes.iter().map(|field| match field.hidden {
        true => format!("{}: (hidden)", field.path),
        false => format!("{}: {} -> {}", field.path, value(&field.old), value(&field.new)),
    });
    let more = (fields.omitted > 0).then(|| format!("and {} more fields", fields.omitted));
    changes.chain(more).chain(note.map(str::to_owned)).for_each(|line| print_line(format!("    {line}")));
}

fn print_json(value: &impl serde::Serialize) -> anyhow::Result<()> {
    serde_json::to_string_pretty(value)?.lines().for_each(print_line);
    Ok(())
}

/// Prints a line with control characters replaced, because names and values are untrusted.
fn print_line(line: impl ToString) {
    println!("{}", line.to_string().replace(char::is_control, "\u{fffd}"));
}
