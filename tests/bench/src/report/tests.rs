use serde_json::{Value, json};

use super::*;

fn render_example(root: &Path) -> anyhow::Result<BTreeMap<String, String>> {
    let template = "{{losses}}\n## Store\n{{keys}} keys\n{{bench store --keys=5}}\n## API\n{{bench api}}\n";
    render(root, template, "Text\n| etcd | A store | stale |\n| k3s | More | stale |\n")
}

fn save(root: &Path, command: &str, sha256: &str, metrics: &[Value]) {
    let subject = json!({"version": "1", "commit": "c", "sha256": sha256, "bytes": 1, "machine": "m"});
    let results = json!({"peer": "etcd 3", "metrics": metrics});
    let run = json!({"subject": subject, "command": command, "busy_cores": 0, "results": results});
    let name = command.split(' ').next().unwrap();
    write(&root.join(format!("{RESULTS}/{name}.json")), &run.to_string()).unwrap();
}

/// A metric for which the peer measured 10 in every round.
fn metric(what: &str, unit: &str, kontiki: [f64; 3]) -> Value {
    json!({"what": what, "unit": unit, "higher_is_better": unit == "/s", "kontiki": kontiki, "peer": [10, 10, 10]})
}

#[test]
fn every_lost_round_is_listed() {
    let root = tempfile::tempdir().unwrap();
    let metrics = [
        metric("cheap", "ms", [5.0; 3]),
        metric("fast", "/s", [20.0; 3]),
        metric("close", "ms", [9.0, 11.0, 8.0]),
        metric("slow", "/s", [5.0, f64::NAN, 5.0]),
    ];
    save(root.path(), "store --keys=5", "a", &metrics);
    let files = render_example(root.path()).unwrap();
    let losses: Vec<_> = files[PAGE].lines().filter(|line| line.starts_with("| Store: ")).collect();
    let expected = [
        "| Store: close | 9.00 ms | 10.0 ms | 0.90 | 0.80–1.10 |",
        "| Store: slow | 5.00 /s | 10.0 /s | 2.00 | 2.00–2.00 (2 of 3 rounds) |",
    ];
    assert_eq!(losses, expected);
    assert!(files[PAGE].contains("These sections have no peer for some or all rows: API."));
    assert!(files[PAGE].contains("\n5 keys\n") && files[PAGE].ends_with("## API\nNot measured\n"));
    let chart = &files["docs/images/performance-store.svg"];
    assert_eq!(chart.matches(r#"class="behind""#).count(), 1);
    assert!(chart.contains(">cheap<") && chart.contains(">fast (inverse rate)<"));
}

#[test]
fn only_whole_numbers_are_grouped() {
    for (text, grouped) in
        [("999", "999"), ("1000", "1,000"), ("12003040", "12,003,040"), ("0.1234", "0.1234")]
    {
        assert_eq!(template::group_thousands(text), grouped);
    }
}

#[tokio::test]
async fn the_page_is_not_replaced_without_results() {
    let root = tempfile::tempdir().unwrap();
    let (template, output) = ("page.md".into(), root.path().into());
    let options = Options { only: Vec::new(), render: true, commit: None, template, output };
    let error = run(options).await.unwrap_err();
    assert!(error.to_string().contains("no saved results"), "{error}");
    assert!(!root.path().join(PAGE).exists());
}

#[test]
fn a_missing_peer_fails_its_section() {
    let metrics = [metric("dns", "us", [1.0; 3]), metric("ingress", "us", [1.0; 3])];
    let mut results: Results =
        serde_json::from_value(json!({"peer": "CoreDNS", "metrics": metrics})).unwrap();
    assert!(check_complete("net", &results).is_ok());
    results.metrics[1].peer.clear();
    assert!(check_complete("net", &results).is_err() && check_complete("idle", &results).is_ok());
}

#[test]
fn the_readme_keeps_no_stale_figure() {
    let root = tempfile::tempdir().unwrap();
    save(root.path(), "store --keys=5", "a", &[metric("CPU per put, 1000 clients", "us", [5.0; 3])]);
    let figure = "CPU per put with 1,000 clients: **5.00 us**, against 10.0 us for etcd 3";
    let expected = format!("Text\n| etcd | A store | {figure} |\n| k3s | More | Not measured |\n");
    assert_eq!(render_example(root.path()).unwrap()[README], expected);
}

#[test]
fn results_of_other_binaries_or_sizes_are_rejected() {
    let root = tempfile::tempdir().unwrap();
    save(root.path(), "api", "a", &[]);
    for (command, sha256, error) in
        [("store --keys=5", "b", "another binary"), ("store --keys=6", "a", "other options")]
    {
        save(root.path(), command, sha256, &[]);
        assert!(render_example(root.path()).unwrap_err().to_string().contains(error));
    }
}

#[test]
fn the_published_figures_agree() {
    let root = Path::new(&std::env::var_os("CARGO_MANIFEST_DIR").unwrap()).join("../..");
    let [template, readme, page] = [TEMPLATE, README, PAGE].map(|path| read(&root.join(path)).unwrap());
    let files = render(&root, &template, &readme).unwrap();
    assert!(!files[PAGE].contains("{{"), "{TEMPLATE} has an unknown placeholder");
    let figures: Vec<_> =
        readme.lines().filter_map(|line| line.split_once(": **")?.1.split_once(" for ")).collect();
    assert_eq!(figures.len(), 3, "a row of the README has no figure");
    for (pair, _) in figures {
        assert!(page.contains(&format!("| {} |", pair.replace("**, against", " |"))), "{PAGE} lacks {pair}");
    }
    for (path, text) in files.into_iter().filter(|_| root.join(RESULTS).exists()) {
        assert!(
            read(&root.join(&path)).unwrap() == text,
            "{path} differs: run `cargo xtask bench report --render`"
        );
    }
}
