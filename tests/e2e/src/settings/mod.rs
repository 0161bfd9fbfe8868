//! Runs every command, flag and setting.
//!
//! The cases are the shell scripts in `tests/e2e/settings`, which [`nightly`] runs. The test in this file
//! compares what they [use](cases) with what the product [defines](definitions). Both name an item in the
//! same way:
//!
//! | item | name |
//! |---|---|
//! | command | `kontiki token create` |
//! | flag | `kontiki token create --ttl` |
//! | key of a JSON configuration file | `server.audit.logPath` |
//! | value of `--disable` | `disable dns` |

mod cases;
mod definitions;
mod nightly;

use std::{collections::BTreeSet, fs};

use anyhow::{Context, ensure};

use self::definitions::Definitions;
use crate::source;

#[test]
fn every_command_flag_and_setting_has_a_case() -> anyhow::Result<()> {
    let definitions = definitions::all()?;
    let mut scripts = String::new();
    for name in nightly::SCRIPTS {
        scripts += &fs::read_to_string(source(&format!("settings/{name}.sh")))?;
    }
    let elsewhere = fs::read_to_string(source("settings/elsewhere.txt"))?;
    let found = faults(&definitions, &scripts, &elsewhere)?;
    ensure!(found.is_empty(), "update the cases in tests/e2e/settings:\n{}", found.join("\n"));

    // The check must notice each kind of omission.
    for (old, new, fault) in [
        ("kontiki version", "true", "kontiki version: no case"),
        ("kontiki version", "kontiki version --help", "kontiki version --help: not defined"),
        ("kontiki version", "kontiki gone", "kontiki gone: not defined"),
        ("--max-pods 50", "--max-pods 110", "kontiki agent --max-pods: no case"),
        (r#""logSizeMbMax": 1,"#, r#""logSizeMbMax": 100,"#, "server.audit.logSizeMbMax: no case"),
        ("maxPods", "gone", "agent.gone: not defined"),
        ("has_dns()", "", "disable dns: no case"),
    ] {
        let found = faults(&definitions, &scripts.replace(old, new), &elsewhere)?;
        ensure!(found.iter().any(|found| found.starts_with(fault)), "{fault}: {found:?}");
    }
    for stale in ["kontiki version # reason", "kontiki gone # reason", "machines/life.sh: kontiki envtest"] {
        ensure!(faults(&definitions, &scripts, &format!("{elsewhere}{stale}"))?.len() == 1, "{stale}");
    }
    Ok(())
}

/// Lists the items without a case, and the stale cases, references and reasons.
fn faults(definitions: &Definitions, scripts: &str, elsewhere: &str) -> anyhow::Result<Vec<String>> {
    let mut uses = cases::uses(definitions, scripts)?;
    let (mut faults, mut excused) = (Vec::new(), Vec::new());
    for line in elsewhere.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some((name, _reason)) = line.split_once(" # ") {
            excused.push(name);
            continue;
        }
        let (file, command) = line.split_once(": ").with_context(|| format!("{line}: no file or reason"))?;
        if !fs::read_to_string(source(file)).is_ok_and(|text| text.contains(command)) {
            faults.push(format!("{command}: not in {file}"));
        }
        uses.extend(cases::uses(definitions, command)?);
    }
    let mut covered = BTreeSet::new();
    for (name, value) in uses {
        match definitions.get(&name) {
            None => faults.push(format!("{name}: not defined")),
            Some(item) if item.default == Some(value) => {}
            Some(item) => _ = covered.insert(&item.identity),
        }
    }
    for name in excused {
        if !definitions.get(name).is_some_and(|item| covered.insert(&item.identity)) {
            faults.push(format!("{name}: has a reason, but is run or not defined"));
        }
    }
    let missing = definitions.iter().filter(|(_, item)| covered.insert(&item.identity));
    faults.extend(missing.map(|(name, _)| format!("{name}: no case, or only with its default value")));
    Ok(faults)
}
