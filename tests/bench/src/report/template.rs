//! The page's template: Markdown with these placeholders.
//!
//! | placeholder | replaced by |
//! |---|---|
//! | `{{bench NAME --OPTION=VALUE...}}` | the chart and the table of that benchmark; at most one per section |
//! | `{{bench ALIAS: NAME --OPTION=VALUE...}}` | the same, with its results saved as `ALIAS`, so that a benchmark can be shown at several sizes |
//! | `{{OPTION}}` | the value of that option in the same section |
//! | `{{subject}}` | the binary and the machine |
//! | `{{losses}}` | the rows in which a peer is ahead |

/// The text that starts a section.
pub(super) const HEADING: &str = "\n## ";

/// A section that shows a benchmark.
pub(super) struct Benchmark<'a> {
    pub(super) title: &'a str,
    /// The name of the results: the alias, or else the benchmark's name.
    pub(super) name: &'a str,
    /// The benchmark's name followed by the options.
    pub(super) command: &'a str,
}

pub(super) fn benchmarks(template: &str) -> impl Iterator<Item = Benchmark<'_>> {
    template.split(HEADING).filter_map(Benchmark::parse)
}

impl<'a> Benchmark<'a> {
    pub(super) fn parse(section: &'a str) -> Option<Self> {
        let text = section.lines().find_map(|line| line.strip_prefix("{{bench ")?.strip_suffix("}}"))?;
        let (name, command) = text.split_once(": ").unwrap_or((text.split(' ').next()?, text));
        Some(Self { title: section.lines().next()?, name, command })
    }

    /// Replaces the placeholders of this benchmark's section.
    pub(super) fn expand(&self, section: &str, results: &str) -> String {
        let options = self.command.split(' ').filter_map(|word| word.strip_prefix("--")?.split_once('='));
        let section = fill(section, &format!("bench {}", self.command), results);
        let section = fill(&section, &format!("bench {}: {}", self.name, self.command), results);
        options.fold(section, |section, (name, value)| fill(&section, name, &group_thousands(value)))
    }
}

/// Inserts commas into a whole number. Returns any other text unchanged.
pub(super) fn group_thousands(text: &str) -> String {
    match text.parse::<u64>() {
        Ok(number @ 1000..) => {
            format!("{},{:03}", group_thousands(&(number / 1000).to_string()), number % 1000)
        }
        _ => text.to_owned(),
    }
}

pub(super) fn fill(text: &str, placeholder: &str, value: &str) -> String {
    text.replace(&["{{", placeholder, "}}"].concat(), value.trim_end())
}
