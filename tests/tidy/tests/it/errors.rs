//! Errors are types: `Result<_, String>` appears in no public signature.

use tidy::{
    sources_without_tests,
    tokens::{Token, begins, tokens},
};

/// Directories in which even private code must not use `String` as an error type.
const STRICT: [&str; 3] = ["control-plane/operations/", "control-plane/volume-backups/", "node-agent/"];

/// The line of each `String` error, and whether it is in a public signature.
fn string_errors(tokens: &[Token<'_>]) -> Vec<(usize, bool)> {
    let mut found = Vec::new();
    // For each open brace, whether its members are public without `pub`.
    let mut scopes = Vec::new();
    // The start of the current item or field, and the bracket depth within it.
    let (mut start, mut depth) = (0, 0);
    for (at, token) in tokens.iter().enumerate() {
        let (head, rest) = (&tokens[start..at], &tokens[at..]);
        let has = |words: &[&str]| (0..head.len()).any(|at| begins(&head[at..], words));
        let is_public = || scopes.last() == Some(&true) || has(&["pub"]) && !has(&["pub", "("]);
        match token.text {
            "Result" if has_string_error(rest) => found.push((token.line, is_public())),
            "Err" | "Error" if has(&["type"]) && begins(&rest[1..], &["=", "String"]) => {
                found.push((token.line, true))
            }
            "{" => {
                scopes.push(is_public() && !["fn", "struct", "mod", "="].iter().any(|word| has(&[word])));
                (start, depth) = (at + 1, 0);
            }
            "}" => {
                scopes.pop();
                (start, depth) = (at + 1, 0);
            }
            // Reset the depth at the end of a constant, because a shift operator in its value looks like
            // unbalanced angle brackets.
            ";" if depth == 0 || has(&["="]) && !has(&["fn"]) => (start, depth) = (at + 1, 0),
            "," if depth == 0 && !has(&["where"]) => start = at + 1,
            _ => depth += nesting(tokens, at),
        }
    }
    found
}

/// Whether the tokens begin with a `Result<_, String>`.
fn has_string_error(tokens: &[Token<'_>]) -> bool {
    let mut depth = 0;
    (1..tokens.len())
        .map_while(|at| {
            depth += nesting(tokens, at);
            (depth > 0).then(|| depth == 1 && begins(&tokens[at..], &[",", "String"]))
        })
        .any(|is_string| is_string)
}

fn nesting(tokens: &[Token<'_>], at: usize) -> i32 {
    match tokens[at].text {
        ">" if tokens[at - 1].text == "-" => 0,
        "<" | "(" | "[" => 1,
        ">" | ")" | "]" => -1,
        _ => 0,
    }
}

#[test]
fn errors_are_not_strings() {
    let sources = sources_without_tests().unwrap();
    let mut faults = Vec::new();
    for source in &sources {
        let is_strict = STRICT.iter().any(|directory| source.path.starts_with(directory));
        let found =
            string_errors(&source.tokens().0).into_iter().filter(|(_, is_public)| *is_public || is_strict);
        faults.extend(found.map(|(line, _)| format!("{}:{line}", source.path)));
    }
    assert!(faults.is_empty(), "use an error type instead of String:\n{}", faults.join("\n"));
}

#[test]
fn string_errors_are_found_with_their_visibility() {
    for (code, is_public) in [
        ("pub fn a(b: [u8; 2], c: C) -> Result<fn() -> D, String> {}", Some(true)),
        ("pub trait A { fn b() {} fn c() -> Vec<Result<(), String>>; }", Some(true)),
        ("pub struct A { b: B, pub c: Result<(), String> }", Some(true)),
        ("pub type A<T> = Result<T, String>;", Some(true)),
        ("impl FromStr for A { type Err = String; }", Some(true)),
        ("pub struct A { pub b: B, c: Result<(), String> }", Some(false)),
        ("pub(crate) fn a() -> Result<(), String> {}", Some(false)),
        ("pub const A: u8 = 1 << 2; fn b() -> Result<(), String> {}", Some(false)),
        ("pub fn a() { let b: Result<(), String>; }", Some(false)),
        ("pub fn a() -> (Result<Map<A, String>, E>, String) {}", None),
    ] {
        assert_eq!(string_errors(&tokens(code)).first().map(|found| found.1), is_public, "{code}");
    }
}
