//! The pod table, including upstream's logic for the Status column.

use std::ops::Range;

use api::{
    pointer::Pointer as _,
    scan::{self, Selection},
};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    AGE, Column, NAME, Row, Tables,
    cell::{self, count, flag, has, items, number, text},
    text as column, wide,
};

pub(super) const TABLES: Tables = &[("", "pods", PODS)];

/// The fields that the pod columns read. When a list is rendered, only these fields are parsed, so any other
/// field appears to be absent.
pub(super) const FIELDS: &[&str] = &[
    "metadata.name",
    "metadata.creationTimestamp",
    "metadata.deletionTimestamp",
    "spec.containers.name",
    "spec.initContainers.name",
    "spec.initContainers.restartPolicy",
    "spec.nodeName",
    "spec.readinessGates",
    "status.conditions.reason",
    "status.conditions.status",
    "status.conditions.type",
    "status.nominatedNodeName",
    "status.phase",
    "status.podIP",
    "status.podIPs",
    "status.reason",
    "status.containerStatuses.lastState",
    "status.containerStatuses.ready",
    "status.containerStatuses.restartCount",
    "status.containerStatuses.state",
    "status.initContainerStatuses.lastState",
    "status.initContainerStatuses.name",
    "status.initContainerStatuses.ready",
    "status.initContainerStatuses.restartCount",
    "status.initContainerStatuses.started",
    "status.initContainerStatuses.state",
];

const PODS: &[Column] = &[
    NAME,
    column("Ready", "The aggregate readiness state of this pod for accepting traffic.", |row| {
        summary(row).ready()
    }),
    column("Status", "The aggregate status of the containers in this pod.", |row| summary(row).status.into()),
    column(
        "Restarts",
        "The number of times the containers in this pod have been restarted and when the last container in this pod has restarted.",
        restarts,
    ),
    AGE,
    wide("IP", "The primary IP address allocated to the pod.", ip),
    wide("Node", "The node the pod is bound to.", |row| {
        cell::or_none(text(row.object, "/spec/nodeName")).into()
    }),
    wide("Nominated Node", "The node on which lower-priority pods are preempted for this pod.", |row| {
        cell::or_none(text(row.object, "/status/nominatedNodeName")).into()
    }),
    wide("Readiness Gates", "Additional conditions that readiness depends on.", readiness_gates),
];

/// How a pod finished.
#[derive(Clone, Copy)]
pub(super) enum Completion {
    Succeeded,
    Failed,
}

impl Completion {
    pub(super) fn of(pod: &Value) -> Option<Self> {
        match text(pod, "/status/phase") {
            "Succeeded" => Some(Self::Succeeded),
            "Failed" => Some(Self::Failed),
            _ => None,
        }
    }

    /// Returns the conditions of the pod's row, which let a client hide finished pods.
    pub(super) fn conditions(self) -> Value {
        let (reason, message) = match self {
            Self::Succeeded => ("Succeeded", "The pod has completed successfully."),
            Self::Failed => ("Failed", "The pod failed."),
        };
        json!([{"type": "Completed", "status": "True", "reason": reason, "message": message}])
    }
}

/// The parts of a pod's row that do not depend on the current time.
pub(super) struct CachedRow {
    /// The position of the metadata in the pod's JSON.
    pub(super) metadata: Range<usize>,
    pub(super) completion: Option<Completion>,
    /// The cells as a JSON array, excluding Restarts and Age, which are inserted at offset `gap`.
    cells: Box<[u8]>,
    gap: usize,
    restarts: i64,
    last_restart: Option<Timestamp>,
    created: Option<Timestamp>,
}

impl CachedRow {
    /// Returns `None` unless `pod` is compact JSON with metadata.
    pub(super) fn new(pod: &[u8], selection: &Selection) -> Option<Self> {
        let pod = std::str::from_utf8(pod).ok()?;
        let (metadata, object) = (scan::metadata(pod, |_, _| {})?, selection.parse(pod)?);
        let start = metadata.as_ptr().addr() - pod.as_ptr().addr();
        let row = Row { object: &object, now: Timestamp::UNIX_EPOCH };
        let sum = summary(row);
        let mut cells = serde_json::to_vec(&(cell::name(row), sum.ready(), &sum.status)).ok()?;
        cells.pop();
        let gap = cells.len();
        for wide in PODS.iter().filter(|column| column.priority > 0) {
            cells.push(b',');
            serde_json::to_writer(&mut cells, &(wide.cell)(row)).ok()?;
        }
        cells.push(b']');
        Some(Self {
            metadata: start..start + metadata.len(),
            completion: Completion::of(&object),
            cells: cells.into(),
            gap,
            restarts: sum.restarts,
            last_restart: sum.last_restart,
            created: text(&object, "/metadata/creationTimestamp").parse().ok(),
        })
    }

    pub(super) fn write_cells(&self, out: &mut Vec<u8>, now: Timestamp) {
        let restarts = restarts_text(self.restarts, self.last_restart, now);
        out.extend_from_slice(&self.cells[..self.gap]);
        for part in [",\"", &restarts, "\",\"", &cell::elapsed(self.created, now), "\""] {
            out.extend_from_slice(part.as_bytes());
        }
        out.extend_from_slice(&self.cells[self.gap..]);
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Summary {
    ready: i64,
    total: i64,
    status: String,
    restarts: i64,
    last_restart: Option<Timestamp>,
}

impl Summary {
    fn ready(&self) -> Value {
        format!("{}/{}", self.ready, self.total).into()
    }

    fn count(&mut self, container: &Value) {
        self.restarts += number(container, "/restartCount");
        let ended = text(container, "/lastState/terminated/finishedAt").parse().ok();
        self.last_restart = self.last_restart.max(ended);
    }
}

fn summary(row: Row<'_>) -> Summary {
    let pod = row.object;
    let mut sum = Summary { status: text(pod, "/status/phase").into(), ..Summary::default() };
    if !text(pod, "/status/reason").is_empty() {
        sum.status = text(pod, "/status/reason").into();
    }
    let gated = |c: &Value| text(c, "/type") == "PodScheduled" && text(c, "/reason") == "SchedulingGated";
    if items(pod, "/status/conditions").any(gated) {
        sum.status = "SchedulingGated".into();
    }
    let sidecars: Vec<&str> = items(pod, "/spec/initContainers")
        .filter(|c| text(c, "/restartPolicy") == "Always")
        .map(|c| text(c, "/name"))
        .collect();
    sum.total = count(items(pod, "/spec/containers")) + count(sidecars.iter());
    let (initializing, of_sidecars) = initialization(pod, &sidecars, &mut sum);
    if !initializing || cell::condition(pod, "Initialized") {
        (sum.restarts, sum.last_restart) = of_sidecars;
        main_containers(pod, &mut sum);
    }
    if cell::is_deleted(pod) {
        if text(pod, "/status/reason") == "NodeLost" {
            sum.status = "Unknown".into();
        } else if Completion::of(pod).is_none() {
            sum.status = "Terminating".into();
        }
    }
    sum
}

/// Processes init containers up to the first unfinished one. Returns whether an unfinished init container was
/// found, and the sidecar restarts counted up to that point.
fn initialization(pod: &Value, sidecars: &[&str], sum: &mut Summary) -> (bool, (i64, Option<Timestamp>)) {
    let mut of_sidecars = Summary::default();
    for (i, container) in items(pod, "/status/initContainerStatuses").enumerate() {
        sum.count(container);
        let is_sidecar = sidecars.contains(&text(container, "/name"));
        if is_sidecar {
            of_sidecars.count(container);
        }
        let ended = container.at("/state/terminated").filter(|t| !t.is_null());
        let waiting = text(container, "/state/waiting/reason");
        match ended {
            Some(ended) if number(ended, "/exitCode") == 0 => continue,
            _ if is_sidecar && flag(container, "/started") => {
                sum.ready += i64::from(flag(container, "/ready"));
                continue;
            }
            Some(ended) => sum.status = format!("Init:{}", termination(ended)),
            None if !waiting.is_empty() && waiting != "PodInitializing" => {
                sum.status = format!("Init:{waiting}")
            }
            None => sum.status = format!("Init:{i}/{}", count(items(pod, "/spec/initContainers"))),
        }
        return (true, (of_sidecars.restarts, of_sidecars.last_restart));
    }
    (false, (of_sidecars.restarts, of_sidecars.last_restart))
}

fn main_containers(pod: &Value, sum: &mut Summary) {
    let (mut running, mut failure) = (false, None);
    for container in items(pod, "/status/containerStatuses").rev() {
        sum.count(container);
        let waiting = text(container, "/state/waiting/reason");
        let ended = container.at("/state/terminated").filter(|t| !t.is_null());
        if !waiting.is_empty() {
            sum.status = waiting.into();
        } else if let Some(ended) = ended {
            sum.status = termination(ended);
            if number(ended, "/exitCode") != 0 {
                failure = Some(sum.status.clone());
            }
        } else if flag(container, "/ready") && has(container, "/state/running") {
            running = true;
            sum.ready += 1;
        }
    }
    if sum.status != "Completed" {
        return;
    }
    if running && cell::condition(pod, "Ready") {
        sum.status = "Running".into();
    } else if let Some(failure) = failure {
        sum.status = failure;
    } else if running {
        sum.status = "NotReady".into();
    }
}

fn termination(ended: &Value) -> String {
    let (reason, signal) = (text(ended, "/reason"), number(ended, "/signal"));
    match reason {
        "" if signal != 0 => format!("Signal:{signal}"),
        "" => format!("ExitCode:{}", number(ended, "/exitCode")),
        reason => reason.into(),
    }
}

fn restarts(row: Row<'_>) -> Value {
    let sum = summary(row);
    restarts_text(sum.restarts, sum.last_restart, row.now).into()
}

fn restarts_text(count: i64, last: Option<Timestamp>, now: Timestamp) -> String {
    match last {
        Some(_) if count != 0 => format!("{count} ({} ago)", cell::elapsed(last, now)),
        _ => count.to_string(),
    }
}

fn ip(row: Row<'_>) -> Value {
    let first = text(row.object, "/status/podIPs/0/ip");
    cell::or_none(if first.is_empty() { text(row.object, "/status/podIP") } else { first }).into()
}

fn readiness_gates(row: Row<'_>) -> Value {
    let gates: Vec<&str> =
        items(row.object, "/spec/readinessGates").map(|g| text(g, "/conditionType")).collect();
    if gates.is_empty() {
        return cell::NONE.into();
    }
    let met = gates.iter().filter(|gate| cell::condition(row.object, gate)).count();
    format!("{met}/{}", gates.len()).into()
}
