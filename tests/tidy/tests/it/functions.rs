//! A function outside tests must be short enough to read as a whole.

use tidy::{
    Source, sources_without_tests,
    tokens::{self, begins},
};

/// Maximum lines of code in a function. The longest are event loops and tables, with a little over 100.
/// Comments, blank lines and the contents of strings do not count.
const LINES_MAX: usize = 110;

fn faults(source: &Source) -> Vec<String> {
    let (tokens, _) = source.tokens();
    let mut faults = Vec::new();
    for at in 0..tokens.len() {
        // `fn(` is a pointer type.
        if !begins(&tokens[at..], &["fn"]) || begins(&tokens[at..], &["fn", "("]) {
            continue;
        }
        // `item` also ends at a comma, such as the one in `Result<T, E>`.
        let mut end = at + tokens::item(&tokens[at..]);
        while end < tokens.len() && tokens[end - 1].text == "," {
            end += tokens::item(&tokens[end..]);
        }
        let lines = tokens[at..end].chunk_by(|a, b| a.line == b.line).count();
        if lines > LINES_MAX {
            faults.push(format!(
                "{}:{}: {} has {lines} lines",
                source.path,
                tokens[at].line,
                tokens[at + 1].text
            ));
        }
    }
    faults
}

#[test]
fn no_function_is_too_long() {
    let sources = sources_without_tests().expect("the sources are readable");
    let faults: Vec<String> = sources.iter().flat_map(faults).collect();
    assert!(faults.is_empty(), "split these functions, to at most {LINES_MAX} lines:\n{}", faults.join("\n"));
}

#[test]
fn a_long_function_is_found() {
    let faults = |signature: &str, line: &str, count: usize| {
        let text = format!("{signature} {{\n{}}}\nfn other() {{}}", line.repeat(count));
        faults(&Source { path: "x.rs".into(), text })
    };
    for signature in ["fn run()", "pub async fn run<A, B>(a: [A; 2], b: fn(B)) -> Result<A, B>"] {
        assert_eq!(faults(signature, "a();\n", LINES_MAX - 1), ["x.rs:1: run has 111 lines"]);
        assert!(faults(signature, "a();\n// b\n\n", LINES_MAX - 2).is_empty());
    }
    for other in ["#[cfg(test)]\nfn run()", "fn run();\nstruct A"] {
        assert!(faults(other, "a,\n", LINES_MAX).is_empty(), "{other}");
    }
}
