//! The unit tests of the harness in `tests/parity`, which need no cluster.

use std::process::Command;

#[test]
fn timelines_are_compared_by_order_and_with_a_tolerance() -> anyhow::Result<()> {
    let tests = tidy::root().join("tests/parity/harness/timeline_test.py");
    let output = Command::new("python3").arg("-B").arg(tests).output()?;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
