//! Groups the commands in `kontiki help` under headings, which clap does not support.

use clap::Command;

const LOCAL: &str = "Local clusters";
const OBSERVABILITY: &str = "Observability and history";
const MACHINES: &str = "Servers and nodes";
const SECURITY: &str = "Credentials and encryption";
const OTHER: &str = "Other";

/// A summary of [`host::target::candidates`].
const ORDER: &str = "  1. --kubeconfig, --data-dir
  2. $KUBECONFIG, $KONTIKI_DATA_DIR
  3. As root: this machine's installation
  4. The directory .kontiki
  5. ~/.kube/config, /etc/kontiki/kubeconfig
Commands without a --kubeconfig flag skip the kubeconfigs.
";

fn heading_of(command: &str) -> &'static str {
    match command {
        "up" | "down" | "envtest" | "chaos" | "status" | "image" => LOCAL,
        "console" | "logs" | "history" | "diff" | "undelete" | "rollback" | "addon" => OBSERVABILITY,
        "install" | "reset-server" | "uninstall" | "init" | "config" | "run" => MACHINES,
        "backup" | "restore" | "volume" | "upgrade" | "release" | "doctor" => MACHINES,
        "server" | "agent" | "store" | "simulate" | "leave" | "adopt" | "clusterset" => MACHINES,
        "token" | "certificate" | "kubeconfig" | "encryption" | "rotate" => SECURITY,
        _ => OTHER,
    }
}

/// Groups the subcommands in the help text. This is a trait so that `#[command(...)]` can call it after the
/// subcommands have been added.
pub trait Grouped {
    fn with_grouped_help(self) -> Self;
}

impl Grouped for Command {
    fn with_grouped_help(self) -> Self {
        let (header, literal) = (*self.get_styles().get_header(), *self.get_styles().get_literal());
        let width = self.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
        let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
        for heading in [LOCAL, OBSERVABILITY, MACHINES, SECURITY, OTHER] {
            template += &format!("\n{header}{heading}:{header:#}\n");
            for command in self.get_subcommands().filter(|command| heading_of(command.get_name()) == heading)
            {
                let about = command.get_about().map(ToString::to_string).unwrap_or_default();
                template += &format!("  {literal}{:width$}{literal:#}  {about}\n", command.get_name());
            }
        }
        template += &format!("\n{header}Commands look for the cluster in this order:{header:#}\n{ORDER}");
        template += "\n`kontiki help COMMAND` describes a command and its flags.";
        self.help_template(template)
    }
}
