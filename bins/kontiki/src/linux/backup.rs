//! `kontiki backup`, and the server's backup flags.

use std::{
    io::{self, IsTerminal as _},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand};
use kontiki::program;
use operations::{
    ClusterAdmin,
    backup::{self, Key, Location, Options},
};
use volume_backups::admin::Volumes;

/// Create, list and verify server backups.
///
/// A backup is one encrypted file containing the store, the cluster keys and the configuration. Restore it
/// with `kontiki restore`.
#[derive(Args)]
pub struct Backup {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    server: super::location::Location,
}

#[derive(Subcommand)]
enum Command {
    /// Create a backup and wait until it is verified
    Now,
    /// List the backups in a location, oldest first
    List {
        /// A directory or s3://BUCKET/PREFIX [default: the local server's backup location]
        location: Option<String>,
        #[command(flatten)]
        s3: S3,
    },
    /// Verify backups by reading them in full and decrypting every object
    Verify {
        /// One backup, or a location to verify all backups that match the key [default: the local server's
        /// backup location]
        source: Option<String>,
        #[command(flatten)]
        key: KeyFlag,
        #[command(flatten)]
        s3: S3,
    },
    /// Print the backup key. Keep a copy outside the cluster: no backup can be restored without it
    Key,
}

/// Backup flags of `kontiki server`.
#[derive(Args)]
pub struct Schedule {
    /// Backup location: a directory or s3://BUCKET/PREFIX [default: DATA_DIR/backups]
    #[arg(long, value_name = "LOCATION")]
    backup_location: Option<String>,
    /// Interval between scheduled backups; 0 disables them, but not `kontiki backup now` [default: 6h]
    #[arg(long, value_name = "DURATION", value_parser = go_duration::parse_with_days)]
    backup_interval: Option<Duration>,
    /// Number of backups that each server keeps [default: 8]
    #[arg(long, value_name = "NUMBER")]
    backup_retention: Option<std::num::NonZeroUsize>,
    #[command(flatten)]
    s3: S3,
}

#[derive(Args)]
struct S3 {
    /// URL of the S3 server [default: the AWS endpoint for the region]
    #[arg(long = "backup-s3-endpoint", value_name = "URL")]
    s3_endpoint: Option<String>,
    /// Region of the S3 bucket [default: us-east-1]
    #[arg(long = "backup-s3-region", value_name = "REGION")]
    s3_region: Option<String>,
    /// CA certificate of the S3 server [default: the system's trust store]
    #[arg(long = "backup-s3-ca-file", value_name = "FILE")]
    s3_ca_file: Option<PathBuf>,
    /// File with aws_access_key_id and aws_secret_access_key [default: AWS_ACCESS_KEY_ID and
    /// AWS_SECRET_ACCESS_KEY]
    #[arg(long = "backup-s3-credentials-file", value_name = "FILE")]
    s3_credentials_file: Option<PathBuf>,
}

#[derive(Args)]
pub struct KeyFlag {
    /// File containing the output of `kontiki backup key` [default: KONTIKI_BACKUP_KEY, or a prompt]
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

impl Backup {
    pub fn run(self) -> anyhow::Result<()> {
        let data_dir = || server_dir(&self.server);
        // With an explicit location, backups can also be read on a machine without a server.
        let options = |s3: &S3, is_needed: bool| -> anyhow::Result<Options> {
            let own = data_dir().and_then(|dir| Ok(backup::source(&dir)?.backups));
            Ok(s3.apply(if is_needed { own? } else { own.unwrap_or_default() }))
        };
        match &self.command {
            Command::Now => {
                let completed = program::block_on(ClusterAdmin::new(data_dir()?, None).backup())??;
                println!(
                    "{}: revision {}, {} bytes, verified",
                    completed.location, completed.revision, completed.bytes
                );
            }
            Command::List { location, s3 } => {
                let options = options(s3, location.is_none())?;
                let location = Location::open(location.as_ref().unwrap_or(&options.location), &options)?;
                for entry in location.list()? {
                    println!("{}  {} bytes", location.path_of(&entry.name), entry.bytes);
                }
            }
            Command::Verify { source, key, s3 } => {
                let options = options(s3, source.is_none())?;
                let key = key.key_or_server_key(&self.server)?;
                verify(source.as_ref().unwrap_or(&options.location), &options, &key)?;
                if source.is_none() {
                    program::block_on(Box::pin(report_volumes(&self.server)))??;
                }
            }
            Command::Key => println!("{}", key_of(&data_dir()?)?),
        }
        Ok(())
    }
}

fn server_dir(server: &super::location::Location) -> anyhow::Result<PathBuf> {
    host::local::server_dirs(&server.find()?.0)?.into_iter().next().context("the cluster has no server")
}

fn verify(source: &str, options: &Options, key: &Key) -> anyhow::Result<()> {
    let (location, name) = Location::of_archive(source, options)?;
    let names: Vec<String> = match name {
        Some(name) => vec![name],
        None => {
            location.list()?.into_iter().filter(|entry| entry.is_for(key)).map(|entry| entry.name).collect()
        }
    };
    ensure!(!names.is_empty(), "{source} has no backup for this key");
    let mut failures = 0;
    for name in &names {
        let outcome = location.verify(name, key).map(|whole| whole.snapshot).map_err(anyhow::Error::from);
        failures += usize::from(outcome.is_err());
        match outcome {
            Ok(snapshot) => {
                println!(
                    "{}: intact, revision {}, {} keys",
                    location.path_of(name),
                    snapshot.revision,
                    snapshot.keys
                );
            }
            Err(why) => println!("{}: {why:#}", location.path_of(name)),
        }
    }
    ensure!(failures == 0, "{failures} of {} backups cannot be restored", names.len());
    Ok(())
}

/// Prints the results of the cluster's own checks of volume backups, which are too large to read on demand.
async fn report_volumes(server: &super::location::Location) -> anyhow::Result<()> {
    let (data_dir, port) = server.find()?;
    let read = async { Volumes::connect(&ClusterAdmin::new(data_dir, port)).await?.report().await };
    let Ok(Ok(report)) = tokio::time::timeout(Duration::from_secs(10), read).await else {
        eprintln!("The state of volume backups is unknown, because the server does not respond.");
        return Ok(());
    };
    report.volumes.iter().for_each(|volume| println!("Volume {volume}"));
    ensure!(report.location_faults.is_empty(), "{}", report.location_faults.join("; "));
    Ok(())
}

/// Returns the backup key of the server that uses `data_dir`.
pub fn key_of(data_dir: &Path) -> anyhow::Result<Key> {
    Ok(ClusterAdmin::new(data_dir, None).backup_key()?)
}

impl Schedule {
    pub fn options(&self) -> Options {
        let mut options = self.s3.apply(Options::default());
        options.location = self.backup_location.clone().unwrap_or_default();
        options.interval = self.backup_interval.unwrap_or(options.interval);
        options.retention = self.backup_retention.map_or(options.retention, |number| number.get());
        options
    }
}

impl S3 {
    fn apply(&self, mut options: Options) -> Options {
        options.s3_endpoint = self.s3_endpoint.clone().or(options.s3_endpoint);
        options.s3_region = self.s3_region.clone().or(options.s3_region);
        options.s3_ca_file = self.s3_ca_file.clone().or(options.s3_ca_file);
        options.s3_credentials_file = self.s3_credentials_file.clone().or(options.s3_credentials_file);
        options
    }
}

impl KeyFlag {
    /// Like [`Self::key_or_prompt`], but tries the key of this machine's server before prompting.
    pub fn key_or_server_key(&self, server: &super::location::Location) -> anyhow::Result<Key> {
        match (self.explicit_key()?, server_dir(server).and_then(|dir| key_of(&dir))) {
            (Some(key), _) | (None, Ok(key)) => Ok(key),
            (None, Err(_)) => self.key_or_prompt(),
        }
    }

    /// Returns the key from the flag or the environment, or prompts for it on the terminal.
    pub fn key_or_prompt(&self) -> anyhow::Result<Key> {
        if let Some(key) = self.explicit_key()? {
            return Ok(key);
        }
        ensure!(io::stdin().is_terminal(), "the backup key is required: specify --key-file");
        eprint!("backup key: ");
        let mut line = String::new();
        io::stdin().read_line(&mut line)?;
        Ok(line.parse()?)
    }

    fn explicit_key(&self) -> anyhow::Result<Option<Key>> {
        let text = match &self.key_file {
            Some(path) => Some(
                std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?,
            ),
            None => std::env::var("KONTIKI_BACKUP_KEY").ok(),
        };
        Ok(text.map(|text| text.parse::<Key>()).transpose()?)
    }
}
