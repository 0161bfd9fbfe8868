//! Pure functions for parsing and matching search queries.

use api::Status;

use crate::limits;

/// Case-insensitive search words, all of which must match.
#[derive(Clone, Debug, Default)]
pub(crate) struct Words {
    words: Vec<String>,
    /// A scratch buffer, reused across objects.
    buffer: String,
}

/// The searchable fields of an object.
#[derive(Clone, Copy, Default)]
pub(crate) struct Subject<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
    pub(crate) labels: &'a [(String, String)],
    /// Additional searchable text: the object's cells or kind.
    pub(crate) text: &'a str,
}

impl Words {
    pub(crate) fn parse(text: &str) -> Result<Self, Status> {
        let words: Vec<String> = text.split_whitespace().map(str::to_ascii_lowercase).collect();
        if text.len() > limits::SEARCH_BYTES_MAX || words.len() > limits::WORDS_MAX {
            let (words, bytes) = (limits::WORDS_MAX, limits::SEARCH_BYTES_MAX);
            return Err(Status::bad_request(format!(
                "a search query is limited to {words} words and {bytes} bytes"
            )));
        }
        Ok(Self { words, buffer: String::new() })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.words.is_empty()
    }

    /// Returns whether every search word occurs in the subject's `namespace/name`, labels (as `key=value`) or
    /// text.
    pub(crate) fn match_all(&mut self, subject: Subject<'_>) -> bool {
        if self.words.is_empty() {
            return true;
        }
        self.buffer.clear();
        self.buffer.extend([subject.namespace, "/", subject.name, "\n", subject.text]);
        for (key, value) in subject.labels {
            self.buffer.extend(["\n", key.as_str(), "=", value.as_str()]);
        }
        self.buffer.make_ascii_lowercase();
        self.words.iter().all(|word| self.buffer.contains(word.as_str()))
    }

    /// Ranks a name against the search words: 0 for an exact match, 1 for a prefix, 2 for a substring and 3
    /// for no match.
    pub(crate) fn rank(&self, name: &str) -> u8 {
        let rank = |word: &String| match name.find(word.as_str()) {
            Some(0) => u8::from(name.len() > word.len()),
            Some(_) => 2,
            None => 3,
        };
        self.words.iter().map(rank).min().unwrap_or(3)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_word_must_match() {
        let labels = [("app".to_owned(), "Shop".to_owned())];
        let subject = Subject { namespace: "prod", name: "web-1", labels: &labels, text: "CrashLoopBackOff" };
        for (text, expected) in [
            ("", true),
            ("prod/web", true),
            ("app=shop CRASH", true),
            ("web running", false),
            ("1crash", false),
        ] {
            assert_eq!(Words::parse(text).unwrap().match_all(subject), expected, "{text}");
        }
        assert!(Words::parse(&"a ".repeat(limits::WORDS_MAX + 1)).is_err());
    }

    #[test]
    fn an_exact_name_ranks_first() {
        let words = Words::parse("web prod").unwrap();
        assert_eq!(["web", "web-1", "my-web", "shop"].map(|name| words.rank(name)), [0, 1, 2, 3]);
    }
}
