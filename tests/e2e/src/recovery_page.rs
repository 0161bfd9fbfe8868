//! Quick checks of the disaster recovery documentation. `machines/recovery.sh` runs the documented commands.

use std::{fs, process::Command};

use anyhow::{Context, ensure};
use harness::{kontiki, process::output};

use crate::source;

const PAGE: &str = "../../docs/disaster-recovery.md";

#[test]
fn every_command_has_a_scenario() -> anyhow::Result<()> {
    let page = fs::read_to_string(source(PAGE))?;
    let script = fs::read_to_string(source("machines/scenarios.sh"))?;
    let mut sections = page.split("\n## ");
    ensure!(sections.by_ref().take(1).flat_map(commands).count() == 0, "no scenario runs the introduction");
    for section in sections {
        let name = section.lines().next().unwrap_or_default().to_lowercase().replace(' ', "_");
        let function = script.split_once(&format!("\n{name}() {{"));
        let (_, body) = function.with_context(|| format!("scenarios.sh lacks the function {name}"))?;
        // `scenarios.sh` runs a documented command with a line of the form `page MACHINE 'WORDS'`.
        let calls = body.lines().take_while(|line| *line != "}").filter_map(|line| line.split_once("page"));
        let selectors: Vec<_> = calls.filter_map(|(_, arguments)| arguments.split('\'').nth(1)).collect();
        let mut selected = Vec::new();
        for words in selectors {
            let command = commands(section).find(|command| command.contains(words));
            selected.push(command.with_context(|| format!("the section {name} has no `{words}`"))?);
        }
        for command in commands(section) {
            ensure!(selected.contains(&command), "{name} does not run `{command}`");
        }
    }
    Ok(())
}

#[test]
fn every_subcommand_and_flag_exists() -> anyhow::Result<()> {
    let page = fs::read_to_string(source(PAGE))?;
    for (_, arguments) in commands(&page).filter_map(|command| command.split_once("kontiki ")) {
        // Appending `--help` validates the arguments without running the command, because the parser rejects
        // an unknown argument first.
        output(Command::new(kontiki()?).args(arguments.split_whitespace()).arg("--help"))?;
    }
    Ok(())
}

/// The lines of all code blocks, without comments and redirections.
fn commands(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.split("```").skip(1).step_by(2).flat_map(|block| block.lines().skip(1));
    lines.filter_map(|line| line.split(['#', '>']).next())
}
