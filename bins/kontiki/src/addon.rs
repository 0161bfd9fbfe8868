//! `kontiki addon`

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use host::{
    addon::{self, NAME, Prometheus},
    kubeconfig::Api,
    program,
};
use store_ctl::Table;

use crate::cluster::Cluster;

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
    /// Prometheus, which scrapes all components and has a few alerts
    Prometheus,
}

#[derive(Subcommand)]
enum Action {
    /// Install an add-on, or change it to what these flags say
    Enable(Enable),
    /// Remove an add-on. Its data stays
    Disable {
        /// The add-on
        name: Name,
        /// Also delete its PersistentVolumeClaim
        #[arg(long)]
        delete_data: bool,
    },
    /// List the add-ons, and whether they run
    List,
}

#[derive(Args)]
struct Enable {
    /// The add-on
    name: Name,
    /// Its image
    #[arg(long, default_value = "prom/prometheus:v3.5.0")]
    image: String,
    /// Further rules: a rule file of Prometheus, or one PrometheusRule; may be repeated
    #[arg(long, value_name = "FILE")]
    rules: Vec<PathBuf>,
    /// Seconds between scrapes, and between evaluations of rules
    #[arg(long, value_name = "SECONDS", default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=120))]
    interval: u32,
    /// Size of its volume in GiB when that is made; it keeps 15 days, or what fits into four fifths of the volume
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
                image,
                rules,
                interval,
                storage,
                alertmanager,
            }) => {
                Prometheus { image, rules, interval, storage, alertmanager }.enable(api).await?;
                println!(
                    "Prometheus is enabled. `kontiki addon list` says when it is ready. Its own pages:\n"
                );
                println!("  kubectl -n kube-system port-forward service/{NAME} 9090");
            }
            Self::Disable { name: Name::Prometheus, delete_data } => {
                let has_data = addon::disable(api, delete_data).await?;
                println!("Prometheus is disabled.");
                if has_data {
                    println!("Its data stays in the claim kube-system/{NAME}; --delete-data deletes it.");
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
