//! A three-replica service that manages Tenants. The replicas share their configuration, as in a StatefulSet.
//!
//! ```text
//! cargo build --release -p kontiki --example replicated_service
//! export SECRET=$(openssl rand -hex 32) PEERS=a=https://localhost:2381,b=https://localhost:2382,c=https://localhost:2383
//! for name in a b c; do NAME=$name DATA_DIR=data/$name target/release/examples/replicated_service serve & done
//! kubectl --kubeconfig data/a/kubeconfig get tenants
//! ```
//!
//! `RELEASE` selects one of three releases of the service, so that one binary can demonstrate upgrades.

use std::{env, path::Path, sync::Arc};

use anyhow::{Context as _, bail};
use kontiki::{
    Builder, CancellationToken, ClusterAdmin, Context, ControlPlane, Crd, Peer, Permissions, Plugin,
    PluginError, Replicas, async_trait, backup,
    client::{self, driver::After},
    serde_json::{Value, json},
    write_private,
};
use kube::{CustomResource, CustomResourceExt as _};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};

const USAGE: &str =
    "usage: replicated_service serve | members | remove NAME | leave | backup | backup-key | restore SOURCE";

#[derive(CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "Tenant", status = "TenantStatus", namespaced)]
struct TenantSpec {
    size: i32,
}

#[derive(Clone, Debug, PartialEq, Deserialize, Serialize, JsonSchema)]
struct TenantStatus {
    /// The provisioned size.
    size: i32,
    /// The replica that runs the controller.
    replica: String,
}

/// Runs on one replica at a time.
struct Provisioner;

#[async_trait]
impl Plugin for Provisioner {
    fn name(&self) -> &str {
        "provisioner"
    }

    fn permissions(&self) -> Permissions {
        Permissions::new().read::<Tenant>().status::<Tenant>()
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        context.controller("provisioner").reconciles(&context.informers.get::<Tenant>()).run_fn(reconcile);
        Ok(())
    }
}

async fn reconcile(tenant: Arc<Tenant>, context: Context) -> Result<After, client::Error> {
    let status = Some(TenantStatus { size: tenant.spec.size, replica: context.instance().to_owned() });
    if tenant.status != status {
        // A status update ignores the spec, so it cannot erase fields added by a later release.
        context.client.update_status(&Tenant { status, ..Tenant::clone(&tenant) }).await?;
    }
    Ok(After::Change)
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let arguments: Vec<String> = env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let data_dir = setting("DATA_DIR")?;
    // ANCHOR: admin
    let admin = ClusterAdmin::new(&data_dir, None);
    match arguments[..] {
        ["serve"] => serve(&data_dir).await?,
        ["members"] => println!("{:#}", json!(admin.members().await?.servers)),
        ["remove", name] => admin.remove_member(name).await?,
        ["leave"] => println!("{} has left the cluster", admin.leave().await?),
        ["backup"] => println!("{}", admin.backup().await?.location),
        ["backup-key"] => println!("{}", admin.backup_key()?),
        ["restore", source] => {
            let key: backup::Key = setting("BACKUP_KEY")?.parse()?;
            builder(&data_dir)?.restore(source, &key, false).await?;
        }
        _ => bail!(USAGE),
    }
    // ANCHOR_END: admin
    Ok(())
}

// ANCHOR: start
async fn serve(data_dir: &str) -> anyhow::Result<()> {
    let server = builder(data_dir)?.start().await?;
    let (mut terminate, shutdown) = (signal(SignalKind::terminate())?, CancellationToken::new());
    write_private(&Path::new(data_dir).join("kubeconfig"), server.kubeconfig()?.as_bytes())?;
    let running = server.run(shutdown.clone());
    tokio::spawn(async move {
        terminate.recv().await;
        shutdown.cancel();
    });
    Ok(running.await?)
}

fn builder(data_dir: &str) -> anyhow::Result<Builder> {
    let mut peers = Vec::new();
    for peer in setting("PEERS")?.split(',') {
        let (name, url) = peer.split_once('=').context("PEERS is a list of NAME=URL")?;
        peers.push(Peer { name: name.into(), url: url.into() });
    }
    let mut backups = backup::Options::default();
    backups.location = env::var("BACKUP_LOCATION").unwrap_or_default();
    let release = env::var("RELEASE").map_or(Ok(1), |release| release.parse())?;
    Ok(ControlPlane::builder()
        .generic()
        .name(setting("NAME")?)
        .data_dir(data_dir)
        .replicas(Replicas::new(peers, setting("SECRET")?))
        .backups(backups)
        .crd(definition(release))
        .plugin(Provisioner))
}
// ANCHOR_END: start

/// Release 2 adds the field `tier`. Release 3 adds the storage version `v2`, which renames `size` to `seats`.
fn definition(release: u8) -> Crd {
    let mut crd = json!(Tenant::crd());
    let versions = &mut crd["spec"]["versions"];
    if release >= 2 {
        spec_schema(&mut versions[0])["properties"]["tier"] = json!({"type": "string"});
    }
    if release < 3 {
        return Crd::new(crd);
    }
    let (mut v1, mut v2) = (versions[0].clone(), versions[0].clone());
    v1["storage"] = json!(false);
    v2["name"] = json!("v2");
    spec_schema(&mut v2)["required"] = json!(["seats"]);
    rename_size(&mut spec_schema(&mut v2)["properties"], "v2");
    *versions = json!([v1, v2]);
    Crd::new(crd).conversion(|tenant, _from, to| {
        if let Some(spec) = tenant.get_mut("spec") {
            rename_size(spec, to);
        }
        Ok(())
    })
}

fn spec_schema(version: &mut Value) -> &mut Value {
    &mut version["schema"]["openAPIV3Schema"]["properties"]["spec"]
}

fn rename_size(fields: &mut Value, version: &str) {
    let (old, new) = if version == "v2" { ("size", "seats") } else { ("seats", "size") };
    if let Some(value) = fields.as_object_mut().and_then(|fields| fields.remove(old)) {
        fields[new] = value;
    }
}

fn setting(name: &str) -> anyhow::Result<String> {
    env::var(name).with_context(|| format!("{name} is not set"))
}
