//! Reads a password from the terminal without showing it, or from standard input.

use std::io::{self, BufRead, IsTerminal, Read, Write};

use nix::sys::termios::{LocalFlags, SetArg, Termios, tcgetattr, tcsetattr};
use store::limits::NAME_BYTES_MAX;

use crate::Error;

/// Reads a line from standard input. On a terminal, prints the prompt first and disables echo.
pub fn read_password(question: &str) -> io::Result<String> {
    let input = io::stdin();
    let _no_echo = if input.is_terminal() {
        write!(io::stderr(), "{question}")?;
        Some(EchoOff::begin()?)
    } else {
        None
    };
    line(&mut input.lock())
}

/// Reads a new password, which must not be empty. On a terminal it is typed twice.
pub fn read_new_password(question: &str) -> Result<String, Error> {
    let first = read_password(question)?;
    if first.is_empty() {
        return Err(Error::Usage("empty password".to_owned()));
    }
    if !io::stdin().is_terminal() {
        return Ok(first);
    }
    if read_password("Type it again: ")? != first {
        return Err(Error::Usage("given passwords are different".to_owned()));
    }
    Ok(first)
}

fn line(input: &mut dyn BufRead) -> io::Result<String> {
    let mut text = String::new();
    input.take(NAME_BYTES_MAX as u64 + 2).read_line(&mut text)?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

/// A guard that disables terminal echo until it is dropped.
struct EchoOff {
    before: Termios,
}

impl EchoOff {
    fn begin() -> io::Result<Self> {
        let before = tcgetattr(io::stdin())?;
        let mut silent = before.clone();
        silent.local_flags.remove(LocalFlags::ECHO);
        tcsetattr(io::stdin(), SetArg::TCSANOW, &silent)?;
        Ok(Self { before })
    }
}

impl Drop for EchoOff {
    fn drop(&mut self) {
        // Print the newline that was not echoed. Errors are ignored because the terminal may be gone.
        let _restored = tcsetattr(io::stdin(), SetArg::TCSANOW, &self.before);
        drop(writeln!(io::stderr()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_excludes_the_line_ending() {
        for (typed, expected) in [("p w\n", "p w"), ("p\r\nnext\n", "p"), ("p", "p"), ("", "")] {
            assert_eq!(line(&mut typed.as_bytes()).unwrap(), expected);
        }
        let endless = vec![b'x'; 10 * NAME_BYTES_MAX];
        assert!(line(&mut endless.as_slice()).unwrap().len() <= NAME_BYTES_MAX + 2);
    }
}
