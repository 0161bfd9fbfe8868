//! The stored author of a revision: the user, optionally followed by a newline and the impersonator.

use store_client::past::Author;

use crate::{Caller, clock};

/// Maximum length of a user or impersonator name in bytes. An authentication token can carry a longer name,
/// which is truncated so that the write does not fail.
const NAME_BYTES_MAX: usize = (store_client::limits::AUTHOR_BYTES_MAX - 1) / 2;

/// Builds the author record for a write, with the current time.
pub(crate) fn of(caller: &Caller) -> Author {
    let mut name = truncate(&caller.user);
    if !caller.impersonator.is_empty() {
        name.push('\n');
        name += &truncate(&caller.impersonator);
    }
    Author { unix_us: u64::try_from(clock::timestamp().as_microsecond()).unwrap_or(0), name: name.into() }
}

/// Returns the user and the impersonator. The latter may be empty.
pub(crate) fn names(author: &Author) -> (String, String) {
    let text = String::from_utf8_lossy(&author.name);
    let (user, impersonator) = text.split_once('\n').unwrap_or((&text, ""));
    (user.to_owned(), impersonator.to_owned())
}

fn truncate(name: &str) -> String {
    name[..name.floor_char_boundary(NAME_BYTES_MAX)].replace('\n', " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn author_names_are_truncated_and_sanitized() {
        let by = |user: &str, impersonator: &str| {
            of(&Caller { user: user.into(), impersonator: impersonator.into(), ..Caller::default() })
        };
        assert_eq!(names(&by("bob", "carol")), ("bob".to_owned(), "carol".to_owned()));
        assert_eq!(names(&by("bob\ncarol", "")), ("bob carol".to_owned(), String::new()));
        let long = "é".repeat(1000);
        assert!(by(&long, &long).name.len() <= store_client::limits::AUTHOR_BYTES_MAX);
    }
}
