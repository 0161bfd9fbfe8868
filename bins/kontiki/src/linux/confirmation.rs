//! The confirmation of a command that removes a healthy member or erases data.

use std::io::{self, BufRead, IsTerminal as _};

use anyhow::{bail, ensure};

#[derive(clap::Args)]
pub struct Confirmation {
    /// Do not ask for confirmation
    #[arg(long)]
    force: bool,
}

impl Confirmation {
    /// Fails unless the user accepts `consequence`, with the flag or on the terminal.
    pub fn require(&self, consequence: &str) -> anyhow::Result<()> {
        let has_terminal = io::stdin().is_terminal() && io::stderr().is_terminal();
        self.ask(consequence, has_terminal.then(|| io::stdin().lock()))
    }

    fn ask(&self, consequence: &str, terminal: Option<impl BufRead>) -> anyhow::Result<()> {
        if self.force {
            return Ok(());
        }
        let Some(mut terminal) = terminal else { bail!("{consequence}. To confirm, add --force") };
        eprint!("warning: {consequence}.\nContinue? [y/N] ");
        let mut reply = String::new();
        terminal.read_line(&mut reply)?;
        ensure!(matches!(reply.trim().to_lowercase().as_str(), "y" | "yes"), "canceled; nothing was changed");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_flag_or_a_yes_confirms() {
        for (force, reply, is_confirmed) in [
            (true, None, true),
            (false, None, false),
            (false, Some("Y\n"), true),
            (false, Some("no\n"), false),
            (false, Some("\n"), false),
            (false, Some(""), false),
        ] {
            let outcome = Confirmation { force }.ask("it is erased", reply.map(str::as_bytes));
            assert_eq!(outcome.is_ok(), is_confirmed, "{force} {reply:?}");
        }
    }
}
