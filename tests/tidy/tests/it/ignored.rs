//! Every test belongs to `make test` or `make nightly`. Neither runs ignored tests.

use tidy::sources;
use tidy::tokens::{begins, tokens};

/// Whether the code has an `ignore` attribute, conditional or not.
fn ignores_a_test(code: &str) -> bool {
    let tokens = tokens(code);
    (0..tokens.len()).map(|at| &tokens[at..]).any(|rest| {
        let mut attribute = rest.iter().map(|token| token.text).take_while(|text| *text != "]");
        begins(rest, &["#", "[", "ignore"])
            || begins(rest, &["#", "[", "cfg_attr"]) && attribute.any(|text| text == "ignore")
    })
}

#[test]
fn no_test_is_ignored() -> anyhow::Result<()> {
    let ignoring = sources()?.into_iter().filter(|source| ignores_a_test(&source.text));
    let paths: Vec<_> = ignoring.map(|source| source.path).collect();
    assert!(paths.is_empty(), "move ignored tests to a module named `nightly` or a benchmark: {paths:?}");
    Ok(())
}

#[test]
fn ignored_tests_are_found() {
    assert!(ignores_a_test("#[test] #[ignore] fn slow() {}"));
    assert!(ignores_a_test("#[cfg_attr(debug_assertions, ignore = \"slow\")] fn slow() {}"));
    assert!(!ignores_a_test("#[cfg_attr(test, inline)] fn ignore() {} // #[ignore]"));
}
