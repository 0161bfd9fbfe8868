//! Parsing of number, list, map and object literals.

use super::lexer::Token;
use super::parser::Parser;
use super::source::Issue;
use super::tree::{Entry, Init, Kind, Literal};

impl Parser<'_> {
    /// Parses a signed number without consuming its last token.
    pub(super) fn number(&mut self) -> Result<Literal, Issue> {
        let (token, at) = self.peek();
        let sign = if token == Token::Symbol("-") { "-" } else { "" };
        if !sign.is_empty() {
            self.advance();
        }
        let split = |text| str::strip_prefix(text, "0x").map_or((text, 10), |digits| (digits, 16));
        let (kind, parsed) = match self.peek().0 {
            Token::Int(text) => {
                let (digits, radix) = split(text);
                ("int", i64::from_str_radix(&format!("{sign}{digits}"), radix).ok().map(Literal::Int))
            }
            Token::Uint(text) => {
                let (digits, radix) = split(&text[..text.len() - 1]);
                ("uint", u64::from_str_radix(digits, radix).ok().map(Literal::Uint))
            }
            Token::Double(text) => {
                let parsed = format!("{sign}{text}").parse().ok().filter(|value: &f64| value.is_finite());
                ("double", parsed.map(Literal::Double))
            }
            _ => ("number", None),
        };
        parsed.ok_or_else(|| Issue::new(at, format!("invalid {kind} literal")))
    }

    /// Parses comma-separated expressions up to `close` and returns their count.
    pub(super) fn list(&mut self, close: &'static str) -> Result<usize, Issue> {
        let mut count = 0;
        if self.take(close).is_some() {
            return Ok(count);
        }
        loop {
            self.expression()?;
            count += 1;
            if self.take(",").is_none() {
                self.expect(close)?;
                return Ok(count);
            }
        }
    }

    /// Consumes a separator or `close`, and returns whether another element follows. Allows a trailing comma.
    fn follows(&mut self, close: &'static str) -> Result<bool, Issue> {
        if self.take(",").is_some() {
            return Ok(self.take(close).is_none());
        }
        self.expect(close).map(|_| false)
    }

    pub(super) fn elements(&mut self) -> Result<(), Issue> {
        let (_, at) = self.advance();
        let (mut count, mut optional) = (0, Vec::new());
        let mut more = self.take("]").is_none();
        while more {
            if self.take("?").is_some() {
                optional.push(count);
            }
            self.expression()?;
            count += 1;
            more = self.follows("]")?;
        }
        let elements = self.pop_all(count);
        self.push(at, Kind::List { elements, optional })
    }

    pub(super) fn entries(&mut self) -> Result<(), Issue> {
        let (_, at) = self.advance();
        let mut optional = Vec::new();
        let mut more = self.take("}").is_none();
        while more {
            optional.push(self.take("?").is_some());
            self.expression()?;
            self.expect(":")?;
            self.expression()?;
            more = self.follows("}")?;
        }
        self.push_map(at, &optional)
    }

    #[inline(never)]
    fn push_map(&mut self, at: u32, optional: &[bool]) -> Result<(), Issue> {
        let mut nodes = self.pop_all(2 * optional.len()).into_iter();
        let mut entries = Vec::with_capacity(optional.len());
        while let (Some(key), Some(value)) = (nodes.next(), nodes.next()) {
            entries.push(Entry { key, value, optional: optional[entries.len()] });
        }
        self.push(at, Kind::Map(entries))
    }

    /// Parses the fields of `Name{..}`. The name is already on the stack as a node.
    pub(super) fn record(&mut self, at: u32, name: String) -> Result<(), Issue> {
        self.pop_all(1);
        self.advance();
        let mut names = Vec::new();
        let mut more = self.take("}").is_none();
        while more {
            let optional = self.take("?").is_some();
            let (Token::Ident(field), _) = self.peek() else { return Err(self.unexpected("IDENTIFIER")) };
            self.advance();
            names.push((self.expect(":")?, field.to_owned(), optional));
            self.expression()?;
            more = self.follows("}")?;
        }
        self.push_record(at, name, names)
    }

    #[inline(never)]
    fn push_record(&mut self, at: u32, name: String, names: Vec<(u32, String, bool)>) -> Result<(), Issue> {
        let values = self.pop_all(names.len());
        let init = |((at, field, optional), value)| Init { at, field, value, optional };
        let fields = names.into_iter().zip(values).map(init).collect();
        self.push(at, Kind::Record { name, fields })
    }
}
