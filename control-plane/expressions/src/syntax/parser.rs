//! A recursive descent parser for CEL. Chains (`a + b + c`, `a.b.c`) are parsed iteratively, so only
//! brackets, calls and `?:` recurse.

use super::lexer::{Token, tokens};
use super::logic::Chain;
use super::macros::Macros;
use super::source::Issue;
use super::tree::{Call, Kind, Literal, Node, Tree};
use super::{literal, macros};
use crate::limits::{CODE_POINTS_MAX, DEPTH_MAX};

/// The tokens that can start an expression, as listed in upstream's error message.
const EXPECTED: &str = "{'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, \
                        STRING, BYTES, IDENTIFIER}";
const KEYWORDS: [&str; 4] = ["true", "false", "null", "in"];
const RESERVED: [&str; 17] = [
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];

/// Whether `name` is a keyword or reserved word.
pub(crate) fn is_reserved(name: &str) -> bool {
    KEYWORDS.contains(&name) || RESERVED.contains(&name)
}

/// Binary operators, with their precedence (higher binds tighter) and function name.
const OPERATORS: [(&str, u8, &str); 12] = [
    ("==", 1, "_==_"),
    ("!=", 1, "_!=_"),
    ("<=", 1, "_<=_"),
    (">=", 1, "_>=_"),
    ("<", 1, "_<_"),
    (">", 1, "_>_"),
    ("in", 1, "@in"),
    ("+", 2, "_+_"),
    ("-", 2, "_-_"),
    ("*", 3, "_*_"),
    ("/", 3, "_/_"),
    ("%", 3, "_%_"),
];

/// Parses an expression and expands its macros.
pub(crate) fn parse(text: &str, macros: Macros) -> Result<(Tree, Node), Issue> {
    let length = text.chars().count();
    if length > CODE_POINTS_MAX {
        let message =
            format!("expression code point size exceeds limit: size: {length}, limit {CODE_POINTS_MAX}");
        return Err(Issue::new(0, message));
    }
    let tokens = tokens(text)?;
    let mut parser = Parser { tokens, next: 0, depth: 0, tree: Tree::default(), macros, done: Vec::new() };
    parser.expression()?;
    if parser.peek().0 != Token::End {
        return Err(parser.unexpected("<EOF>"));
    }
    let node = parser.pop();
    Ok((parser.tree, node))
}

/// The parser. Its methods push nodes onto an explicit stack instead of returning them, which keeps call
/// frames small during deep recursion.
pub(super) struct Parser<'t> {
    tokens: Vec<(Token<'t>, u32)>,
    next: usize,
    depth: u16,
    pub(super) tree: Tree,
    macros: Macros,
    done: Vec<Node>,
}

impl<'t> Parser<'t> {
    pub(super) fn peek(&self) -> (Token<'t>, u32) {
        self.tokens[self.next]
    }

    /// Consumes and returns the next token. Never advances past the final `End`.
    pub(super) fn advance(&mut self) -> (Token<'t>, u32) {
        let token = self.tokens[self.next];
        self.next = (self.next + 1).min(self.tokens.len() - 1);
        token
    }

    pub(super) fn take(&mut self, symbol: &'static str) -> Option<u32> {
        let (token, at) = self.peek();
        (token == Token::Symbol(symbol)).then(|| {
            self.advance();
            at
        })
    }

    pub(super) fn expect(&mut self, symbol: &'static str) -> Result<u32, Issue> {
        self.take(symbol).ok_or_else(|| self.unexpected(&format!("'{symbol}'")))
    }

    pub(super) fn unexpected(&self, expected: &str) -> Issue {
        let (token, at) = self.peek();
        Issue::new(at, format!("Syntax error: mismatched input '{}' expecting {expected}", token.display()))
    }

    fn pop(&mut self) -> Node {
        self.done.pop().expect("each part of an expression leaves a node")
    }

    /// Pops the last `count` nodes.
    pub(super) fn pop_all(&mut self, count: usize) -> Vec<Node> {
        self.done.split_off(self.done.len() - count)
    }

    #[inline(never)]
    pub(super) fn push(&mut self, at: u32, kind: Kind) -> Result<(), Issue> {
        let node = self.tree.node(at, kind)?;
        self.done.push(node);
        Ok(())
    }

    #[inline(never)]
    fn push_literal(&mut self, at: u32, literal: Literal) -> Result<(), Issue> {
        self.push(at, Kind::Literal(literal))
    }

    /// Replaces the last `count` nodes with a call that takes them as arguments.
    #[inline(never)]
    fn push_call(&mut self, at: u32, function: &str, count: usize) -> Result<(), Issue> {
        let args = self.pop_all(count);
        self.push(at, Kind::Call(Call { function: function.to_owned(), target: None, args }))
    }

    pub(super) fn expression(&mut self) -> Result<(), Issue> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(self.too_deep());
        }
        self.logic()?;
        if let Some(at) = self.take("?") {
            self.logic()?;
            self.expect(":")?;
            self.expression()?;
            self.push_call(at, "_?_:_", 3)?;
        }
        self.depth -= 1;
        Ok(())
    }

    #[inline(never)]
    fn too_deep(&self) -> Issue {
        Issue::new(self.peek().1, format!("expression recursion limit exceeded: {DEPTH_MAX}"))
    }

    /// Parses logical operators: `a && b || c && d`.
    fn logic(&mut self) -> Result<(), Issue> {
        let (mut ors, mut ands) = (Vec::new(), Vec::new());
        loop {
            self.binary()?;
            if let Some(at) = self.take("&&") {
                ands.push(at);
                continue;
            }
            self.push_chain("_&&_", std::mem::take(&mut ands))?;
            match self.take("||") {
                Some(at) => ors.push(at),
                None => return self.push_chain("_||_", ors),
            }
        }
    }

    #[inline(never)]
    fn push_chain(&mut self, function: &'static str, operators: Vec<u32>) -> Result<(), Issue> {
        let terms = self.pop_all(operators.len() + 1);
        let node = Chain { function, terms, operators }.into_node(&mut self.tree)?;
        self.done.push(node);
        Ok(())
    }

    /// Parses arithmetic and relational operators: `a + b * c == d`.
    fn binary(&mut self) -> Result<(), Issue> {
        let mut waiting: Vec<(u8, &'static str, u32)> = Vec::new();
        loop {
            self.unary()?;
            let next = self.operator();
            while let Some((_, function, at)) =
                waiting.pop_if(|(level, ..)| next.is_none_or(|next| next.0 <= *level))
            {
                self.push_call(at, function, 2)?;
            }
            match next {
                Some(next) => waiting.push(next),
                None => return Ok(()),
            }
        }
    }

    fn operator(&mut self) -> Option<(u8, &'static str, u32)> {
        let (token, at) = self.peek();
        let (Token::Symbol(text) | Token::Ident(text)) = token else { return None };
        let (_, level, function) = OPERATORS.iter().find(|(symbol, ..)| *symbol == text)?;
        self.advance();
        Some((*level, function, at))
    }

    fn unary(&mut self) -> Result<(), Issue> {
        let (token, at) = self.peek();
        let (symbol, function) = match token {
            Token::Symbol("!") => ("!", "!_"),
            Token::Symbol("-") => ("-", "-_"),
            _ => return self.postfix(),
        };
        let mut count = 0;
        while self.take(symbol).is_some() {
            count += 1;
        }
        // Parse the sign as part of the literal, because `i64::MIN` has no positive counterpart.
        if symbol == "-" && matches!(self.peek().0, Token::Int(_) | Token::Double(_)) {
            self.next -= 1;
            count -= 1;
        }
        self.postfix()?;
        if count % 2 == 0 { Ok(()) } else { self.push_call(at, function, 1) }
    }

    /// Parses a primary expression and its suffixes: `.field`, `.?field`, `.call()`, `[index]`, `[?index]`,
    /// `{fields}`.
    fn postfix(&mut self) -> Result<(), Issue> {
        self.primary()?;
        loop {
            let (token, at) = self.peek();
            match token {
                Token::Symbol(".") => self.parse_selection(at)?,
                Token::Symbol("[") => {
                    self.advance();
                    let function = if self.take("?").is_some() { "_[?_]" } else { "_[_]" };
                    self.expression()?;
                    self.expect("]")?;
                    self.push_call(at, function, 2)?;
                }
                Token::Symbol("{") => match self.done.last().and_then(qualified) {
                    Some(name) => self.record(at, name)?,
                    None => return Ok(()),
                },
                _ => return Ok(()),
            }
        }
    }

    fn parse_selection(&mut self, at: u32) -> Result<(), Issue> {
        self.advance();
        let optional = self.take("?").is_some();
        let (token, name_at) = self.peek();
        let Token::Ident(name) = token else { return Err(self.unexpected("IDENTIFIER")) };
        if KEYWORDS.contains(&name) {
            return Err(self.unexpected("IDENTIFIER"));
        }
        self.advance();
        if optional {
            self.push_literal(name_at, Literal::String(name.into()))?;
            return self.push_call(at, "_?._", 2);
        }
        match self.take("(") {
            None => self.push_field(at, name),
            Some(open) => {
                let count = self.list(")")?;
                self.push_expanded(open, name, count, true)
            }
        }
    }

    #[inline(never)]
    fn push_field(&mut self, at: u32, name: &str) -> Result<(), Issue> {
        let operand = Box::new(self.pop());
        self.push(at, Kind::Select { operand, field: name.to_owned(), present: false })
    }

    /// Builds a call from the last `count` nodes and expands it if it is a macro. For a `member` call, the
    /// preceding node is the receiver.
    #[inline(never)]
    fn push_expanded(&mut self, at: u32, name: &str, count: usize, member: bool) -> Result<(), Issue> {
        let args = self.pop_all(count);
        let target = member.then(|| Box::new(self.pop()));
        let call = Call { function: name.to_owned(), target, args };
        let node = macros::expand(&mut self.tree, self.macros, at, call)?;
        self.done.push(node);
        Ok(())
    }

    fn primary(&mut self) -> Result<(), Issue> {
        let (token, at) = self.peek();
        match token {
            Token::Symbol("(") => {
                self.advance();
                self.expression()?;
                self.expect(")").map(|_| ())
            }
            Token::Symbol("[") => self.elements(),
            Token::Symbol("{") => self.entries(),
            Token::Symbol(".") => {
                self.advance();
                let (Token::Ident(name), at) = self.peek() else { return Err(self.unexpected("IDENTIFIER")) };
                self.parse_identifier(name, at)
            }
            Token::Ident(name) if !KEYWORDS.contains(&name) => self.parse_identifier(name, at),
            _ => self.literal(),
        }
    }

    #[inline(never)]
    fn literal(&mut self) -> Result<(), Issue> {
        let (token, at) = self.peek();
        let literal = match token {
            Token::Ident("true") => Literal::Bool(true),
            Token::Ident("false") => Literal::Bool(false),
            Token::Ident("null") => Literal::Null,
            Token::Int(_) | Token::Uint(_) | Token::Double(_) | Token::Symbol("-") => self.number()?,
            Token::Text(quoted) => {
                Literal::String(literal::text(quoted).map_err(|what| Issue::new(at, what))?.into())
            }
            Token::Bytes(quoted) => {
                Literal::Bytes(literal::bytes(&quoted[1..]).map_err(|what| Issue::new(at, what))?.into())
            }
            _ => return Err(self.unexpected(EXPECTED)),
        };
        self.advance();
        self.push_literal(at, literal)
    }

    fn parse_identifier(&mut self, name: &str, at: u32) -> Result<(), Issue> {
        if RESERVED.contains(&name) {
            return Err(Issue::new(at, format!("reserved identifier: {name}")));
        }
        self.advance();
        match self.take("(") {
            None => self.push(at, Kind::Ident(name.to_owned())),
            Some(open) => {
                let count = self.list(")")?;
                self.push_expanded(open, name, count, false)
            }
        }
    }
}

/// Returns the qualified name `a.b.c` if the node consists only of an identifier and field selections.
pub(crate) fn qualified(node: &Node) -> Option<String> {
    let mut parts = Vec::new();
    let mut node = node;
    loop {
        match &node.kind {
            Kind::Ident(name) => {
                parts.push(name.as_str());
                parts.reverse();
                return Some(parts.join("."));
            }
            Kind::Select { operand, field, present: false } => {
                parts.push(field.as_str());
                node = operand;
            }
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fault(text: &str) -> String {
        parse(text, Macros::default()).err().map_or_else(String::new, |issue| issue.message)
    }

    #[test]
    fn syntax_errors_match_upstream() {
        let cases = [
            ("self.a ==", "Syntax error: mismatched input '<EOF>' expecting {'[', '{', '("),
            ("a b", "Syntax error: mismatched input 'b' expecting <EOF>"),
            ("for + 1", "reserved identifier: for"),
            ("a # b", "Syntax error: token recognition error at: '#'"),
            ("9223372036854775808", "invalid int literal"),
            ("has(a)", "invalid argument to has() macro"),
            ("a.all(b.c, true)", "argument must be a simple name"),
            ("a.map(1, true)", "argument is not an identifier"),
            ("a.all(x, x, true)", "duplicate variable name: x"),
        ];
        for (text, expected) in cases {
            assert!(fault(text).starts_with(expected), "{text}: {}", fault(text));
        }
    }

    #[test]
    fn valid_syntax_is_parsed() {
        let texts = [
            "-9223372036854775808",
            "--5 - -a",
            "!!a.b[?1].?c",
            "a ? b : c ? d : e",
            "[1, ?a, 3,] + [],",
            "{'a': 1, ?b: c,}",
            "Object.spec{replicas: 3, ?x: y}",
            "a.b(c)(d)",
            "x in [1] && y in {}",
            "0xffu + 1.5e3 + .5 // why not",
            "google.protobuf.Timestamp",
        ];
        for text in texts {
            let expected = if text.ends_with(',') || text.contains(")(") { "Syntax error" } else { "" };
            assert!(
                fault(text).starts_with(expected) && fault(text).is_empty() == expected.is_empty(),
                "{text}"
            );
        }
    }
}
