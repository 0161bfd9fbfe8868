//! The `--output` flag, and print macros that tolerate a closed pipe.
//!
//! All commands use these macros instead of the standard ones, which panic on a closed pipe. For example,
//! `kontiki up | head` must still start the cluster, and an upgrade must not abort halfway.

use std::{
    fmt,
    io::{self, Write as _},
};

macro_rules! print {
    ($($text:tt)*) => { $crate::output::to_stdout(format_args!($($text)*)) };
}

macro_rules! println {
    () => { print!("\n") };
    ($($text:tt)*) => { print!("{}\n", format_args!($($text)*)) };
}

macro_rules! eprint {
    ($($text:tt)*) => { $crate::output::to_stderr(format_args!($($text)*)) };
}

macro_rules! eprintln {
    ($($text:tt)*) => { eprint!("{}\n", format_args!($($text)*)) };
}

/// The `--output` flag of a command that prints either text or JSON.
#[derive(clap::Args)]
pub struct Output {
    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "text")]
    output: Format,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Format {
    #[value(alias = "table")]
    Text,
    Json,
}

impl Output {
    pub fn is_json(&self) -> bool {
        self.output == Format::Json
    }
}

/// Writes to stdout, ignoring a broken pipe. Any other error exits the process, so that truncated output does
/// not look like success.
pub fn to_stdout(text: fmt::Arguments<'_>) {
    if let Err(error) = io::stdout().write_fmt(text)
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        eprintln!("kontiki: cannot write to standard output: {error}");
        std::process::exit(1);
    }
}

pub fn to_stderr(text: fmt::Arguments<'_>) {
    // There is nowhere to report this error.
    let _ = io::stderr().write_fmt(text);
}
