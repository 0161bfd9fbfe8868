//! `kontiki addon`

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand, ValueEnum};
use host::{
    addon::{self, NAME, Prometheus},
    kubeconfig::Api,
};
use kontiki::program;
use store_ctl::Table;

use crate::{cluster::Cluster, duration};

/// Install or remove an add-on, such as Prometheus
#[derive(Args)]
pub struct Addon {
    #[command(flatten)]
    cluster: Cluster,
    #[command(subcommand)]
    action: Action,
}

#[derive(Clone, Copy, ValueEnum)]
enum Name {
    /// Prometheus, configured to scrape all components, with basic alerts
    Prometheus,
}

#[derive(Subcommand)]
enum Action {
    /// Install an add-on, or reconfigure it with these flags
    Enable(Enable),
    /// Remove an add-on, keeping its data
    Disable {
        /// Name of the add-on
        name: Name,
        /// Also delete the add-on's PersistentVolumeClaim
        #[arg(long)]
        delete_data: bool,
    },
    /// List the add-ons and their status
    List,
}

#[derive(Args)]
struct Enable {
    /// Name of the add-on
    name: Name,
    /// Container image
    // The alias keeps scripts that were written for version 0.1 working.
    #[arg(long, alias = "image", value_name = "IMAGE", default_value = "prom/prometheus:v3.5.0")]
    container_image: String,
    /// Additional rules: a Prometheus rule file or one PrometheusRule; may be repeated
    #[arg(long, value_name = "FILE")]
    rules: Vec<PathBuf>,
    /// Scrape and rule evaluation interval
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration::between(1, 120))]
    interval: Duration,
    /// Volume size in GiB, applied at creation; retention is 15 days or 80% of the volume, whichever is
    /// reached first
    #[arg(long, value_name = "GIB", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=65536))]
    storage: u32,
    /// Send alerts to this Alertmanager; may be repeated
    #[arg(long, value_name = "HOST:PORT")]
    alertmanager: Vec<String>,
}

impl Addon {
    pub fn run(self) -> anyhow::Result<()> {
        program::block_on(async { self.action.run(&self.cluster.connect().await?).await })?
    }
}

impl Action {
    async fn run(self, api: &Api) -> anyhow::Result<()> {
        match self {
            Self::Enable(Enable {
                name: Name::Prometheus,
                container_image: image,
                rules,
                interval,
                storage,
                alertmanager,
            }) => {
                let interval = interval.as_secs().try_into()?;
                Prometheus { image, rules, interval, storage, alertmanager }.enable(api).await?;
                println!(
                    "Prometheus is enabled. Check its readiness with `kontiki addon list`. To open its \
                     web UI:\n"
                );
                println!("  kubectl -n kube-system port-forward service/{NAME} 9090");
            }
            Self::Disable { name: Name::Prometheus, delete_data } => {
                let has_data = addon::disable(api, delete_data).await?;
                println!("Prometheus is disabled.");
                if has_data {
                    println!(
                        "Its data remains in the PersistentVolumeClaim kube-system/{NAME}; use \
                     --delete-data to delete it."
                    );
                }
            }
            Self::List => {
                let state =
                    addon::is_ready(api).await?.map(|ready| if ready { "ready" } else { "not ready" });
                let mut table = Table::new(&["NAME", "STATE"]);
                table.row(&[&"prometheus", &state.unwrap_or("disabled")]);
                println!("{table}");
            }
        }
        Ok(())
    }
}
