//! How the `kv` commands name keys: one key, a range with an end, all keys with a prefix, or all keys from one on.

use bytes::Bytes;
use store_client::KeyRange;

use crate::Error;

/// Which keys a command is about.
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
    /// All keys from KEY on.
    #[arg(long)]
    pub from_key: bool,
}

impl KeyFlags {
    /// `key` and `range_end` of a request.
    pub fn range(&self) -> Result<(Bytes, Bytes), Error> {
        let open = Bytes::from_static(&[0]);
        // No key is empty, so the least possible key is one zero byte. As a range end, it means that there is no end.
        let first = |key: Bytes| if key.is_empty() { open.clone() } else { key };
        let key = self.key.clone().map(Bytes::from);
        match (key, &self.range_end) {
            _ if self.prefix => Ok(prefix_range(self.key.as_deref().unwrap_or_default())),
            (key, _) if self.from_key => Ok((first(key.unwrap_or_default()), open.clone())),
            (Some(key), Some(end)) => Ok((key, end.clone().into())),
            (Some(key), None) => Ok((key, Bytes::new())),
            (None, _) => Err(Error::Usage("name a key, or --prefix for all of them".to_owned())),
        }
    }

    /// The same for a command that changes keys. Here `--prefix` without a key is refused, and all keys are named as
    /// `'' --prefix`: otherwise a script whose variable is empty would change everything.
    pub fn range_to_change(&self) -> Result<(Bytes, Bytes), Error> {
        match self.key {
            None => Err(Error::Usage("name a key, or '' with --prefix for all of them".to_owned())),
            Some(_) => self.range(),
        }
    }
}

/// The range of all keys with a prefix. No key is empty, so all keys are those from one zero byte on, which as a
/// range end means that there is no end.
pub fn prefix_range(prefix: &str) -> (Bytes, Bytes) {
    let open = Bytes::from_static(&[0]);
    match KeyRange::prefix(Bytes::from(prefix.to_owned())) {
        KeyRange::Interval { start, end } => (start, end),
        KeyRange::Key(start) | KeyRange::From(start) if start.is_empty() => (open.clone(), open),
        KeyRange::Key(start) | KeyRange::From(start) => (start, open),
    }
}
