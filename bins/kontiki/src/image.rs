//! `kontiki image`

use std::path::PathBuf;

use anyhow::Context;
use clap::Subcommand;
use host::{local::images, program, service};
use runtime::image::build::{self, Recipe};
use store_ctl::Table;

/// Build, import and list container images without a registry.
#[derive(Subcommand)]
pub enum Image {
    /// Import an archive (OCI or `docker save`, optionally gzipped) into every node on this machine
    ///
    /// The archive is stored in the `images` directory and imported again whenever a node starts.
    Import {
        /// Path to the archive
        file: PathBuf,
        /// Directory of a cluster started by `up` [default: the installed node, or .kontiki]
        #[arg(long, value_name = "DIR", env = "KONTIKI_DATA_DIR")]
        data_dir: Option<PathBuf>,
    },
    /// List the images of every running node on this machine
    List {
        /// Directory of a cluster started by `up` [default: the installed node, or .kontiki]
        #[arg(long, value_name = "DIR", env = "KONTIKI_DATA_DIR")]
        data_dir: Option<PathBuf>,
    },
    /// Build the web server image used by the examples from a static busybox
    BuildHello {
        /// Where to write the archive
        file: PathBuf,
        /// Name of the image
        #[arg(long, default_value = "docker.io/library/kontiki-hello:1")]
        name: String,
        /// Version shown on the image's web page
        #[arg(long, default_value = "1")]
        version: String,
        /// Path of a statically linked busybox
        #[arg(long, default_value = "/bin/busybox")]
        busybox: PathBuf,
    },
}

impl Image {
    pub fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Import { file, data_dir } => {
                let names = program::block_on(images::import(&service::find_nodes(data_dir)?, &file))??;
                names.iter().for_each(|name| println!("imported {name}"));
                Ok(())
            }
            Self::List { data_dir } => {
                let listed = program::block_on(images::list(&service::find_nodes(data_dir)?))??;
                let mut table = Table::new(&["NODE", "SIZE", "IMAGE"]);
                for image in listed {
                    table.row(&[&image.node, &image.bytes, &image.names.join(", ")]);
                }
                println!("{table}");
                Ok(())
            }
            Self::BuildHello { file, name, version, busybox } => {
                anyhow::ensure!(
                    busybox.exists(),
                    "{} is missing; on Debian, `apt-get install busybox-static` provides it",
                    busybox.display()
                );
                build::build(&Recipe::hello(&name, &version, &busybox), &file)
                    .with_context(|| format!("building {}", file.display()))
            }
        }
    }
}
