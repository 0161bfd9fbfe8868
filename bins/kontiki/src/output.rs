//! Print macros that tolerate a closed pipe. All commands use them instead of the standard macros, which
//! panic on a closed pipe. For example, `kontiki up | head` must still start the cluster, and an upgrade must
//! not abort halfway.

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
