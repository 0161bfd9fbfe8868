//! Printing that outlives its reader. These macros replace those of the standard library in all commands, because those panic when the
//! pipe is closed: `kontiki up | head` must still start its cluster, and an upgrade must not end halfway.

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

/// Any other failure ends the program: a file that was cut short must not look like a success.
pub fn to_stdout(text: fmt::Arguments<'_>) {
    if let Err(error) = io::stdout().write_fmt(text)
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        eprintln!("kontiki: cannot write to standard output: {error}");
        std::process::exit(1);
    }
}

pub fn to_stderr(text: fmt::Arguments<'_>) {
    // There is nobody left to tell.
    let _ = io::stderr().write_fmt(text);
}
