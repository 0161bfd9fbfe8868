//! Tests for the tokenizer.

use tidy::tokens::{Token, item, tokens};

#[test]
fn only_code_has_tokens() {
    let check = |text: &str, expect: &[&str]| {
        let found: Vec<&str> = tokens(text).iter().map(|token| token.text).collect();
        assert_eq!(found, expect, "{text}");
    };
    check("a::b // c\n/* d */ e", &["a", ":", ":", "b", "e"]);
    check(r#"f("g \" h", 'i', '\'', '\n') k"#, &["f", "(", ",", ",", ",", ")", "k"]);
    check(r##"r#"l " m"# r#type br"\" n"##, &["r", "#", "type", "n"]);
    check("&'o p", &["&", "p"]);
}

#[test]
fn a_token_knows_its_line() {
    assert_eq!(tokens("a \"b\n\"\n c").last(), Some(&Token { text: "c", line: 3 }));
}

#[test]
fn an_item_ends_with_its_body_or_terminator() {
    let check = |text: &str, expect: usize| assert_eq!(item(&tokens(text)), expect, "{text}");
    check("mod a { fn b() {} } fn c() {}", 10);
    check("mod a; mod b;", 3);
    check("fn a(b: [u8; 2], c: d) { e; } f", 19);
}
