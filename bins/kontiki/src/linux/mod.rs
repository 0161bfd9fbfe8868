//! The commands that run or administer servers and nodes on this machine, which requires Linux.

mod adopt;
mod agent;
mod backup;
mod certificate;
mod clusterset;
mod config;
mod confirmation;
mod doctor;
mod down;
mod encryption;
mod image;
mod init;
mod install;
mod join;
mod kubeconfig;
mod leave;
mod location;
mod release;
mod restore;
mod rotate;
mod run;
mod server;
mod settings;
mod simulate;
mod status;
mod token;
pub mod up;
mod upgrade;
mod volume;

use std::process::ExitCode;

#[derive(clap::Subcommand)]
pub enum Command {
    Down(down::Down),
    Status(status::Status),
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
    Kubeconfig(kubeconfig::Kubeconfig),
    Encryption(encryption::Encryption),
    Rotate(rotate::Rotate),
    #[command(subcommand)]
    Image(image::Image),
}

pub fn run(command: Command) -> anyhow::Result<()> {
    match command {
        Command::Down(down) => down.run(),
        Command::Status(status) => status.run(),
        Command::Install(install) => install.run(),
        Command::ResetServer(reset) => reset.run(),
        Command::Uninstall(uninstall) => uninstall.run(),
        Command::Init(init) => init.run(),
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
        Command::Kubeconfig(kubeconfig) => kubeconfig.run(),
        Command::Encryption(encryption) => encryption.run(),
        Command::Rotate(rotate) => rotate.run(),
        Command::Image(image) => image.run(),
    }
}

/// Runs this process as a child of a node or of `kontiki run`, if it was started as one.
pub fn run_as_child() -> Option<ExitCode> {
    node::run_subprocess(kontiki::program::start_log)
        .or_else(|| run::supervised_role().map(run::run_supervised))
        .or_else(|| run::run_keeper().map(crate::exit_code))
}

/// Returns the line that explains how to open the console, for the list of next steps printed after startup.
fn console_hint() -> String {
    let program = std::env::args().next().unwrap_or_else(|| "kontiki".to_owned());
    match crate::console::files() {
        Some(_) => format!("{program} console    # opens the web console"),
        None => "# this binary was built without Node.js, and has no web console".to_owned(),
    }
}
