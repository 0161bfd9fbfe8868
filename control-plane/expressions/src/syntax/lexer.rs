//! The lexer.

use super::source::Issue;

/// A token. String tokens keep their quotes and prefixes; `literal` decodes them.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Token<'t> {
    Ident(&'t str),
    Int(&'t str),
    Uint(&'t str),
    Double(&'t str),
    Text(&'t str),
    Bytes(&'t str),
    Symbol(&'static str),
    End,
}

impl Token<'_> {
    /// The token's text for error messages.
    pub fn display(&self) -> &str {
        match self {
            Self::Ident(text)
            | Self::Int(text)
            | Self::Uint(text)
            | Self::Double(text)
            | Self::Text(text)
            | Self::Bytes(text) => text,
            Self::Symbol(symbol) => symbol,
            Self::End => "<EOF>",
        }
    }
}

/// Operators and punctuation, longest first so that matching is greedy.
const SYMBOLS: [&str; 24] = [
    "==", "!=", "<=", ">=", "&&", "||", "<", ">", "[", "]", "{", "}", "(", ")", ".", ",", "-", "!", "?", ":",
    "+", "*", "/", "%",
];

/// Splits `text` into tokens, each with its offset in code points. The last token is `End`.
pub(super) fn tokens(text: &str) -> Result<Vec<(Token<'_>, u32)>, Issue> {
    let mut found = Vec::new();
    let mut rest = text;
    let mut at = 0u32;
    loop {
        let skipped = blank(rest);
        at += count(&rest[..skipped]);
        rest = &rest[skipped..];
        let Some(first) = rest.chars().next() else { break };
        let (token, length) = next(rest, first).ok_or_else(|| {
            let display = if matches!(first, '"' | '\'') {
                rest.lines().next().unwrap_or("")
            } else {
                &rest[..first.len_utf8()]
            };
            Issue::new(at, format!("Syntax error: token recognition error at: '{display}'"))
        })?;
        found.push((token, at));
        at += count(&rest[..length]);
        rest = &rest[length..];
    }
    found.push((Token::End, at));
    Ok(found)
}

fn count(text: &str) -> u32 {
    u32::try_from(text.chars().count()).expect("an expression has at most 100,000 code points")
}

/// Returns the length in bytes of leading whitespace and comments.
fn blank(text: &str) -> usize {
    let mut length = 0;
    loop {
        let rest = &text[length..];
        let spaces = rest.len() - rest.trim_start_matches([' ', '\t', '\r', '\n', '\u{c}']).len();
        let comment = rest[spaces..].starts_with("//");
        let to_line_end = if comment { rest[spaces..].find('\n').unwrap_or(rest.len() - spaces) } else { 0 };
        if spaces + to_line_end == 0 {
            return length;
        }
        length += spaces + to_line_end;
    }
}

fn next(rest: &str, first: char) -> Option<(Token<'_>, usize)> {
    let bytes = rest.as_bytes();
    if first.is_ascii_digit() || (first == '.' && bytes.get(1).is_some_and(u8::is_ascii_digit)) {
        return Some(number(rest));
    }
    if let Some(length) = quoted(rest) {
        return Some((Token::Text(&rest[..length]), length));
    }
    if matches!(first, 'b' | 'B')
        && let Some(length) = quoted(&rest[1..])
    {
        return Some((Token::Bytes(&rest[..=length]), length + 1));
    }
    if first.is_ascii_alphabetic() || first == '_' {
        let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
        return Some((Token::Ident(&rest[..end]), end));
    }
    let symbol = SYMBOLS.iter().find(|symbol| rest.starts_with(**symbol))?;
    Some((Token::Symbol(symbol), symbol.len()))
}

fn number(rest: &str) -> (Token<'_>, usize) {
    let bytes = rest.as_bytes();
    let digits = |from: usize| bytes[from..].iter().take_while(|b| b.is_ascii_digit()).count();
    let unsigned = |end: usize| matches!(bytes.get(end), Some(b'u' | b'U'));
    if bytes[0] == b'0' && bytes.get(1) == Some(&b'x') {
        let end = 2 + bytes[2..].iter().take_while(|b| b.is_ascii_hexdigit()).count();
        if end > 2 {
            return if unsigned(end) {
                (Token::Uint(&rest[..=end]), end + 1)
            } else {
                (Token::Int(&rest[..end]), end)
            };
        }
    }
    let mut end = digits(0);
    let mut double = false;
    if bytes.get(end) == Some(&b'.') && digits(end + 1) > 0 {
        double = true;
        end += 1 + digits(end + 1);
    }
    if matches!(bytes.get(end), Some(b'e' | b'E')) {
        let sign = usize::from(matches!(bytes.get(end + 1), Some(b'+' | b'-')));
        if digits(end + 1 + sign) > 0 {
            double = true;
            end += 1 + sign + digits(end + 1 + sign);
        }
    }
    match double {
        true => (Token::Double(&rest[..end]), end),
        false if unsigned(end) => (Token::Uint(&rest[..=end]), end + 1),
        false => (Token::Int(&rest[..end]), end),
    }
}

/// Returns the length in bytes of a leading string literal, including any raw prefix.
fn quoted(rest: &str) -> Option<usize> {
    let prefix = usize::from(rest.starts_with(['r', 'R']));
    let body = &rest[prefix..];
    let quote = ["\"\"\"", "'''", "\"", "'"].into_iter().find(|quote| body.starts_with(quote))?;
    let mut at = quote.len();
    let bytes = body.as_bytes();
    while at < bytes.len() {
        if body.as_bytes()[at..].starts_with(quote.as_bytes()) {
            return Some(prefix + at + quote.len());
        }
        match bytes[at] {
            b'\\' if prefix == 0 => at += 2,
            b'\n' | b'\r' if quote.len() == 1 => return None,
            _ => at += 1,
        }
    }
    None
}
