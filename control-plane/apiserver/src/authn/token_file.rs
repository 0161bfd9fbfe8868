//! Static bearer tokens in the format of kube-apiserver's `--token-auth-file`.
//!
//! Each CSV line is `token,user,uid`, optionally followed by `"group1,group2"`. Fields that contain commas
//! or line breaks are quoted, and quotes inside them are doubled. The file is read once, at startup.

use std::path::{Path, PathBuf};

use registry::Caller;

use super::Identity;

/// The number of required columns: token, user and UID.
const COLUMNS_MIN: usize = 3;

/// An error loading a token file.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be read.
    #[error("reading the tokens in {path}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: std::io::Error,
    },
    /// A line has too few columns. The error omits the line's contents, which are secret.
    #[error(
        "{path}, line {line}: a token needs at least 3 columns (token, user name, user uid), found {found}"
    )]
    Columns {
        /// The file.
        path: PathBuf,
        /// The line number, starting at 1.
        line: usize,
        /// The number of columns found.
        found: usize,
    },
    /// A quoted field is not terminated, or a quote does not enclose a whole field.
    #[error("{path}, line {line}: a quotation mark is misplaced or not closed")]
    Quotes {
        /// The file.
        path: PathBuf,
        /// The line number, starting at 1.
        line: usize,
    },
}

/// Reads the tokens and their users from a file.
pub fn read(path: &Path) -> Result<Vec<(String, Identity)>, Error> {
    let text =
        std::fs::read_to_string(path).map_err(|source| Error::Read { path: path.to_owned(), source })?;
    parse(&text, path)
}

fn parse(text: &str, path: &Path) -> Result<Vec<(String, Identity)>, Error> {
    let mut tokens = Vec::new();
    let text = text.replace("\r\n", "\n");
    let (mut rest, mut next_line) = (text.strip_suffix('\r').unwrap_or(&text), 1);
    while !rest.is_empty() {
        let line = next_line;
        let (fields, after) = record(rest).ok_or_else(|| Error::Quotes { path: path.to_owned(), line })?;
        next_line += rest[..rest.len() - after.len()].matches('\n').count();
        if std::mem::replace(&mut rest, after).starts_with('\n') {
            continue;
        }
        let [token, user, uid, more @ ..] = fields.as_slice() else {
            debug_assert!(fields.len() < COLUMNS_MIN);
            return Err(Error::Columns { path: path.to_owned(), line, found: fields.len() });
        };
        if token.is_empty() {
            tracing::warn!(path = %path.display(), line, "ignoring a line with an empty token");
            continue;
        }
        let groups = more.first().into_iter().flat_map(|groups| groups.split(','));
        let caller = Caller {
            user: user.clone(),
            uid: uid.clone(),
            groups: groups.map(str::to_owned).collect(),
            ..Caller::default()
        };
        tokens.push((token.clone(), Identity { caller }.authenticated()));
    }
    Ok(tokens)
}

/// Returns the fields of the first CSV record and the text after it, or `None` if a quote is misplaced.
fn record(mut text: &str) -> Option<(Vec<String>, &str)> {
    let mut fields = Vec::new();
    loop {
        let mut field = String::new();
        if text.starts_with('"') {
            while let Some(quoted) = text.strip_prefix('"') {
                let (part, after) = quoted.split_once('"')?;
                field.push_str(part);
                field.extend(after.starts_with('"').then_some('"'));
                text = after;
            }
        } else {
            let (plain, after) = text.split_at(text.find([',', '\n', '"']).unwrap_or(text.len()));
            (field, text) = (plain.to_owned(), after);
        }
        fields.push(field);
        match text.strip_prefix(',') {
            Some(after) => text = after,
            None if text.is_empty() => return Some((fields, text)),
            None => return Some((fields, text.strip_prefix('\n')?)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<Vec<(String, Identity)>, String> {
        parse(text, Path::new("tokens.csv")).map_err(|error| error.to_string())
    }

    #[test]
    fn a_line_names_a_token_its_user_and_the_groups() {
        let tokens = parsed("s3cret,ann,u-1,\"dev,\"\"ops\"\"\"\n\n,nobody,\nother,bob,\n").unwrap();
        let [(first, ann), (second, bob)] = tokens.as_slice() else { panic!("{tokens:?}") };
        assert_eq!((first.as_str(), second.as_str()), ("s3cret", "other"));
        assert_eq!((ann.caller.user.as_str(), ann.caller.uid.as_str()), ("ann", "u-1"));
        assert_eq!(ann.caller.groups, ["dev", "\"ops\"", "system:authenticated"]);
        assert_eq!(bob.caller.groups, ["system:authenticated"]);
    }

    #[test]
    fn line_breaks_in_quotes_and_empty_groups_are_kept() {
        let tokens = parsed("a,b,c,\"d\r\ne,\"\r\n").unwrap();
        assert_eq!(tokens[0].1.caller.groups, ["d\ne", "", "system:authenticated"]);
    }

    #[test]
    fn parse_errors_do_not_leak_the_token() {
        let error = parsed("a,b,c\ns3cret,ann").unwrap_err();
        assert!(
            error.contains("line 2") && error.contains("found 2") && !error.contains("s3cret"),
            "{error}"
        );
        for text in ["s3cret,\"ann,1", "s\"3\"cret,ann,1", "\"s3\"cret,ann,1"] {
            assert!(parsed(text).unwrap_err().contains("quotation mark"), "{text}");
        }
    }
}
