//! The built-in plugins use no client method that other plugins cannot.

use tidy::sources;
use tidy::tokens::{begins, tokens};

/// What a plugin reaches through its `Context`.
const REACHABLE: [&str; 5] = ["typed/", "informer/", "driver.rs", "object.rs", "plugin/context.rs"];

fn hides_a_function(code: &str) -> bool {
    let tokens = tokens(code);
    (0..tokens.len()).any(|at| {
        let signature = tokens[at..].iter().map(|token| token.text);
        begins(&tokens[at..], &["#", "[", "doc", "(", "hidden"])
            && signature.take_while(|text| ![":", "{", ";"].contains(text)).any(|text| text == "fn")
    })
}

#[test]
fn the_client_hides_no_method_from_plugins() -> anyhow::Result<()> {
    let mut reachable = sources()?;
    reachable.retain(|source| {
        let file = source.path.strip_prefix("control-plane/client/src/");
        file.is_some_and(|file| REACHABLE.iter().any(|prefix| file.starts_with(prefix)))
    });
    assert!(reachable.len() >= REACHABLE.len(), "the client's files have moved");
    let hiding = reachable.into_iter().filter(|source| hides_a_function(&source.text));
    let paths: Vec<_> = hiding.map(|source| source.path).collect();
    assert!(paths.is_empty(), "make these functions public or private, but not hidden: {paths:?}");
    Ok(())
}

#[test]
fn hidden_functions_are_found() {
    assert!(hides_a_function("#[doc(hidden)] #[boxed] pub async fn send() {}"));
    assert!(!hides_a_function("struct A { #[doc(hidden)] pub field: u8 } fn shown() {}"));
}
