//! `cargo xtask api`: the snapshot of the public API in `docs/api.txt`.
//!
//! The declarations come from rustdoc's HTML. Its JSON needs a nightly compiler, and omits the items that are
//! re-exported from other crates.

use std::{collections::BTreeMap, fs, path::Path};

use anyhow::{Context, ensure};
use regex::Regex;

use crate::{cargo::target_directory, verify};

const SNAPSHOT: &str = "docs/api.txt";
const CRATES: [&str; 3] = ["kontiki", "kontiki_client", "kontiki_store"];

/// The third-party types in the API that rustdoc has no URL for. An incompatible upgrade of their crates is a
/// breaking change. `PATH/NAME` allows an ambiguous name in one item only.
const FOREIGN: &str = "BoxFuture BoxStream Bytes CancellationToken Channel JoinError LabelSelector Layer \
    LookupSpan Metric NamedService NamespaceResourceScope Node ObjectMeta ObjectReference OwnerReference Pod \
    Receiver Routes Service SignedDuration Stream Subscriber Taint Timestamp \
    kontiki_client::grpc::ConnectError/Error";

/// A regular expression that is compiled once.
macro_rules! regex {
    ($pattern:literal) => {{
        static REGEX: std::sync::OnceLock<Regex> = std::sync::OnceLock::new();
        REGEX.get_or_init(|| Regex::new($pattern).expect("the pattern is valid"))
    }};
}

/// Maps the path of each public item to its declarations, in HTML.
type Items = BTreeMap<String, Vec<String>>;

/// Builds the documentation, and compares the API with the snapshot or updates the snapshot.
pub fn run(update: bool) -> anyhow::Result<()> {
    ensure!(verify::quick("doc", "--lib --no-deps")?, "rustdoc failed");
    let root = std::env::var_os("CARGO_MANIFEST_DIR").context("xtask must be run by cargo")?;
    let (snapshot, target) = (Path::new(&root).join("../..").join(SNAPSHOT), target_directory()?);
    let mut items = Items::new();
    for name in CRATES {
        read_module(&target.join("doc").join(name), name, &mut items)?;
    }
    let (mut text, mut leaks) = (String::new(), String::new());
    for (path, declarations) in &items {
        text += &format!("{path}\n");
        for html in declarations {
            match internal_type(html, path, &items) {
                None => text += &format!("    {}\n", plain(html)),
                // Users cannot depend on an internal trait, or on a conversion from an internal type.
                Some(_) if html.starts_with("impl") => {}
                Some(name) => leaks += &format!("\n{path}: {name} in `{}`", plain(html)),
            }
        }
    }
    ensure!(leaks.is_empty(), "export these types, hide their users, or add them to FOREIGN:{leaks}");
    let output = if update { snapshot.clone() } else { target.join("api.txt") };
    fs::write(&output, text)?;
    let diff =
        std::process::Command::new("diff").args(["-u", "-F^kontiki"]).args([snapshot, output]).status();
    ensure!(diff?.success(), "the public API has changed: if that is intended, run `cargo xtask api`");
    Ok(())
}

fn read_module(directory: &Path, module: &str, items: &mut Items) -> anyhow::Result<()> {
    let read = |file: &str| fs::read_to_string(directory.join(file)).context(format!("{file} of {module}"));
    let index = read("index.html")?;
    for found in regex!(r"<dt[^>]*><code>(pub use .*?);</code>").captures_iter(&index) {
        let line = plain(&found[1]);
        let name = line.rsplit([' ', ':']).next().unwrap_or_default();
        items.entry(format!("{module}::{name}")).or_default().push(line);
    }
    for found in
        regex!(r#"<dt[^>]*><a class="(\w+)" href="((?:\w+\.)?(\w+)[./][^"]+)""#).captures_iter(&index)
    {
        let (_, [kind, file, name]) = found.extract();
        let path = format!("{module}::{name}");
        let lines = items.entry(path.clone()).or_default();
        if kind == "mod" {
            lines.push(format!("pub mod {name}"));
            read_module(&directory.join(name), &path, items)?;
        } else {
            lines.extend(declarations(&read(file)?));
        }
    }
    Ok(())
}

/// Extracts the definition of an item, followed by its methods and trait implementations in sorted order.
fn declarations(page: &str) -> Vec<String> {
    let end = regex!(r#"id="(blanket-implementations|implementors|foreign-impls|aliased-type)""#);
    let page = end.split(page).next().unwrap_or_default();
    let definition = regex!(r#"(?s)<pre class="rust item-decl">(.*?)</pre>"#).captures(page);
    let definition = definition.map_or("", |found| found.extract::<1>().1[0]);
    let definition = regex!(r"<summary.*?</summary>|\s// [\w ]+|/\*.*?\*/").replace_all(definition, "");
    // Each field, variant and trait method gets its own line.
    let definition = regex!(r"\n(<[^>]*>)* {4}([^ )}])").replace_all(&definition, "\0$2");
    let definition = definition.replace("\n}", "\0}").replace("</details>", "\0");
    let members = regex!(r#"(?s)<h[34] class="code-header">((?:pub|impl).*?)</h[34]>"#).captures_iter(page);
    let mut members: Vec<_> = members.map(|found| found[1].to_owned()).collect();
    // These marker traits differ between compiler versions, or change with private fields.
    let incidental = regex!(r"(Freeze|Unpin|UnwindSafe|StructuralPartialEq) for");
    members.retain(|html| !incidental.is_match(&plain(html)));
    members.sort_by_cached_key(|html| plain(html));
    members.dedup();
    definition.split('\0').map(str::to_owned).chain(members).filter(|html| !plain(html).is_empty()).collect()
}

/// Finds a type that users cannot name in a declaration of the item at `path`.
fn internal_type(html: &str, path: &str, items: &Items) -> Option<String> {
    let public = regex!(r#"<a [^>]*(href="(http|#)|title="\w+ kontiki(_client|_store)?::)[^>]*>\w+</a>"#);
    let text = plain(&public.replace_all(html, "_"));
    let declared =
        regex!(r"^(#\[\w+\] ?)?([A-Z]\w*|pub use .*)|(struct|enum|trait|type|const) \w+|\w+ =|::\w+");
    let (text, own) = (declared.replace_all(&text, ""), path.split("::").next());
    // rustdoc does not know what the other public crates re-export, so only the name can be compared.
    let is_exported = |name: &str| {
        let matches = |it: &String| it.split("::").next() != own && it.rsplit("::").next() == Some(name);
        !["Error", "Handle", "Options"].contains(&name) && items.keys().any(matches)
    };
    let mut names = regex!(r"\b[A-Z]\w*[a-z]\w*").find_iter(&text).map(|name| name.as_str());
    let is_foreign =
        |name: &str| FOREIGN.split(' ').any(|it| it == name || it.split_once('/') == Some((path, name)));
    names
        .find(|name| !["Self", "Fut"].contains(name) && !is_foreign(name) && !is_exported(name))
        .map(str::to_owned)
}

/// Converts HTML to one line of text.
fn plain(html: &str) -> String {
    let text = regex!(r"<[^>]*>|ⓘ")
        .replace_all(&html.replace("<div", " <div").replace("</div>", " "), "")
        .into_owned();
    let text = text.replace("&lt;", "<").replace("&gt;", ">").replace("&#39;", "'").replace("&amp;", "&");
    // The order of these bounds depends on the compiler version.
    let text = text.replace("Sync + Send", "Send + Sync");
    text.split_whitespace().collect::<Vec<_>>().join(" ").replace("( ", "(").replace(", )", ")")
}
