//! Kontiki: a Kubernetes-compatible cluster in one binary.

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};

use crate::help::Grouped as _;

// Must come first: its macros apply only to modules declared after it.
#[macro_use]
mod output;

mod addon;
mod adopt;
mod agent;
mod backup;
mod certificate;
mod cluster;
mod clusterset;
mod config;
mod console;
mod doctor;
mod down;
mod encryption;
mod help;
mod history;
mod image;
mod init;
mod install;
mod join;
mod kubeconfig;
mod leave;
mod location;
mod logs;
mod release;
mod restore;
mod rotate;
mod run;
mod server;
mod settings;
mod simulate;
mod status;
mod store;
mod token;
mod up;
mod upgrade;
mod volume;

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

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
    Down(down::Down),
    Envtest(host::envtest::Envtest),
    Chaos(Box<host::chaos::Chaos>),
    Status(status::Status),
    Console(console::Console),
    Addon(addon::Addon),
    History(history::History),
    Diff(history::Diff),
    Undelete(history::Undelete),
    Rollback(history::Rollback),
    Logs(logs::Logs),
    Install(install::Install),
    ResetServer(install::ResetServer),
    Uninstall(install::Uninstall),
    Init(init::Init),
    #[command(subcommand)]
    Config(config::Config),
    Run(run::Run),
    Doctor(doctor::Doctor),
    Backup(backup::Backup),
    Restore(restore::Restore),
    Volume(volume::Volume),
    Upgrade(upgrade::Upgrade),
    #[command(subcommand)]
    Release(release::Release),
    Server(Box<server::Server>),
    Agent(Box<agent::Agent>),
    Simulate(simulate::Simulate),
    Token(token::Token),
    Certificate(certificate::Certificate),
    Leave(leave::Leave),
    Adopt(adopt::Adopt),
    Clusterset(clusterset::Clusterset),
    Store(Box<store::Store>),
    #[command(flatten)]
    StoreCtl(Box<store_ctl::Command>),
    Kubeconfig(kubeconfig::Kubeconfig),
    Encryption(encryption::Encryption),
    Rotate(rotate::Rotate),
    #[command(subcommand)]
    Image(image::Image),
    /// Print a shell completion script
    Completion {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Print the version and the build profile
    Version,
}

fn main() -> ExitCode {
    if let Some(code) = kontiki::agent::run_subprocess(host::program::start_log) {
        return code;
    }
    let outcome = match run::supervised_role() {
        Some(role) => run::run_supervised(role),
        None => run(store_ctl::parse::<Cli>().command),
    };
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
        Command::Down(down) => down.run(),
        Command::Envtest(envtest) => Ok(envtest.run()?),
        Command::Chaos(chaos) => std::process::exit(chaos.run().into()),
        Command::Status(status) => status.run(),
        Command::Addon(addon) => addon.run(),
        Command::History(history) => history.run(),
        Command::Diff(diff) => diff.run(),
        Command::Undelete(undelete) => undelete.run(),
        Command::Rollback(rollback) => rollback.run(),
        Command::Logs(logs) => logs.run(),
        Command::Console(console) => console.run(),
        Command::Install(install) => install.run(),
        Command::ResetServer(reset) => reset.run(),
        Command::Init(init) => init.run(),
        Command::Uninstall(uninstall) => uninstall.run(),
        Command::Config(config) => config.run(),
        Command::Run(service) => service.run(),
        Command::Doctor(doctor) => doctor.run(),
        Command::Backup(backup) => backup.run(),
        Command::Restore(restore) => restore.run(),
        Command::Volume(volume) => volume.run(),
        Command::Upgrade(upgrade) => upgrade.run(),
        Command::Release(release) => release.run(),
        Command::Server(server) => server.run(None),
        Command::Agent(agent) => agent.run(),
        Command::Simulate(simulate) => simulate.run(),
        Command::Token(token) => token.run(),
        Command::Certificate(certificate) => certificate.run(),
        Command::Leave(leave) => leave.run(),
        Command::Adopt(adopt) => adopt.run(),
        Command::Clusterset(clusterset) => clusterset.run(),
        Command::Store(store) => store.run(),
        Command::StoreCtl(command) => store::run_ctl(*command),
        Command::Kubeconfig(kubeconfig) => kubeconfig.run(),
        Command::Encryption(encryption) => encryption.run(),
        Command::Rotate(rotate) => rotate.run(),
        Command::Image(image) => image.run(),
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
