//! `kontiki volume`

use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand};
use host::{
    service,
    target::{self, Target},
    volumes::{self, State},
};
use kontiki::program;
use operations::ClusterAdmin;
use store_ctl::Table;
use volume_backups::{
    Summary,
    admin::{Error, Observer, Volumes},
    resources::{OperationSpec, OperationType, VolumeBackup},
};

use super::{backup::KeyFlag, confirmation::Confirmation, location::Location};
use crate::cluster::Cluster;

/// List, back up, restore and move local volumes, and recover deleted ones.
///
/// Run `list --local`, `recover` and `purge` on the volume's node. The other commands run on a server, or
/// anywhere with an administrator's kubeconfig.
#[derive(Args)]
pub struct Volume {
    #[command(flatten)]
    location: Location,
    #[command(flatten)]
    cluster: Cluster,
    #[command(subcommand)]
    action: Action,
}

#[derive(Args)]
#[group(required = true, multiple = false)]
struct Selection {
    /// Names of PersistentVolumes, or NAMESPACE/CLAIM
    #[arg(value_name = "VOLUME")]
    names: Vec<String>,
    /// Select all volumes on this node
    #[arg(long)]
    node: Option<String>,
    /// Select all volumes in the cluster
    #[arg(long)]
    all: bool,
}

#[derive(Args)]
struct Placement {
    /// Target node [default: chosen automatically]
    #[arg(long, value_name = "NODE")]
    to_node: Option<String>,
    /// Print the plan, and change nothing
    #[arg(long)]
    dry_run: bool,
}

#[derive(Subcommand)]
enum Action {
    /// List the cluster's volumes, or a single volume's backups
    List {
        /// Name of a PersistentVolume, or NAMESPACE/CLAIM
        volume: Option<String>,
        /// List the volumes on this machine's disk, including the trash. Works while the cluster is down
        #[arg(long, conflicts_with = "volume")]
        local: bool,
    },
    /// Back up volumes now
    Backup(Selection),
    /// Restore volumes from their newest copies, for example after their node has failed. Deletes their pods
    Restore {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        placement: Placement,
        /// The backup to restore, from `kontiki volume list VOLUME` [default: the newest copy]
        #[arg(long, value_name = "ID", conflicts_with_all = ["node", "all"])]
        backup: Option<String>,
        /// Also restore a volume whose node is ready. Its current data goes to the trash
        #[arg(long)]
        overwrite: bool,
    },
    /// Move volumes and their pods to another node without data loss
    Move {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        placement: Placement,
    },
    /// Cancel a backup, restore or move
    Cancel(Selection),
    /// Print the password of a volume's restic repository. Works without a cluster
    Password {
        /// Name of the PersistentVolume
        name: String,
        #[command(flatten)]
        key: KeyFlag,
    },
    /// Take a volume out of the trash, and print its PersistentVolume for `kubectl create -f -`
    ///
    /// This also works for a volume that is not in the trash but is unknown to the cluster.
    Recover {
        /// Name of the volume
        name: String,
    },
    /// Erase a volume in the trash now. This cannot be undone
    Purge {
        /// Name of the volume
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

impl Volume {
    pub fn run(self) -> anyhow::Result<()> {
        let Self { location, cluster, action } = self;
        let nodes = || service::find_nodes(location.data_dir().map(Into::into));
        let run = |selection, spec| -> anyhow::Result<()> {
            program::block_on(Box::pin(operate(&location, &cluster, selection, spec)))?
        };
        let placed = |type_, Placement { to_node, dry_run }| OperationSpec {
            type_,
            node: to_node,
            dry_run,
            ..Default::default()
        };
        match action {
            Action::Backup(selection) => run(selection, OperationSpec::default())?,
            Action::Cancel(selection) => {
                run(selection, OperationSpec { cancel: true, ..Default::default() })?
            }
            Action::Move { selection, placement } => run(selection, placed(OperationType::Move, placement))?,
            Action::Restore { selection, placement, backup, overwrite } => run(
                selection,
                OperationSpec { backup, overwrite, ..placed(OperationType::Restore, placement) },
            )?,
            Action::Password { name, key } => {
                ensure!(!name.contains('/'), "expected the name of a PersistentVolume, not a claim");
                println!("{}", key.key_or_server_key(&location)?.volume_password(&name));
            }
            Action::List { volume, local: false } => {
                program::block_on(Box::pin(list(&location, &cluster, volume)))??
            }
            Action::List { local: true, .. } => {
                let mut table = Table::new(&["NODE", "VOLUME", "CLAIM", "SIZE", "STATE"]);
                for (node, entry) in volumes::list(&nodes()?)? {
                    let state = match entry.state {
                        State::Live => "live".to_owned(),
                        State::Trashed(waited) => format!("in trash for {} min", waited.as_secs() / 60),
                        State::Held => "held in trash".to_owned(),
                    };
                    let size = format!("{} MiB", entry.measure().div_ceil(1 << 20));
                    table.row(&[&node, &entry.name, &entry.claim.as_deref().unwrap_or("-"), &size, &state]);
                }
                println!("{table}");
            }
            Action::Recover { name } => {
                let volume = volumes::locate(&nodes()?, &name)?.0.recover(&name)?;
                println!("{}", serde_json::to_string_pretty(&volume)?);
                eprintln!(
                    "Recovered {name}. Create this PersistentVolume, then undelete or create its claim."
                );
            }
            Action::Purge { name, confirmation } => {
                let (directory, entry) = volumes::locate(&nodes()?, &name)?;
                if entry.state == State::Live {
                    return Err(volumes::Error::NotInTrash(name).into());
                }
                confirmation.require(&format!(
                    "this permanently erases {name} from the trash: {} MiB of the claim {}",
                    entry.measure().div_ceil(1 << 20),
                    entry.claim.as_deref().unwrap_or("that used it")
                ))?;
                directory.purge(&name)?;
                println!("Erased {name}.");
            }
        }
        Ok(())
    }
}

/// Connects to the first [target](target::candidates), with the server's keys if it has a usable server.
async fn connect(location: &Location, cluster: &Cluster) -> anyhow::Result<Volumes> {
    let has_server = match target::candidates(None, location.data_dir()).first() {
        Some(Target::Directory(_)) => true,
        Some(Target::Machine) => location.find().is_ok_and(|(dir, _)| dir.exists()),
        Some(Target::Kubeconfig(_) | Target::KubeconfigVariable) | None => false,
    };
    if cluster.is_named() || !has_server && location.port.is_none() {
        return Ok(Volumes::new(cluster.connect().await?));
    }
    let (data_dir, port) = location.find()?;
    Ok(Volumes::connect(&ClusterAdmin::new(data_dir, port)).await?)
}

async fn list(location: &Location, cluster: &Cluster, name: Option<String>) -> anyhow::Result<()> {
    let cluster = connect(location, cluster)
        .await
        .context("cannot list the cluster's volumes (--local lists this machine's)")?;
    let found = cluster.find(name.as_slice()).await?;
    if let (Some(_), [volume]) = (name, found.as_slice()) {
        let mut table = Table::new(&["BACKUP", "TIME", "SIZE", "STATE"]);
        for VolumeBackup { spec, status, .. } in cluster.backups(&volume.name).await? {
            let state = match status.conditions.get(VolumeBackup::RESTORABLE) {
                Some(verdict) if verdict.status != "True" => verdict.reason.to_lowercase(),
                _ if status.rejected => "rejected".to_owned(),
                _ => "complete".to_owned(),
            };
            let size = format!("{} MiB", spec.bytes.div_ceil(1 << 20));
            let time = spec.time.map(|time| time.0).unwrap_or_default();
            table.row(&[&format!("{:.8}", spec.snapshot), &time, &size, &state]);
        }
        println!("{table}");
        warn_if_unprotected(volume);
        return Ok(());
    }
    let mut table = Table::new(&["CLAIM", "VOLUME", "NODE", "LAST BACKUP", "STATE"]);
    for volume in found {
        let claim = volume.claim.as_deref().unwrap_or("-");
        let state = format!("{}{}", volume.activity.as_deref().unwrap_or("idle"), volume.problems());
        table.row(&[&claim, &volume.name, &volume.node, &volume.backup_age(), &state]);
    }
    println!("{table}");
    if cluster.report().await?.has_absent_volumes {
        eprintln!(
            "note: volumes that are not in the cluster also have backups; see absentVolumes in \
             `kubectl get backuplocation default -o yaml`"
        );
    }
    Ok(())
}

async fn operate(
    location: &Location,
    cluster: &Cluster,
    selection: Selection,
    spec: OperationSpec,
) -> anyhow::Result<()> {
    let cluster = connect(location, cluster).await?;
    let mut found = cluster.find(&selection.names).await?;
    found.retain(|volume| selection.node.as_ref().is_none_or(|node| *node == volume.node));
    // Fail on an empty selection. Otherwise a mistyped node name would suggest that the node is safe to
    // remove.
    ensure!(selection.all || !found.is_empty(), "no node with that name has local volumes");
    if spec == OperationSpec::default() && cluster.report().await?.is_remote == Some(false) {
        found.iter().for_each(warn_if_unprotected);
    }
    let printer = Printer::default();
    if spec.cancel {
        cluster.cancel(&found, &printer).await?;
    } else {
        cluster.run(&found, &spec, &printer).await?;
    }
    let failures = printer.failures.into_inner();
    ensure!(failures == 0, "{failures} of {} volumes failed", found.len());
    Ok(())
}

fn warn_if_unprotected(volume: &Summary) {
    if let Some(why) = &volume.unprotected {
        eprintln!("warning: {} is not protected: {why}", volume.label());
    }
}

#[derive(Default)]
struct Printer {
    failures: AtomicUsize,
}

impl Observer for Printer {
    fn progress(&self, volume: &Summary, activity: &str) {
        eprintln!("{}: {activity}", volume.name);
    }

    fn finished(&self, volume: &Summary, result: &Result<String, Error>) {
        self.failures.fetch_add(result.is_err().into(), Ordering::Relaxed);
        match result {
            Ok(message) => println!("{}: {message}", volume.label()),
            Err(error) => println!("{}: Error: {}", volume.label(), kontiki::client::error::chain(error)),
        }
    }
}
