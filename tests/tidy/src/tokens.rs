//! A minimal Rust tokenizer, sufficient to find paths, items and attributes without a parser.

/// An identifier, keyword, number or single punctuation character.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Token<'a> {
    /// The source text.
    pub text: &'a str,
    /// The 1-based line number.
    pub line: usize,
}

/// The tokens of a file, without comments, strings, characters, and lifetimes.
pub fn tokens(text: &str) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    let (mut rest, mut line) = (text, 1);
    while let Some(first) = rest.chars().next() {
        let (length, is_code) = match first {
            '/' if rest.starts_with("//") => (rest.find('\n').unwrap_or(rest.len()), false),
            '/' if rest.starts_with("/*") => (end(rest, "*/"), false),
            '"' => (string(rest), false),
            '\'' => (quoted(rest), false),
            c if is_word(c) => match raw_string(rest) {
                Some(length) => (length, false),
                None => (word(rest), true),
            },
            c => (c.len_utf8(), !c.is_whitespace()),
        };
        let (token, after) = rest.split_at(length);
        if is_code {
            tokens.push(Token { text: token, line });
        }
        line += token.matches('\n').count();
        rest = after;
    }
    tokens
}

/// Whether `tokens` starts with the sequence `with`.
pub fn begins(tokens: &[Token<'_>], with: &[&str]) -> bool {
    tokens.len() >= with.len() && tokens.iter().zip(with).all(|(token, text)| token.text == *text)
}

/// Returns the length in tokens of the leading item or attribute, up to its `;`, `,` or closing brace.
pub fn item(tokens: &[Token<'_>]) -> usize {
    let mut depth = 0_usize;
    for (at, token) in tokens.iter().enumerate() {
        match token.text {
            "(" | "[" | "{" => depth += 1,
            ")" | "]" | "}" => depth = depth.saturating_sub(1),
            _ => {}
        }
        if depth == 0 && matches!(token.text, ";" | "," | "}") {
            return at + 1;
        }
    }
    tokens.len()
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

fn word(text: &str) -> usize {
    text.find(|c| !is_word(c)).unwrap_or(text.len())
}

/// Returns the offset after the first `close`, or the length of `text` if there is none.
fn end(text: &str, close: &str) -> usize {
    text.find(close).map_or(text.len(), |at| at + close.len())
}

fn string(text: &str) -> usize {
    let mut escaped = false;
    let close = text.char_indices().skip(1).find(|(_, c)| {
        let closes = *c == '"' && !escaped;
        escaped = *c == '\\' && !escaped;
        closes
    });
    close.map_or(text.len(), |(at, _)| at + 1)
}

/// Returns the length of a leading raw string literal, such as `r"..."` or `r#"..."#`.
fn raw_string(text: &str) -> Option<usize> {
    let (prefix, rest) = text.split_at(word(text));
    let hashes = rest.len() - rest.trim_start_matches('#').len();
    let is_raw = matches!(prefix, "r" | "br" | "cr") && rest[hashes..].starts_with('"');
    let open = prefix.len() + hashes + 1;
    is_raw.then(|| open + end(&text[open..], &format!("\"{}", "#".repeat(hashes))))
}

/// Returns the length of a leading character literal or lifetime.
fn quoted(text: &str) -> usize {
    let mut inner = text.chars().skip(1);
    match (inner.next(), inner.next()) {
        (Some('\\'), Some(escaped)) => {
            let from = 2 + escaped.len_utf8();
            from + end(&text[from..], "'")
        }
        (Some(c), Some('\'')) => 2 + c.len_utf8(),
        _ => 1 + word(&text[1..]),
    }
}
