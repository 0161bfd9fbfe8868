//! Tests run with the assertions that an embedding application's debug build enables.

#[test]
fn the_test_profile_checks_our_crates_and_openraft() -> anyhow::Result<()> {
    let manifest: toml::Table = std::fs::read_to_string(tidy::root().join("Cargo.toml"))?.parse()?;
    let profile = &manifest["profile"]["quick"];
    for settings in [profile, &profile["package"]["openraft"], &profile["package"]["validit"]] {
        for check in ["debug-assertions", "overflow-checks"] {
            assert_eq!(settings.get(check).and_then(toml::Value::as_bool), Some(true), "{check}");
        }
    }
    Ok(())
}
