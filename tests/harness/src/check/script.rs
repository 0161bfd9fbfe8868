//! A text format for histories, used for handwritten tests and to show failed runs.
//!
//! An operation is `FROM..UPTO ACTION [-> RESPONSE]`. `UPTO` is `?` if there was no response.
//!
//! ```text
//! 0..5 put a=1 -> r2              wrote, at revision 2
//! 2..3 get a -> 1@2 r4            read 1, written at revision 2; the current revision was 4
//! 2..3 get b -> none r4
//! 6..? del a                      no response
//! 7..9 swap a@2=7 -> r5           succeeded: the mod revision was 2
//! 7..9 swap a@2=7 -> 4@3 r5       failed
//! ```
//!
//! A watch test case starts with a `log` line, which lists the changes from revision 2 onward. The next line
//! is `watch`, optionally followed by keys (`watch ab`), a filter (`writes` or `deletions`), and `open` if
//! the watch need not have caught up. Each remaining line is one received message.
//!
//! ```text
//! log a=1 b=2 -a
//! watch
//! begins 2
//! 2:a=1 3:b=2<none                one response; `<` precedes the previous value
//! progress 3
//! 4:-a<1
//! compacted 9
//! ```
//!
//! A lock history lists holding intervals, the lifetimes of queue keys, guarded writes and leases.
//!
//! ```text
//! held 5 0..30                    held from time 0 to 30, with the key created at revision 5
//! key 5..9                        created at revision 5, deleted at revision 9
//! key 7..                         not deleted
//! wrote 5 @6                      at revision 6, guarded by the key of revision 5
//! lease 40                        valid until at least time 40
//! lease 40 lost 50                also observed as expired at time 50
//! ```

use crate::check::kv::{Action, Call, Cell, Reply};
use crate::check::linear::Timed;
use crate::check::lock::{Guarded, HoldInterval, Lease, LockHistory, LockKey};
use crate::check::log::{Change, ChangeLog};
use crate::check::watch::{Kinds, Message, Watcher};

/// An error for a line that cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot parse {line:?}")]
pub struct ParseError {
    /// The line.
    pub line: String,
}

/// Splits a file into its cases: a title (after `# `) and the lines below it.
pub fn cases(text: &str) -> Vec<(&str, Vec<&str>)> {
    let mut cases: Vec<(&str, Vec<&str>)> = Vec::new();
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
        match (line.strip_prefix("# "), cases.last_mut()) {
            (Some(title), _) => cases.push((title, Vec::new())),
            (None, Some((_, lines))) => lines.push(line),
            (None, None) => {}
        }
    }
    cases
}

/// Parses a history of operations.
pub fn history(lines: &[&str]) -> Result<Vec<Timed<Call>>, ParseError> {
    lines.iter().map(|line| call(line).ok_or_else(|| ParseError { line: (*line).to_owned() })).collect()
}

/// Parses a lock history.
pub fn lock(lines: &[&str]) -> Result<LockHistory, ParseError> {
    let mut lock_history = LockHistory::default();
    for line in lines {
        about_lock(line, &mut lock_history).ok_or_else(|| ParseError { line: (*line).to_owned() })?;
    }
    Ok(lock_history)
}

fn about_lock(line: &str, lock_history: &mut LockHistory) -> Option<()> {
    match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["held", token, span] => {
            let (from, until) = span.split_once("..")?;
            let (from, until) = (from.parse().ok()?, until.parse().ok()?);
            lock_history.holders.push(HoldInterval { token: token.parse().ok()?, from, until });
        }
        ["key", span] => {
            let (token, gone) = span.split_once("..")?;
            let gone = if gone.is_empty() { None } else { Some(gone.parse().ok()?) };
            lock_history.places.push(LockKey { token: token.parse().ok()?, gone });
        }
        ["wrote", token, at] => {
            let revision = at.strip_prefix('@')?.parse().ok()?;
            lock_history.writes.push(Guarded { token: token.parse().ok()?, revision });
        }
        ["lease", promised] => {
            lock_history.leases.push(Lease { promised: promised.parse().ok()?, lost: None })
        }
        ["lease", promised, "lost", lost] => {
            let lost = Some(lost.parse().ok()?);
            lock_history.leases.push(Lease { promised: promised.parse().ok()?, lost });
        }
        _ => return None,
    }
    Some(())
}

/// Parses a change log and a watch. The returned `bool` is whether the watch must have caught up with the
/// log.
pub fn watch(lines: &[&str]) -> Result<(ChangeLog, Watcher, bool), ParseError> {
    let unreadable = |line: &str| ParseError { line: line.to_owned() };
    let [log, watch, messages @ ..] = lines else { return Err(unreadable("")) };
    let changes = log.strip_prefix("log").ok_or_else(|| unreadable(log))?.split_whitespace().zip(2..);
    let changes = changes.map(|(text, revision)| change(revision, text).ok_or_else(|| unreadable(text)));
    let log = ChangeLog::new(1, changes.collect::<Result<Vec<_>, _>>()?).map_err(|_| unreadable(log))?;
    let mut watcher = Watcher { keys: None, kinds: Kinds::Both, messages: Vec::new() };
    let mut complete = true;
    for word in watch.strip_prefix("watch").ok_or_else(|| unreadable(watch))?.split_whitespace() {
        match word {
            "writes" => watcher.kinds = Kinds::Writes,
            "deletions" => watcher.kinds = Kinds::Deletions,
            "open" => complete = false,
            keys => watcher.keys = Some(keys.chars().filter_map(|name| key(&name.to_string())).collect()),
        }
    }
    for line in messages {
        watcher.messages.push(message(line).ok_or_else(|| unreadable(line))?);
    }
    Ok((log, watcher, complete))
}

fn key(name: &str) -> Option<usize> {
    match name.as_bytes() {
        [letter @ b'a'..=b'z'] => Some(usize::from(letter - b'a')),
        _ => None,
    }
}

fn call(line: &str) -> Option<Timed<Call>> {
    let (requested, response) =
        line.split_once("->").map_or((line, None), |(requested, response)| (requested, Some(response)));
    let mut words = requested.split_whitespace();
    let (invoked, returned) = words.next()?.split_once("..")?;
    let returned = match returned {
        "?" => None,
        time => Some(time.parse().ok()?),
    };
    let action = action(words.next()?, words.next()?)?;
    let reply = match response {
        Some(text) => Some(reply(text)?),
        None => None,
    };
    Some(Timed { invoked: invoked.parse().ok()?, returned, call: Call { action, reply } })
}

fn action(verb: &str, what: &str) -> Option<Action> {
    match verb {
        "put" => {
            let (name, value) = what.split_once('=')?;
            Some(Action::Put { key: key(name)?, value: value.parse().ok()? })
        }
        "del" => Some(Action::Delete { key: key(what)? }),
        "get" => Some(Action::Get { key: key(what)? }),
        "swap" => {
            let (name, rest) = what.split_once('@')?;
            let (expected, value) = rest.split_once('=')?;
            Some(Action::Swap {
                key: key(name)?,
                expected: expected.parse().ok()?,
                value: value.parse().ok()?,
            })
        }
        _ => None,
    }
}

fn reply(text: &str) -> Option<Reply> {
    let revision = |word: &str| word.strip_prefix('r')?.parse().ok();
    match text.split_whitespace().collect::<Vec<_>>()[..] {
        [changed] => Some(Reply::Changed { revision: revision(changed)? }),
        ["none", newest] => Some(Reply::Unchanged { revision: revision(newest)?, cell: None }),
        [cell, newest] => {
            let (value, at) = cell.split_once('@')?;
            let cell = Cell { value: value.parse().ok()?, revision: at.parse().ok()? };
            Some(Reply::Unchanged { revision: revision(newest)?, cell: Some(cell) })
        }
        _ => None,
    }
}

fn change(revision: i64, text: &str) -> Option<Change> {
    let (text, before) = match text.split_once('<') {
        Some((text, "none")) => (text, Some(None)),
        Some((text, value)) => (text, Some(Some(value.parse().ok()?))),
        None => (text, None),
    };
    let (name, value) = match text.strip_prefix('-') {
        Some(name) => (name, None),
        None => text.split_once('=').and_then(|(name, value)| Some((name, Some(value.parse().ok()?))))?,
    };
    Some(Change { revision, key: key(name)?, value, before })
}

fn message(line: &str) -> Option<Message> {
    let words: Vec<_> = line.split_whitespace().collect();
    match words[..] {
        ["begins", from] => Some(Message::Begins { from: from.parse().ok()? }),
        ["progress", revision] => Some(Message::Progress { revision: revision.parse().ok()? }),
        ["compacted", oldest] => Some(Message::Compacted { oldest: oldest.parse().ok()? }),
        _ => {
            let delivered = |word: &str| {
                let (revision, text) = word.split_once(':')?;
                change(revision.parse().ok()?, text)
            };
            Some(Message::Changes(words.into_iter().map(delivered).collect::<Option<_>>()?))
        }
    }
}
