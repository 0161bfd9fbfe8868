//! Who made a revision, as the store records it: the user and, after a line feed, who impersonated that user.

use store_client::past::Author;

use crate::{Caller, clock};

/// Bytes of each of the two names. Names from tokens can be long, and a write must not fail for that.
const NAME_BYTES_MAX: usize = (store_client::limits::AUTHOR_BYTES_MAX - 1) / 2;

/// The author of a write that is made now.
pub(crate) fn of(caller: &Caller) -> Author {
    let mut name = cut(&caller.user);
    if !caller.impersonator.is_empty() {
        name.push('\n');
        name += &cut(&caller.impersonator);
    }
    Author { unix_us: u64::try_from(clock::timestamp().as_microsecond()).unwrap_or(0), name: name.into() }
}

/// The user and the impersonator, who may be empty.
pub(crate) fn names(author: &Author) -> (String, String) {
    let text = String::from_utf8_lossy(&author.name);
    let (user, impersonator) = text.split_once('\n').unwrap_or((&text, ""));
    (user.to_owned(), impersonator.to_owned())
}

fn cut(name: &str) -> String {
    name[..name.floor_char_boundary(NAME_BYTES_MAX)].replace('\n', " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_is_too_long_or_names_somebody_else() {
        let by = |user: &str, impersonator: &str| {
            of(&Caller { user: user.into(), impersonator: impersonator.into(), ..Caller::default() })
        };
        assert_eq!(names(&by("bob", "carol")), ("bob".to_owned(), "carol".to_owned()));
        assert_eq!(names(&by("bob\ncarol", "")), ("bob carol".to_owned(), String::new()));
        let long = "é".repeat(1000);
        assert!(by(&long, &long).name.len() <= store_client::limits::AUTHOR_BYTES_MAX);
    }
}
