//! Findings, and which of them follow from others.

use serde::{Deserialize, Serialize};

/// Maximum length of a problem, which may come from another machine.
const PROBLEM_CHARS_MAX: usize = 2000;

pub(super) struct Finding {
    /// One sentence, without the trailing period.
    pub(super) problem: String,
    /// A command that fixes the problem or, if manual work is needed, shows its cause.
    pub(super) remedy: String,
    /// The kind of problem, if it can cause another finding or follow from one.
    pub(super) fault: Option<Fault>,
    /// The name of the machine that has the fault, unless it is this one.
    pub(super) machine: Option<String>,
}

/// A kind of problem. Other versions read these names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Fault {
    /// A data directory is full, unwritable, hung or lost.
    Disk,
    /// The machine is cut off from the others.
    Link,
    /// The machine does not pass pod traffic.
    Forwarding,
    /// Clients cannot use a port.
    Port,
    /// The clock differs from the others.
    Clock,
    /// A certificate is expired or not yet valid.
    Validity,
    /// The service is stopped or paused.
    Stopped,
    /// The server or agent is not running.
    Exited,
    /// The server or agent is running, but is not ready.
    Unready,
    /// A server's peer port is unreachable, or the server is unreachable while no other is ready.
    Quorum,
    /// A server does not serve.
    Server,
    /// A Node is not ready.
    Node,
    /// A Node is short of a resource.
    Pressure,
    /// Pods cannot reach other pods, DNS or the API.
    Path,
    /// A registry is unreachable.
    Registry,
    /// Backups fail.
    Backup,
    /// A check has not finished.
    Timeout,
}

impl Fault {
    /// Returns the faults that follow on the same machine, and those that a machine with this fault then
    /// observes on others.
    fn symptoms(self) -> (&'static [Self], &'static [Self]) {
        use Fault::{
            Backup, Clock, Disk, Exited, Forwarding, Link, Node, Path, Port, Pressure, Quorum, Registry,
            Server, Stopped, Timeout, Unready, Validity,
        };
        match self {
            Disk => (&[Exited, Unready, Quorum, Server, Node, Pressure, Backup], &[]),
            Link => (
                &[Forwarding, Exited, Unready, Quorum, Server, Node, Path, Registry, Backup],
                &[Quorum, Server, Node, Path],
            ),
            Forwarding => (&[Path], &[Path]),
            Clock => (&[Validity, Unready, Server, Node], &[Validity]),
            Stopped | Exited => (&[Exited, Unready, Quorum, Server, Node, Path], &[]),
            Unready | Quorum | Validity | Server => (&[Unready, Server, Node, Path], &[]),
            Node => (&[Path], &[]),
            Timeout => (&[Timeout], &[]),
            Port | Pressure | Path | Registry | Backup => (&[], &[]),
        }
    }
}

impl Finding {
    pub(super) fn new(problem: impl AsRef<str>, remedy: impl Into<String>) -> Self {
        // Sanitize the text, because part of it may come from another machine.
        let problem: String = problem.as_ref().trim().chars().take(PROBLEM_CHARS_MAX).collect();
        let mut problem = problem.replace('\n', "; ").replace(char::is_control, " ");
        if let Some(first) = problem.get_mut(..1) {
            first.make_ascii_uppercase();
        }
        Self { problem, remedy: remedy.into(), fault: None, machine: None }
    }

    pub(super) fn of(self, fault: Fault) -> Self {
        Self { fault: Some(fault), ..self }
    }

    pub(super) fn on(self, machine: Option<&str>) -> Self {
        Self { machine: machine.map(str::to_owned), ..self }
    }

    fn explains(&self, other: &Self) -> bool {
        let (Some(cause), Some(symptom)) = (self.fault, other.fault) else { return false };
        let (on_itself, on_others) = cause.symptoms();
        match (&self.machine, &other.machine) {
            // Every probe of a broken machine is slow.
            _ if symptom == Fault::Timeout => true,
            (one, another) if one == another => on_itself.contains(&symptom),
            (None, _) => on_others.contains(&symptom),
            (_, None) => cause == Fault::Quorum && matches!(symptom, Fault::Unready | Fault::Server),
            _ => false,
        }
    }
}

/// Returns for each finding the index of another that explains it. Of findings that explain each other, the
/// first is the cause.
pub(super) fn causes(findings: &[&Finding]) -> Vec<Option<usize>> {
    let explains = |cause: usize, symptom: usize| {
        findings[cause].explains(findings[symptom])
            && (cause < symptom || !findings[symptom].explains(findings[cause]))
    };
    let direct = |symptom: usize| (0..findings.len()).find(|cause| explains(*cause, symptom));
    let direct: Vec<Option<usize>> = (0..findings.len()).map(direct).collect();
    // Findings in a cycle have no root, so all of them are reported.
    let root = |symptom: usize| {
        let chain = std::iter::successors(direct[symptom], |cause| direct[*cause]);
        chain.take(findings.len()).find(|cause| direct[*cause].is_none())
    };
    (0..findings.len()).map(root).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `FAULT` or `FAULT@MACHINE`. An unknown fault is a finding without one.
    fn finding(text: &str) -> Finding {
        let (fault, machine) = text.split_once('@').map_or((text, None), |(fault, name)| (fault, Some(name)));
        Finding { fault: serde_json::from_value(fault.into()).ok(), ..Finding::new(text, "").on(machine) }
    }

    #[test]
    fn only_causes_are_reported() {
        for (found, expected) in [
            ("Disk Exited Exited Server Node Path Backup Timeout", "Disk"),
            ("Link Unready Quorum@b Quorum@c Server Registry", "Link"),
            ("Stopped Server Node Path Config", "Stopped Config"),
            ("Unready Unready Server Quorum@b Quorum@c", "Quorum@b Quorum@c"),
            ("Forwarding Path Path@b Path@c", "Forwarding"),
            ("Clock Validity Unready Validity@b Validity@c", "Clock"),
            ("Server@b Node@b Path@b Server@b", "Server@b"),
            ("Server@b Pressure@b Disk@b", "Disk@b"),
            ("Unready@b Quorum@b Node@b", "Quorum@b"),
            ("Timeout Timeout Timeout", "Timeout"),
            // Independent faults are all reported.
            ("Disk Server@b Node@c", "Disk Server@b Node@c"),
            ("Clock Server@b", "Clock Server@b"),
            ("Link@b Node@b Node@c Path Unready", "Link@b Node@c Unready"),
            ("Pressure@b Path@b Port", "Pressure@b Path@b Port"),
        ] {
            let findings: Vec<Finding> = found.split(' ').map(finding).collect();
            let causes = causes(&findings.iter().collect::<Vec<_>>());
            let reported = found.split(' ').zip(causes).filter(|(_, cause)| cause.is_none());
            assert_eq!(reported.map(|(text, _)| text).collect::<Vec<_>>().join(" "), expected, "{found}");
        }
    }
}
