//! Generates the book's table of failure behavior. `UPDATE_BOOK=1` rewrites it.

use std::{fs, time::Duration};

use super::bounds;

const HEADER: &str = "| Failure | Response | Typical | Limit |\n|---|---|---|---|\n";

/// The failure, the response, the measured time in seconds, and the bound.
const ROWS: &[(&str, &str, Option<u64>, Duration)] = &[
    (
        "A server fails, or its disk fills up or hangs",
        "The virtual IP moves",
        Some(2),
        bounds::VIRTUAL_IP_FAILOVER,
    ),
    (
        "",
        "Another server runs the [scheduler and controllers](architecture.md#plugins)",
        None,
        bounds::PLUGIN_FAILOVER,
    ),
    ("", "It is removed from the `kubernetes` Service", None, bounds::SERVER_ENDPOINT_REMOVAL),
    ("", "Other nodes have renewed their Leases elsewhere, and stay `Ready`", None, bounds::NODE_LEASE_GAP),
    (
        "A server is partitioned",
        "It also [rejects requests and closes watches](architecture.md#stale-servers)",
        Some(5),
        bounds::STALE_SERVER,
    ),
    ("A node loses power", "Its pool addresses move", None, bounds::POOL_ADDRESS_FAILOVER),
    (
        "",
        "Its pods are [marked not ready](nodes.md#node-failure-detection)",
        Some(10),
        bounds::NODE_UNREACHABLE,
    ),
    (
        "",
        "[Stateless replicas are rescheduled](nodes.md#fast-replacement)",
        Some(35),
        bounds::FAST_REPLACEMENT,
    ),
    (
        "An agent stops",
        "Containers keep running; the node becomes `NotReady`",
        Some(40),
        bounds::NODE_NOT_READY,
    ),
    (
        "A node stays `NotReady`",
        "Its remaining pods are evicted; a later controller failover restarts this time",
        None,
        bounds::EVICTION,
    ),
    (
        "A node's full disk is freed",
        "[Disk pressure](nodes.md#disk-pressure) ends",
        None,
        bounds::DISK_PRESSURE_RECOVERY,
    ),
];

fn table() -> String {
    let mut table = HEADER.to_owned();
    for (failure, response, typical_s, bound) in ROWS {
        assert!(typical_s.is_none_or(|typical_s| typical_s <= bound.as_secs()), "{response}");
        let typical = typical_s.map(|seconds| format!("{seconds} s")).unwrap_or_default();
        table +=
            &format!("| {failure} | {response} | {typical} | {} s |\n", bound.as_secs()).replace("|  ", "| ");
    }
    table
}

#[test]
fn the_book_states_the_current_bounds() {
    let path = std::env::var("CARGO_MANIFEST_DIR").unwrap() + "/../../docs/high-availability.md";
    let page = fs::read_to_string(&path).unwrap();
    let start = page.find(HEADER).unwrap();
    let stated = &page[start..=start + page[start..].find("\n\n").unwrap()];
    if std::env::var_os("UPDATE_BOOK").is_some() {
        return fs::write(path, page.replace(stated, &table())).unwrap();
    }
    assert_eq!(stated, table(), "the table is stale: run this test with UPDATE_BOOK=1");
}
