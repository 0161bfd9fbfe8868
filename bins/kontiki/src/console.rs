//! `kontiki console`, and the console's static files.

use std::process::{Command, Stdio};

use anyhow::Context as _;
use clap::Args;
use console::Files;
use http::{Method, Uri, uri::Authority};
use kontiki::program;
use serde::Deserialize;
use serde_json::Value;

use crate::cluster::Cluster;

/// Static files embedded by `build.rs`, as name and contents.
static EMBEDDED: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/console.rs"));

/// Open the web console, signed in as the kubeconfig user.
///
/// Prints a single-use link, valid for one minute, and opens it in the browser. The session has the user's
/// permissions and expires after 12 hours, or earlier if the certificate or token does. The console uses the
/// server certificate, so the browser shows a warning unless it trusts the cluster CA.
#[derive(Args)]
pub struct Console {
    #[command(flatten)]
    cluster: Cluster,
    /// Only print the link
    #[arg(long)]
    no_browser: bool,
    /// Address of the console, such as a forwarded port [default: the API host with the console port]
    #[arg(long, value_name = "HOST:PORT")]
    console_address: Option<Authority>,
}

#[derive(Deserialize)]
struct Code {
    code: String,
    port: u16,
}

impl Console {
    pub fn run(self) -> anyhow::Result<()> {
        let link = program::block_on(Box::pin(self.link()))??;
        println!("{link}");
        if !self.no_browser && !open(&link) {
            eprintln!("Open this link in a browser. It can be used once, within one minute.");
        }
        Ok(())
    }

    async fn link(&self) -> anyhow::Result<String> {
        let api = self.cluster.connect().await?;
        let issued = api.json::<Code>(Method::POST, "/kontiki/v1/console", None).await;
        let Code { code, port } = issued.context("cannot sign in to the console")?;
        let own = format!("{}:{port}", api.server.host().unwrap_or_default());
        let origin = format!("https://{}", self.console_address.as_ref().map_or(own, Authority::to_string));
        // Verify the console's certificate in the CLI, because a browser that does not trust the cluster CA
        // cannot distinguish the console from another process listening on its port.
        let console = api.at(origin.parse::<Uri>()?)?;
        let response = console.json::<Value>(Method::GET, "/console/v1/ping", None).await;
        response.with_context(|| {
            format!("this cluster's console is not at {origin}; specify its address with --console-address")
        })?;
        Ok(format!("{origin}/#code={code}"))
    }
}

/// Returns the console's static files, or `None` if the binary was built without them. `KONTIKI_CONSOLE_DIR`
/// overrides them for development.
pub fn files() -> Option<Files> {
    let directory = std::env::var_os("KONTIKI_CONSOLE_DIR").and_then(|path| std::path::absolute(path).ok());
    directory.map(Files::Directory).or_else(|| (!EMBEDDED.is_empty()).then_some(Files::Embedded(EMBEDDED)))
}

/// Opens `link` in a browser. Returns whether one was started.
fn open(link: &str) -> bool {
    let has_display = ["DISPLAY", "WAYLAND_DISPLAY"].into_iter().any(|name| std::env::var_os(name).is_some());
    let opener = if cfg!(target_os = "macos") { Some("open") } else { has_display.then_some("xdg-open") };
    let browser = std::env::var_os("BROWSER").or_else(|| opener.map(Into::into));
    browser.is_some_and(|browser| {
        Command::new(browser)
            .arg(link)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .is_ok()
    })
}
