//! Expands `$(NAME)` references in commands, arguments and environment variables.

use crate::budget::{Budget, Exceeded};

/// Replaces each `$(NAME)` using `lookup`. Unknown references are left unchanged, and `$$` is an escaped `$`.
/// Substituted bytes are charged to `budget`.
pub fn expand<'v>(
    text: &str,
    lookup: impl Fn(&str) -> Option<&'v str>,
    budget: &Budget,
) -> Result<String, Exceeded> {
    // Text after the last closing parenthesis cannot contain a reference, and rescanning it would take
    // quadratic time.
    let unclosed = text.len() - text.rfind(')').map_or(0, |at| at + 1);
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        out.push_str(&rest[..at]);
        let after = &rest[at + 1..];
        if let Some(escaped) = after.strip_prefix('$') {
            out.push('$');
            rest = escaped;
        } else if let Some((name, tail)) = after
            .strip_prefix('(')
            .filter(|inner| inner.len() > unclosed)
            .and_then(|inner| inner.split_once(')'))
        {
            match lookup(name) {
                Some(value) => {
                    budget.spend(value.len())?;
                    out.push_str(value);
                }
                None => out.push_str(&rest[at..at + name.len() + 3]),
            }
            rest = tail;
        } else {
            out.push('$');
            rest = after;
        }
    }
    out.push_str(rest);
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::{Budget, expand};

    #[test]
    fn references_are_replaced_as_upstream_replaces_them() {
        let lookup = |name: &str| (name == "A").then_some("1");
        let table = [
            ("$(A)", "1"),
            ("x$(A)y$(A)", "x1y1"),
            ("$(B)", "$(B)"),
            ("$$(A)", "$(A)"),
            ("$$$(A)", "$1"),
            ("$A", "$A"),
            ("$(A", "$(A"),
            ("$(A)$($$", "1$($"),
            ("100$", "100$"),
            ("$()", "$()"),
            ("é$(A)é", "é1é"),
        ];
        for (text, expected) in table {
            assert_eq!(expand(text, lookup, &Budget::new("it", 2)).unwrap(), expected, "{text}");
        }
    }
}
