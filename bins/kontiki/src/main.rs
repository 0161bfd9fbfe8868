//! Kontiki: a Kubernetes-compatible cluster in one binary.

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};

use crate::help::Grouped as _;

// Must come first: its macros apply only to modules declared after it.
#[macro_use]
mod output;

mod addon;
#[cfg(target_os = "linux")]
#[cfg(test)]
mod advice_tests;
mod cluster;
mod console;
mod duration;
mod help;
mod history;
#[cfg(target_os = "linux")]
mod linux;
mod logs;
mod store;
#[cfg(test)]
mod tests;
mod up;

#[cfg(all(feature = "jemalloc", target_os = "linux"))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Default jemalloc options, which `MALLOC_CONF` overrides. If the kernel always uses transparent huge pages,
/// each arena grows in steps of 2 MiB, and there are four arenas per core.
#[cfg(all(feature = "jemalloc", target_os = "linux"))]
#[expect(unsafe_code, reason = "jemalloc reads this symbol as a pointer to a C string")]
#[unsafe(export_name = "malloc_conf")]
static ALLOCATOR_OPTIONS: &[u8; 10] = b"thp:never\0";

/// A Kubernetes-compatible cluster in one binary.
///
/// To get started, run `kontiki up`, then use kubectl with the kubeconfig path it prints.
#[derive(Parser)]
#[command(name = "kontiki", version, propagate_version = true, arg_required_else_help = true)]
#[command(with_grouped_help())]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

// Most variants have no doc comment, because clap would show it instead of the longer help text on the
// variant's struct.
#[derive(Subcommand)]
enum Command {
    Up(up::Up),
    #[cfg(target_os = "linux")]
    #[command(flatten)]
    Linux(linux::Command),
    Envtest(test_commands::envtest::Envtest),
    Chaos(Box<test_commands::chaos::Chaos>),
    Console(console::Console),
    Addon(addon::Addon),
    History(history::History),
    Diff(history::Diff),
    Undelete(history::Undelete),
    Rollback(history::Rollback),
    Logs(logs::Logs),
    Store(Box<store::Store>),
    /// Print a shell completion script
    Completion {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Print the version and the build profile
    Version,
}

fn main() -> ExitCode {
    #[cfg(target_os = "linux")]
    if let Some(code) = test_commands::chaos::run_as_child().or_else(linux::run_as_child) {
        return code;
    }
    exit_code(run(store_ctl::parse::<Cli>().command))
}

fn exit_code(outcome: anyhow::Result<()>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        // The reader closed the pipe. Shells report 141 for a process killed by SIGPIPE.
        Err(error) if is_closed_pipe(&error) => ExitCode::from(141),
        Err(error) => {
            ::store::stderr::write_message(&format!("kontiki: {error:#}\n"));
            error
                .downcast_ref::<store_ctl::Error>()
                .map_or(ExitCode::FAILURE, |error| error.exit_code().into())
        }
    }
}

fn is_closed_pipe(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(store_ctl::Error::File(why)) if why.kind() == std::io::ErrorKind::BrokenPipe)
}

fn run(command: Command) -> anyhow::Result<()> {
    match command {
        Command::Up(up) => up.run(),
        #[cfg(target_os = "linux")]
        Command::Linux(command) => linux::run(command),
        Command::Envtest(envtest) => Ok(envtest.run()?),
        Command::Chaos(chaos) => std::process::exit(chaos.run().into()),
        Command::Addon(addon) => addon.run(),
        Command::History(history) => history.run(),
        Command::Diff(diff) => diff.run(),
        Command::Undelete(undelete) => undelete.run(),
        Command::Rollback(rollback) => rollback.run(),
        Command::Logs(logs) => logs.run(),
        Command::Console(console) => console.run(),
        Command::Store(store) => store.run(),
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "kontiki", &mut script);
            print!("{}", String::from_utf8_lossy(&script));
            Ok(())
        }
        Command::Version => {
            println!("kontiki {} ({} profile)", env!("CARGO_PKG_VERSION"), env!("KONTIKI_PROFILE"));
            Ok(())
        }
    }
}
