//! Runs the checks against a `kontiki up` cluster, which has no configuration file, systemd unit or journal.

use std::path::{Path, PathBuf};

use kontiki::program;

use super::{Finding, JOURNAL, RESTART, Subject, Verdict};
use crate::{
    config::Config,
    local::{Error, plan::Cluster, state::Layout},
    status::Status,
};

pub(super) struct Local {
    pub(super) layout: Layout,
    pub(super) cluster: Cluster,
}

impl Local {
    pub(super) fn subject(data_dir: &Path) -> Result<Subject, Error> {
        let layout = Layout::new(data_dir);
        let cluster = layout.read()?;
        // The disk and key checks use these directories.
        let mut config = Config::default();
        for key in ["data-dir", "agent-data-dir"] {
            config.set(key, layout.root().display().to_string());
        }
        config.set("no-node", cluster.agents.is_empty());
        let on_host = cluster.agents.iter().find(|agent| agent.namespace.is_none());
        let node = on_host.and_then(|agent| {
            program::read_config::<node::Options>(&layout.agent(&agent.name).join("config.json")).ok()
        });
        Ok(Subject { config, node, local: Some(Self { layout, cluster }), ..Subject::default() })
    }

    pub(super) fn agent_dirs(&self) -> Vec<PathBuf> {
        self.cluster.agents.iter().map(|agent| self.layout.agent(&agent.name).join("data")).collect()
    }

    pub(super) fn processes(&self, status: &Status) -> Verdict {
        let problems = status.roles.iter().filter_map(|process| process.problem.as_ref());
        Verdict::new(
            "all processes are running",
            problems.map(|problem| Finding::new(problem, self.command("up"))),
        )
    }

    /// Replaces the systemd commands in a finding's suggested fix with their local cluster equivalents.
    pub(super) fn adapt(&self, finding: &mut Finding) {
        let logs = format!("tail -n 20 {}/*/*/log", self.layout.root().display());
        let restart = format!("{} && {}", self.command("down"), self.command("up"));
        finding.remedy = finding.remedy.replace(JOURNAL, &logs).replace(RESTART, &restart);
    }

    fn command(&self, subcommand: &str) -> String {
        format!("kontiki {subcommand} --data-dir {}", self.layout.root().display())
    }
}
