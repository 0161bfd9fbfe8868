//! The commands in the README, the tutorials, the set-up guides and the disaster recovery page.
//! `machines/guides.sh` and `machines/recovery.sh` run them, as `machines/page.sh` describes.

use std::{fs, process::Command};

use anyhow::{Context, ensure};
use harness::{kontiki, process::output};

use crate::source;

const RECOVERY: &str = "disaster-recovery";

#[test]
fn every_command_has_a_scenario() -> anyhow::Result<()> {
    let summary = fs::read_to_string(source("../../docs/SUMMARY.md"))?;
    let mut guides = vec!["README"];
    for title in ["Tutorials\n", "How-to guides: set up\n"] {
        let part = summary.split("\n# ").find_map(|part| part.strip_prefix(title));
        let links = part.with_context(|| format!("the book has no part named {title}"))?.lines();
        guides.extend(links.filter_map(|link| link.split_once("](")?.1.strip_suffix(".md)")));
    }
    for page in guides {
        let mut sections = sections(page)?;
        sections.retain(|section| !section.commands.is_empty());
        let runs_commands = check(&sections, &format!("machines/guides/{page}.sh"))?;
        ensure!(
            runs_commands == nightly::PAGES.contains(&page),
            "add or remove the nightly test of {page}.md"
        );
    }
    let sections = sections(RECOVERY)?;
    ensure!(sections[0].commands.is_empty(), "no scenario runs the introduction of {RECOVERY}.md");
    check(&sections[1..], "machines/scenarios.sh")?;
    Ok(())
}

#[test]
fn every_subcommand_and_flag_on_the_recovery_page_exists() -> anyhow::Result<()> {
    for command in sections(RECOVERY)?.iter().flat_map(|section| &section.commands) {
        let Some((_, arguments)) = command.split_once("kontiki ") else { continue };
        let arguments = arguments.split_whitespace().take_while(|word| !word.starts_with('>'));
        // Appending `--help` validates the arguments without running the command, because the parser rejects
        // an unknown argument first.
        output(Command::new(kontiki()?).args(arguments).arg("--help"))?;
    }
    Ok(())
}

struct Section {
    name: String,
    commands: Vec<String>,
}

/// Reads a page with the parser that the scripts use. The first section is the introduction.
fn sections(page: &str) -> anyhow::Result<Vec<Section>> {
    let path = source(if page == "README" { "../.." } else { "../../docs" }).join(format!("{page}.md"));
    let lines = output(Command::new("awk").arg("-f").arg(source("machines/page.awk")).arg(path))?;
    let names = ["introduction"].into_iter().chain(lines.lines().filter(|line| !line.contains(' ')));
    let section = |name: &str| {
        let commands = lines.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Section { name: name.to_owned(), commands: commands.map(str::to_owned).collect() }
    };
    Ok(names.map(section).collect())
}

/// Checks that the script has a function for each section, which selects all of the section's commands.
/// Returns false if it skips all of them.
fn check(sections: &[Section], script: &str) -> anyhow::Result<bool> {
    let mut runs_commands = false;
    for Section { name, commands } in sections {
        let text = fs::read_to_string(source(script)).with_context(|| format!("reading {script}"))?;
        let mut lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
        ensure!(lines.any(|line| line == format!("{name}() {{")), "{script} lacks the function {name}");
        let mut selected = Vec::new();
        for (_, call) in lines.take_while(|line| *line != "}").filter_map(|line| line.split_once("page")) {
            let mut quoted = call.split('\'').skip(1).step_by(2);
            let Some(words) = quoted.next() else { continue };
            let runs = !call.starts_with("_skip");
            runs_commands |= runs;
            ensure!(
                runs || quoted.next().is_some_and(|reason| !reason.is_empty()),
                "{script}: {name} skips `{words}` without a reason"
            );
            let command = commands.iter().find(|command| format!("{command}$").contains(words));
            selected.push(command.with_context(|| format!("{script}: the section {name} has no `{words}`"))?);
        }
        for command in commands {
            ensure!(selected.contains(&command), "{script}: {name} does not run `{command}`");
        }
    }
    Ok(runs_commands)
}

mod nightly {
    use std::process::Command;

    use harness::require;

    use crate::{scripts::run, source};

    macro_rules! guides {
        ($($test:ident: $page:literal, [$($program:literal),*];)*) => {
            pub(super) const PAGES: &[&str] = &[$($page),*];
            $(
                #[test]
                fn $test() -> anyhow::Result<()> {
                    require!(Root, Kubectl, Program("mmdebstrap") $(, Program($program))*);
                    run(Command::new(source("machines/guides.sh")).arg($page))
                }
            )*
        };
    }

    guides! {
        the_readme_starts_three_kinds_of_cluster: "README", ["minisign", "dpkg-shlibdeps"];
        the_quick_start_deploys_and_fails_over: "quick-start", [];
        a_cluster_runs_in_docker: "container", [];
        a_release_is_installed_configured_and_removed: "installation", ["minisign", "dpkg-shlibdeps"];
        machines_join_leave_and_rejoin: "operations", [];
        an_air_gapped_cluster_gets_images: "air-gapped", [];
        a_volume_is_copied_between_clusters: "migrating-from-k3s", [];
        the_store_replaces_etcd: "store", ["etcd", "etcdctl"];
    }
}
