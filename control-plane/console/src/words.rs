//! The words of a search, and what they are looked for in. Pure.

use api::Status;

use crate::limits;

/// Words that must all be found, in any case.
#[derive(Clone, Debug, Default)]
pub(crate) struct Words {
    words: Vec<String>,
    /// Reused for each object.
    buffer: String,
}

/// An object as a search sees it.
#[derive(Clone, Copy, Default)]
pub(crate) struct Subject<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
    pub(crate) labels: &'a [(String, String)],
    /// What else is searched: its cells, or its kind.
    pub(crate) text: &'a str,
}

impl Words {
    pub(crate) fn parse(text: &str) -> Result<Self, Status> {
        let words: Vec<String> = text.split_whitespace().map(str::to_ascii_lowercase).collect();
        if text.len() > limits::SEARCH_BYTES_MAX || words.len() > limits::WORDS_MAX {
            let (words, bytes) = (limits::WORDS_MAX, limits::SEARCH_BYTES_MAX);
            return Err(Status::bad_request(format!("a search has at most {words} words and {bytes} bytes")));
        }
        Ok(Self { words, buffer: String::new() })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.words.is_empty()
    }

    /// Whether each word is in `namespace/name`, in a label as `key=value`, or in the text.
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

    /// How well a name fits, the lower the better: it is a word, begins with one, has one, or has none.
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
    fn every_word_is_somewhere() {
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
    fn the_name_itself_comes_first() {
        let words = Words::parse("web prod").unwrap();
        assert_eq!(["web", "web-1", "my-web", "shop"].map(|name| words.rank(name)), [0, 1, 2, 3]);
    }
}
