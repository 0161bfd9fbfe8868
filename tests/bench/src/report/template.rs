//! The page's template: Markdown with these placeholders.
//!
//! | placeholder | replaced by |
//! |---|---|
//! | `{{bench NAME --OPTION=VALUE...}}` | the chart and the table of that benchmark; at most one per section |
//! | `{{OPTION}}` | the value of that option in the same section |
//! | `{{subject}}` | the binary and the machine |
//! | `{{losses}}` | the rows in which a peer is ahead |

/// The text that starts a section.
pub(super) const HEADING: &str = "\n## ";

/// A section that shows a benchmark.
pub(super) struct Benchmark<'a> {
    pub(super) title: &'a str,
    pub(super) name: &'a str,
    /// The name followed by the options.
    pub(super) command: &'a str,
}

pub(super) fn benchmarks(template: &str) -> impl Iterator<Item = Benchmark<'_>> {
    template.split(HEADING).filter_map(Benchmark::parse)
}

impl<'a> Benchmark<'a> {
    pub(super) fn parse(section: &'a str) -> Option<Self> {
        let command = section.lines().find_map(|line| line.strip_prefix("{{bench ")?.strip_suffix("}}"))?;
        Some(Self { title: section.lines().next()?, name: command.split(' ').next()?, command })
    }

    /// Replaces the placeholders of this benchmark's section.
    pub(super) fn expand(&self, section: &str, results: &str) -> String {
        let options = self.command.split(' ').filter_map(|word| word.strip_prefix("--")?.split_once('='));
        let section = fill(section, &format!("bench {}", self.command), results);
        options.fold(section, |section, (name, value)| fill(&section, name, value))
    }
}

pub(super) fn fill(text: &str, placeholder: &str, value: &str) -> String {
    text.replace(&["{{", placeholder, "}}"].concat(), value.trim_end())
}
