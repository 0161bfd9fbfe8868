//! Checks that the `kontiki` commands that messages and help texts suggest exist, with those flags.

use std::{fs, path::Path};

use clap::{Command, CommandFactory as _, error::ErrorKind};

use crate::Cli;

/// Returns the source files below `dir`, each without its tests and comments, and with continued strings joined.
fn sources(dir: &Path, found: &mut Vec<(String, String)>) {
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        let name = path.file_name().unwrap().to_string_lossy();
        if name.contains("tests") || name == "node_modules" || name == "target" {
            continue;
        }
        if path.is_dir() {
            sources(&path, found);
        } else if name.ends_with(".rs") {
            let text = fs::read_to_string(&path).unwrap();
            let lines = text.lines().map(str::trim_start).take_while(|line| *line != "mod tests {");
            let code: Vec<&str> = lines.filter(|line| !line.starts_with("//")).collect();
            found.push((path.display().to_string(), code.join("\n").replace("\\\n", "")));
        }
    }
}

fn help_texts(command: &mut Command, found: &mut Vec<(String, String)>) {
    found.push((format!("the help of {}", command.get_name()), command.render_long_help().to_string()));
    command.get_subcommands_mut().for_each(|child| help_texts(child, found));
}

/// Returns the command lines in `text`: those in backticks, and others that start with a subcommand.
fn suggestions<'a>(root: &Command, text: &'a str) -> Vec<&'a str> {
    let lines = text.match_indices("kontiki ").filter_map(|(at, _)| {
        let line = text[at..].split(['`', '"', '\n', '\\', '#', '&', '|', '<', '[', '>', ';', ',']).next()?;
        let subcommand = line.split(' ').nth(1).filter(|word| !word.starts_with('{'))?;
        let is_bare = text[..at].ends_with([' ', '"']) && root.find_subcommand(subcommand).is_some();
        (is_bare || text[..at].ends_with('`')).then_some(line)
    });
    // This is the comment in a key file.
    lines.filter(|line| *line != "kontiki upgrade secret key").collect()
}

/// A message may omit required arguments, and its values may be placeholders.
fn is_accepted(root: &Command, line: &str) -> bool {
    let words = line.split_whitespace().take_while(|word| !["{flags}", "COMMAND"].contains(word));
    // A placeholder in a flag stands for an unknown flag, or for more text.
    let words =
        words.map(|word| word.split_once('{').filter(|_| word.starts_with("--")).map_or(word, |it| it.0));
    let Err(error) = root.clone().try_get_matches_from(words.take_while(|word| *word != "--")) else {
        return true;
    };
    match error.kind() {
        // The value is missing, unless it is a placeholder for one of several choices.
        ErrorKind::InvalidValue => error.to_string().contains("invalid value"),
        ErrorKind::InvalidSubcommand => error.to_string().contains("'{"),
        ErrorKind::UnknownArgument | ErrorKind::ArgumentConflict | ErrorKind::TooManyValues => false,
        _ => true,
    }
}

#[test]
fn every_suggested_command_exists() {
    let (mut root, mut texts) = (Cli::command(), Vec::new());
    let repository = Path::new(&std::env::var_os("CARGO_MANIFEST_DIR").unwrap()).join("../..");
    for dir in ["bins/kontiki", "control-plane", "node-agent", "store"] {
        sources(&repository.join(dir), &mut texts);
    }
    help_texts(&mut root, &mut texts);
    let (mut count, mut faults) = (0, Vec::new());
    for (place, text) in &texts {
        for line in suggestions(&root, text) {
            count += 1;
            if !is_accepted(&root, line) {
                faults.push(format!("{place}: {line}"));
            }
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
    assert!(count > 100, "only {count} commands were found");
    for wrong in ["kontiki up --backup-location X", "kontiki leave --server-name", "kontiki volume erase"] {
        assert!(!is_accepted(&root, wrong), "{wrong}");
    }
}
