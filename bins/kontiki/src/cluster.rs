//! Flags that select a kubeconfig and context.

use std::path::PathBuf;

use clap::Args;
use host::kubeconfig::{self, Api, Error, Kubeconfig};

#[derive(Args, Clone)]
pub struct Cluster {
    /// Path to the kubeconfig [default: see `kontiki help`]
    #[arg(long, value_name = "FILE", global = true)]
    kubeconfig: Option<PathBuf>,
    /// Kubeconfig context to use [default: the current context]
    #[arg(long, value_name = "NAME", global = true)]
    context: Option<String>,
}

impl Cluster {
    pub async fn connect(&self) -> Result<Api, Error> {
        Api::connect(self.load_selected_context()?).await
    }

    /// Whether `--kubeconfig` or `--context` was specified.
    #[cfg(target_os = "linux")]
    pub fn is_named(&self) -> bool {
        self.kubeconfig.is_some() || self.context.is_some()
    }

    /// Loads the kubeconfig and makes the selected context current.
    pub fn load_selected_context(&self) -> Result<Kubeconfig, Error> {
        let mut kubeconfig = kubeconfig::find(self.kubeconfig.as_deref())?;
        kubeconfig.current_context = self.context.clone().or(kubeconfig.current_context);
        Ok(kubeconfig)
    }
}
