//! The flags with which a command finds a cluster and a user in a kubeconfig.

use std::path::PathBuf;

use clap::Args;
use host::kubeconfig::{self, Api, Error, Kubeconfig};

#[derive(Args, Clone)]
pub struct Cluster {
    /// The kubeconfig [default: $KUBECONFIG, else that of the cluster in .kontiki, else ~/.kube/config, else the installed one]
    #[arg(long, value_name = "FILE", global = true)]
    kubeconfig: Option<PathBuf>,
    /// The context of the kubeconfig [default: the current one]
    #[arg(long, value_name = "NAME", global = true)]
    context: Option<String>,
}

impl Cluster {
    pub async fn connect(&self) -> Result<Api, Error> {
        Api::connect(self.chosen()?).await
    }

    /// Whether a flag names a kubeconfig or a context.
    pub fn is_named(&self) -> bool {
        self.kubeconfig.is_some() || self.context.is_some()
    }

    /// The kubeconfig, with the chosen context as its current one.
    pub fn chosen(&self) -> Result<Kubeconfig, Error> {
        let mut kubeconfig = kubeconfig::find(self.kubeconfig.as_deref())?;
        kubeconfig.current_context = self.context.clone().or(kubeconfig.current_context);
        Ok(kubeconfig)
    }
}
