//! Checks that the simulation is deterministic without our compiler flags and with the newest dependencies.

use k8s_openapi::api::core::v1::Pod;
use kontiki::simulation::{Faults, Simulation, State};
use kube::{Api, Client, CustomResourceExt as _, api::PostParams};
use tokio::sync::mpsc;

use crate::{
    Result,
    backup::{Backup, BackupSpec},
    controller::BackupController,
};

kontiki::simulation::install!();

pub fn the_controller_survives_one_seed() -> Result {
    Simulation::new()
        .crd(Backup::crd())
        .plugin(|| BackupController { terms: mpsc::channel(1).0 })
        .faults(Faults::all().single_max(0))
        .convergence_timeout(std::time::Duration::from_secs(30))
        .eventually("the pod exists", |state: &State| {
            state.get::<Pod>("default", "monday").map(drop).ok_or("no pod")
        })
        .seeds(0..1)
        .run(create_backup);
    Ok(())
}

async fn create_backup(client: Client) -> kube::Result<()> {
    let backup = Backup::new("monday", BackupSpec { disk: "photos".into() });
    Api::<Backup>::default_namespaced(client).create(&PostParams::default(), &backup).await.map(drop)
}
