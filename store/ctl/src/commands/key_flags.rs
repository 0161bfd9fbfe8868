//! Key selection flags for `get`, `del` and others: a single key, a range, a prefix, or all keys from a start key.

use bytes::Bytes;
use store_client::KeyRange;

use crate::Error;

/// The keys that a command operates on.
#[derive(Clone, Debug, clap::Args)]
pub struct KeyFlags {
    /// The key, or the prefix with --prefix. A read with --prefix and no key returns all keys.
    pub key: Option<String>,
    /// End of the range that begins at KEY, exclusive.
    #[arg(conflicts_with_all = ["prefix", "from_key"])]
    pub range_end: Option<String>,
    /// All keys that begin with KEY.
    #[arg(long, conflicts_with = "from_key")]
    pub prefix: bool,
    /// All keys greater than or equal to KEY.
    #[arg(long)]
    pub from_key: bool,
}

impl KeyFlags {
    /// Returns the request's `key` and `range_end` fields.
    pub fn range(&self) -> Result<(Bytes, Bytes), Error> {
        let open = Bytes::from_static(&[0]);
        // Keys are never empty, so the smallest key is a single zero byte. As a range end, that byte means
        // unbounded.
        let first = |key: Bytes| if key.is_empty() { open.clone() } else { key };
        let key = self.key.clone().map(Bytes::from);
        match (key, &self.range_end) {
            _ if self.prefix => Ok(prefix_range(self.key.as_deref().unwrap_or_default())),
            (key, _) if self.from_key => Ok((first(key.unwrap_or_default()), open.clone())),
            (Some(key), Some(end)) => Ok((key, end.clone().into())),
            (Some(key), None) => Ok((key, Bytes::new())),
            (None, _) => Err(Error::Usage("specify a key, or --prefix for all of them".to_owned())),
        }
    }

    /// Like `range`, for mutating commands. Selecting all keys requires an explicit `'' --prefix`, so that an
    /// unset shell variable cannot affect every key.
    pub fn range_to_change(&self) -> Result<(Bytes, Bytes), Error> {
        match self.key {
            None => Err(Error::Usage("specify a key, or '' with --prefix for all of them".to_owned())),
            Some(_) => self.range(),
        }
    }
}

/// Returns the `key` and `range_end` for a prefix. A single zero byte is the smallest key, and as a range end
/// it means unbounded.
pub fn prefix_range(prefix: &str) -> (Bytes, Bytes) {
    let open = Bytes::from_static(&[0]);
    match KeyRange::prefix(Bytes::from(prefix.to_owned())) {
        KeyRange::Interval { start, end } => (start, end),
        KeyRange::Key(start) | KeyRange::From(start) if start.is_empty() => (open.clone(), open),
        KeyRange::Key(start) | KeyRange::From(start) => (start, open),
    }
}
