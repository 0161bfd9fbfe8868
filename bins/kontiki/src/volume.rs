//! `kontiki volume`

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand};
use futures::future::join_all;
use host::{
    program, service,
    volumes::{self, State},
};
use operations::{
    ClusterAdmin,
    volumes::admin::{Error, Request, Verb, Volumes},
};
use store_ctl::Table;

use crate::{backup::KeyFlag, location::Location};

/// List, back up, restore and move local volumes, and recover deleted ones.
///
/// Run `list --local`, `recover` and `purge` on the volume's node, and the other commands on a server.
#[derive(Args)]
pub struct Volume {
    #[command(flatten)]
    location: Location,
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

#[derive(Args, Default)]
struct Placement {
    /// Target node [default: chosen automatically]
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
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
    /// Restore volumes from their backups, for example after their node has failed. Deletes their pods
    Restore {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        placement: Placement,
        /// The backup to restore, from `kontiki volume list VOLUME` [default: the newest]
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
    },
}

impl Volume {
    pub fn run(self) -> anyhow::Result<()> {
        let Self { location, action } = self;
        let nodes = || service::find_nodes(location.data_dir.clone());
        let run = |verb,
                   selection: Selection,
                   Placement { to, dry_run },
                   snapshot,
                   overwrite|
         -> anyhow::Result<()> {
            let request = Request { verb, node: to, snapshot, ..Request::default() };
            program::block_on(Box::pin(operate(&location, selection, request, overwrite, dry_run)))?
        };
        match action {
            Action::Backup(selection) => run(Verb::Backup, selection, Placement::default(), None, false)?,
            Action::Cancel(selection) => run(Verb::Cancel, selection, Placement::default(), None, false)?,
            Action::Move { selection, placement } => run(Verb::Move, selection, placement, None, false)?,
            Action::Restore { selection, placement, backup, overwrite } => {
                run(Verb::Restore, selection, placement, backup, overwrite)?
            }
            Action::Password { name, key } => {
                ensure!(!name.contains('/'), "expected the name of a PersistentVolume, not a claim");
                println!("{}", key.key_or_server_key(&location)?.volume_password(&name));
            }
            Action::List { volume, local: false } => program::block_on(Box::pin(list(&location, volume)))??,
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
                let volume = volumes::locate(&nodes()?, &name)?.recover(&name)?;
                println!("{}", serde_json::to_string_pretty(&volume)?);
                eprintln!(
                    "Recovered {name}. Create this PersistentVolume, then undelete or create its claim."
                );
            }
            Action::Purge { name } => {
                volumes::locate(&nodes()?, &name)?.purge(&name)?;
                println!("Erased {name}.");
            }
        }
        Ok(())
    }
}

async fn connect(location: &Location) -> anyhow::Result<Volumes> {
    let (data_dir, port) = location.find()?;
    Ok(Volumes::connect(&ClusterAdmin::new(data_dir, port)).await?)
}

async fn list(location: &Location, name: Option<String>) -> anyhow::Result<()> {
    let cluster = connect(location)
        .await
        .context("cannot list the cluster's volumes (--local lists this machine's)")?;
    let found = cluster.find(name.as_slice()).await?;
    if let (Some(_), [volume]) = (name, found.as_slice()) {
        let mut table = Table::new(&["BACKUP", "TIME", "SIZE"]);
        for backup in cluster.backups(&volume.name).await? {
            let size = format!("{} MiB", backup.bytes.div_ceil(1 << 20));
            table.row(&[
                &format!("{:.8}", backup.snapshot),
                &jiff::Timestamp::from_second(backup.time)?,
                &size,
            ]);
        }
        println!("{table}");
        return Ok(());
    }
    let mut table = Table::new(&["CLAIM", "VOLUME", "NODE", "LAST BACKUP", "STATE"]);
    for volume in found {
        let failure = volume.failure.as_ref().map(|why| format!("; last error: {why}")).unwrap_or_default();
        let state = format!("{}{failure}", volume.activity.as_deref().unwrap_or("idle"));
        table.row(&[
            &volume.claim.as_deref().unwrap_or("-"),
            &volume.name,
            &volume.node,
            &volume.backup_age(),
            &state,
        ]);
    }
    println!("{table}");
    Ok(())
}

async fn operate(
    location: &Location,
    selection: Selection,
    request: Request,
    overwrite: bool,
    dry_run: bool,
) -> anyhow::Result<()> {
    let cluster = &connect(location).await?;
    let mut found = cluster.find(&selection.names).await?;
    found.retain(|volume| selection.node.as_ref().is_none_or(|node| *node == volume.node));
    // Fail on an empty selection. Otherwise a mistyped node name would suggest that the node is safe to
    // remove.
    ensure!(selection.all || !found.is_empty(), "no node with that name has local volumes");
    // Plans depend on the pods, so compute all plans before an operation deletes any pod.
    let mut plans = Vec::new();
    for volume in &found {
        plans.push(cluster.plan(&volume.name, request.clone(), overwrite).await);
    }
    let runs = found.iter().zip(plans).map(|(volume, plan)| async move {
        let result: Result<String, Error> = match plan {
            Ok(plan) if dry_run => Ok(plan.to_string()),
            Ok(plan) => cluster.run(&plan, |name, activity| eprintln!("{name}: {activity}")).await,
            Err(error) => Err(error),
        };
        let has_failed = result.is_err();
        let message = result.unwrap_or_else(|error| format!("Error: {:#}", anyhow::Error::from(error)));
        println!("{}: {}", volume.label(), message.replace(char::is_control, " "));
        usize::from(has_failed)
    });
    let failures: usize = join_all(runs).await.into_iter().sum();
    ensure!(failures == 0, "{failures} of {} volumes failed", found.len());
    Ok(())
}
