//! `kontiki image`

use std::path::PathBuf;

use anyhow::Context;
use clap::Subcommand;
use host::{local::images, service};
use runtime::image::build::{self, Recipe};
use store_ctl::Table;

use super::location::Directory;

/// Build, import, list and remove container images without a registry.
#[derive(Subcommand)]
pub enum Image {
    /// Import an archive (OCI or `docker save`, optionally compressed) into every node on this machine
    ///
    /// Prints the digest of each image. Containers that start afterwards use the imported build. The nodes
    /// may be stopped.
    Import {
        /// Path to the archive, or `-` for standard input
        file: PathBuf,
        #[command(flatten)]
        directory: Directory,
    },
    /// List the images of every node on this machine
    List {
        #[command(flatten)]
        directory: Directory,
    },
    /// Remove images from every node on this machine
    ///
    /// If an image has several tags, naming one of them removes only that tag.
    Rm {
        /// Tag, NAME@DIGEST or image ID
        #[arg(required = true, value_name = "IMAGE")]
        names: Vec<String>,
        /// Remove an image even if a running container uses it. The container keeps running
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        directory: Directory,
    },
    /// Build the web server image used by the examples from a static busybox
    BuildHello {
        /// Where to write the archive
        file: PathBuf,
        /// Name of the image
        #[arg(long, default_value = "docker.io/library/kontiki-hello:1")]
        name: String,
        /// Version shown on the image's web page
        #[arg(long, value_name = "VERSION", default_value = "1")]
        page_version: String,
        /// Path of a statically linked busybox
        #[arg(long, default_value = "/bin/busybox")]
        busybox: PathBuf,
    },
}

impl Image {
    pub fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Import { file, directory } => {
                let imported = images::import(&service::claim_nodes(directory.data_dir)?, &file);
                for image in imported.with_context(|| format!("cannot import {}", file.display()))? {
                    // Pods report the first digest in their status.
                    let reference = image.digests.first().unwrap_or(&image.id);
                    let digest = reference.rsplit('@').next().unwrap_or_default();
                    for name in image.tags.iter().chain(image.tags.is_empty().then_some(reference)) {
                        println!("imported {name} {digest}");
                    }
                }
            }
            Self::Rm { names, force, directory } => {
                let nodes = service::find_nodes(directory.data_dir)?;
                for name in names {
                    images::remove(&nodes, &name, force)?;
                    println!("removed {name}");
                }
            }
            Self::List { directory } => {
                let mut table = Table::new(&["NODE", "ID", "SIZE", "IMAGE"]);
                for (node, image) in images::list(&service::find_nodes(directory.data_dir)?)? {
                    let id = format!("{:.12}", image.id.trim_start_matches("sha256:"));
                    table.row(&[&node, &id, &image.size, &Vec::from_iter(image.tags).join(", ")]);
                }
                println!("{table}");
            }
            Self::BuildHello { file, name, page_version, busybox } => {
                anyhow::ensure!(
                    busybox.exists(),
                    "{} is missing; on Debian, `apt-get install busybox-static` provides it",
                    busybox.display()
                );
                build::build(&Recipe::hello(&name, &page_version, &busybox), &file)
                    .with_context(|| format!("building {}", file.display()))?;
            }
        }
        Ok(())
    }
}
