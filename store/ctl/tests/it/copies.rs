//! Tests `make-mirror`.

use super::{DEADLINE, Store, start};

async fn holds(store: &Store, expected: &str) {
    let wait = async {
        while store.run_ctl("get --prefix").await.unwrap() != expected {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    };
    if tokio::time::timeout(DEADLINE, wait).await.is_err() {
        store.check("get --prefix", expected).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mirror_replicates_changes() {
    let (source, destination) = (start().await, start().await);
    // Write more keys than fit in one page or one transaction.
    let many: String = (0..1100).map(|number| format!("put many/{number:04} {number}\n")).collect();
    for lines in many.lines().collect::<Vec<_>>().chunks(100) {
        source.run_ctl_with(&["txn"], &format!("\n{}\n\n\n", lines.join("\n"))).await.unwrap();
    }
    source.check("put app/a 1", "OK\n").await;
    source.check("put other x", "OK\n").await;
    let mirror = ["make-mirror", &destination.url, "--prefix", "app/", "--dest-prefix", "copy/"];
    let changes = async {
        holds(&destination, "copy/a\n1\n").await;
        source.check("put app/b 2", "OK\n").await;
        holds(&destination, "copy/a\n1\ncopy/b\n2\n").await;
        source.run_ctl_with(&["txn"], "\nput app/c 3\nput app/d 4\ndel app/a\n\n\n").await.unwrap();
        source.check("put other y", "OK\n").await;
        holds(&destination, "copy/b\n2\ncopy/c\n3\ncopy/d\n4\n").await;
    };
    tokio::select! {
        ended = source.run_ctl_with(&mirror, "") => panic!("the mirror ended: {ended:?}"),
        () = changes => {}
    }
    // The three changes of one revision must be mirrored in one transaction.
    let moments = destination.run_ctl("get copy/c copy/e -w json").await.unwrap();
    let moments: serde_json::Value = serde_json::from_str(&moments).unwrap();
    assert_eq!(moments["kvs"][0]["mod_revision"], moments["kvs"][1]["mod_revision"]);
    assert_eq!(destination.run_ctl_with(&["del", "", "--prefix"], "").await.as_deref(), Ok("3\n"));
    let mirror =
        ["make-mirror", &destination.url, "--prefix", "many/", "--no-dest-prefix", "--max-txn-ops", "7"];
    let whole = async {
        while destination.run_ctl("get --prefix --count-only").await.unwrap() != "1100\n" {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        ended = source.run_ctl_with(&mirror, "") => panic!("the mirror ended: {ended:?}"),
        done = tokio::time::timeout(DEADLINE, whole) => done.unwrap(),
    }
    destination.check("get many/1042", "").await;
    destination.check("get 0042", "0042\n42\n").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mirror_can_start_at_an_available_revision() {
    let (source, destination) = (start().await, start().await);
    for key in ["a", "b", "c"] {
        source.check(&format!("put {key} 1"), "OK\n").await;
    }
    let mirror = ["make-mirror", &destination.url, "--rev", "3"];
    tokio::select! {
        ended = source.run_ctl_with(&mirror, "") => panic!("the mirror ended: {ended:?}"),
        () = holds(&destination, "b\n1\nc\n1\n") => {}
    }
    source.check("compact 4", "compacted revision 4\n").await;
    let error = source.run_ctl_with(&mirror, "").await.unwrap_err();
    assert!(error.contains("required revision has been compacted"), "{error}");
    let both = ["make-mirror", &destination.url, "--dest-prefix", "x", "--no-dest-prefix"];
    assert!(source.run_ctl_with(&both, "").await.unwrap_err().contains("cannot be used with"));
    let nobody = source.run_ctl_with(&["make-mirror", "127.0.0.1:1"], "").await.unwrap_err();
    assert_eq!(nobody, "cannot reach 127.0.0.1:1");
}
