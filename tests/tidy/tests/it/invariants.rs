//! docs/invariants.md defines every invariant that the code cites, and names tests that exist.

use std::fs::read_to_string;

use tidy::{root, sources};

/// Returns the IDs in `invariants S1 and S2`, `(S1, S2)` and `"S1: message"`.
fn citations(text: &str) -> Vec<&str> {
    let is_id = |word: &&str| {
        matches!(word.as_bytes(), [b'A'..=b'Z', b'1'..=b'9'] | [b'A'..=b'Z', b'1'..=b'9', b'0'..=b'9'])
    };
    let named = text.split("nvariant").skip(1).map(|rest| rest.trim_start_matches('s'));
    // Without the word "invariant", only these letters distinguish an ID from a name such as `V1`.
    let bare = text.split(['(', '"']).filter(|rest| rest.starts_with(['A', 'C', 'D', 'L', 'N', 'S']));
    let lists = named.chain(bare).map(|rest| rest.split([' ', '\n', ',', '.', ':', ';', ')']));
    let is_filler = |word: &str| matches!(word, "" | "and" | "to" | "//" | "///" | "//!");
    lists.flat_map(|words| words.filter(|word| !is_filler(word)).take_while(is_id)).collect()
}

#[test]
fn every_cited_invariant_is_defined() -> anyhow::Result<()> {
    let page = read_to_string(root().join("docs/invariants.md"))?;
    for source in sources()? {
        for id in citations(&source.text) {
            assert!(page.contains(&format!("\n| {id} |")), "{}: docs/invariants.md lacks {id}", source.path);
        }
    }
    Ok(())
}

#[test]
fn citations_are_found() {
    let text = "(invariants C1 and\n//! C13). Invariant D2: no V1 (S2, S6) (V2) \"N1: no\"";
    assert_eq!(citations(text), ["C1", "C13", "D2", "S2", "S6", "N1"]);
}

#[test]
fn every_named_test_exists() -> anyhow::Result<()> {
    let (page, sources) = (read_to_string(root().join("docs/invariants.md"))?, sources()?);
    let lines = sources.iter().flat_map(|source| source.code().zip(source.code().skip(1)));
    let tests =
        lines.filter(|((_, line), _)| line.starts_with("#[test") || line.starts_with("#[tokio::test"));
    let tests: String = tests.map(|(_, (_, signature))| signature).collect();
    for row in page.lines().filter(|line| line.starts_with("| ") && !line.starts_with("| ID ")) {
        let cell = row.rsplit('|').nth(1).expect("a row has cells").trim();
        for name in cell.split(", ").filter(|name| *name != "None").map(|name| name.trim_matches('`')) {
            assert!(tests.contains(&format!("fn {name}(")), "docs/invariants.md: {name} is not a test");
        }
    }
    Ok(())
}
