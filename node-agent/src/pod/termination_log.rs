//! Container termination messages.

use std::{
    io::{self, Read, Seek, SeekFrom},
    path::Path,
};

use super::observed::Container;
use crate::{cri::log::records, limits};

/// Reads a terminated container's message from its file, or from the end of its log under
/// `FallbackToLogsOnError`.
pub fn of(container: &Container, file: &Path, log: &Path) -> String {
    // Treat an unreadable file as empty.
    let text = tail(file, limits::TERMINATION_MESSAGE_BYTES_MAX).unwrap_or_default();
    if !text.is_empty() || !container.log_fallback || container.exit_code == 0 {
        return text;
    }
    log_end(log)
}

fn log_end(log: &Path) -> String {
    let raw = tail(log, limits::TERMINATION_LOG_READ_BYTES).unwrap_or_default();
    let lines: Vec<String> =
        records(raw.as_bytes()).map(|record| String::from_utf8_lossy(&record.content).into_owned()).collect();
    let first = lines.len().saturating_sub(limits::TERMINATION_LOG_LINES_MAX);
    let mut text = lines[first..].concat();
    let cut = text.len().saturating_sub(limits::TERMINATION_LOG_BYTES_MAX);
    text.split_off(text.ceil_char_boundary(cut))
}

fn tail(path: &Path, bytes_max: usize) -> io::Result<String> {
    let mut file = super::start::mounted_file_options().read(true).open(path)?;
    let length = file.metadata()?.len();
    let max = u64::try_from(bytes_max).unwrap_or(u64::MAX);
    file.seek(SeekFrom::Start(length.saturating_sub(max)))?;
    let mut bytes = Vec::new();
    file.take(max).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::log_end;

    #[test]
    fn long_and_short_lines_fill_the_message() {
        let log = tempfile::NamedTempFile::new().unwrap();
        for (length, lines, expected) in [(10_000, 1, 2_048), (20, 200, 80 * 21)] {
            let line = format!("2026-01-01T00:00:00.000000000Z stdout F {}\n", "x".repeat(length));
            std::fs::write(log.path(), line.repeat(lines)).unwrap();
            assert_eq!(log_end(log.path()).len(), expected);
        }
    }

    #[test]
    fn the_message_is_the_output_as_it_was_written() {
        let log = tempfile::NamedTempFile::new().unwrap();
        for (lines, expected) in [
            ("T stdout F a b\n", "a b\n"),
            ("T stdout P DONE\n", "DONE"),
            ("T stdout F a\r\nT stdout P b\r\n", "a\r\nb\r"),
            ("the end of a long line\nT stderr F a\n", "a\n"),
            (
                r#"{"log":"no such file or directory\n","stream":"stderr","time":"T"}"#,
                "no such file or directory\n",
            ),
        ] {
            std::fs::write(log.path(), lines).unwrap();
            assert_eq!(log_end(log.path()), expected);
        }
    }
}
