//! The flags and requests of `get`, `put` and `del`, shared by these commands and `txn` input lines.

use bytes::Bytes;
use clap::ValueEnum;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};

use super::key_flags::KeyFlags;
use crate::Error;
use crate::output::kv_responses::Style;

/// The sort order.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Order {
    /// Ascending.
    Ascend,
    /// Descending.
    Descend,
}

/// The sort target.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum SortBy {
    /// The create revision.
    Create,
    /// The key.
    Key,
    /// The mod revision.
    Modify,
    /// The value.
    Value,
    /// The version: the number of changes since the key was created.
    Version,
}

/// The read consistency level.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Consistency {
    /// Linearizable: sees every acknowledged write.
    L,
    /// Serializable: reads this member's copy, which may be stale.
    S,
}

/// Read keys.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Get {
    #[command(flatten)]
    keys: KeyFlags,
    /// Read at this revision.
    #[arg(long, default_value_t = 0)]
    pub rev: i64,
    /// Maximum number of keys; 0 for no limit.
    #[arg(long, default_value_t = 0)]
    limit: i64,
    /// Sort order.
    #[arg(long, value_enum, ignore_case = true)]
    order: Option<Order>,
    /// Sort target.
    #[arg(long, value_enum, ignore_case = true)]
    sort_by: Option<SortBy>,
    /// l for linearizable, s for serializable.
    #[arg(long, value_enum, ignore_case = true, default_value = "l")]
    consistency: Consistency,
    /// Only keys created at this revision or later; 0 for all.
    #[arg(long, default_value_t = 0)]
    min_create_rev: i64,
    /// Only keys created at this revision or before; 0 for all.
    #[arg(long, default_value_t = 0)]
    max_create_rev: i64,
    /// Only keys last modified at this revision or later; 0 for all.
    #[arg(long, default_value_t = 0)]
    min_mod_rev: i64,
    /// Only keys last modified at this revision or before; 0 for all.
    #[arg(long, default_value_t = 0)]
    max_mod_rev: i64,
    /// Do not print values.
    #[arg(long)]
    keys_only: bool,
    /// Print only the number of keys.
    #[arg(long, conflicts_with = "keys_only")]
    count_only: bool,
    /// Print only values.
    #[arg(long)]
    print_value_only: bool,
}

impl Get {
    /// Builds the range request.
    pub fn request(&self) -> Result<pb::RangeRequest, Error> {
        let (key, range_end) = self.keys.range()?;
        for (name, min, max) in [
            ("create", self.min_create_rev, self.max_create_rev),
            ("mod", self.min_mod_rev, self.max_mod_rev),
        ] {
            if max > 0 && min > max {
                return Err(Error::Usage(format!("--min-{name}-rev is larger than --max-{name}-rev")));
            }
        }
        let sort_order = match self.order {
            None => SortOrder::None,
            Some(Order::Ascend) => SortOrder::Ascend,
            Some(Order::Descend) => SortOrder::Descend,
        };
        let sort_target = match self.sort_by {
            None | Some(SortBy::Key) => SortTarget::Key,
            Some(SortBy::Create) => SortTarget::Create,
            Some(SortBy::Modify) => SortTarget::Mod,
            Some(SortBy::Value) => SortTarget::Value,
            Some(SortBy::Version) => SortTarget::Version,
        };
        Ok(pb::RangeRequest {
            key,
            range_end,
            limit: self.limit,
            revision: self.rev,
            sort_order: sort_order.into(),
            sort_target: sort_target.into(),
            serializable: matches!(self.consistency, Consistency::S),
            keys_only: self.keys_only,
            count_only: self.count_only,
            min_create_revision: self.min_create_rev,
            max_create_revision: self.max_create_rev,
            min_mod_revision: self.min_mod_rev,
            max_mod_revision: self.max_mod_rev,
        })
    }

    /// The output style that the flags select.
    pub fn style(&self, hex: bool) -> Style {
        Style { hex, values_only: self.print_value_only, count_only: self.count_only }
    }
}

/// Write a key.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Put {
    /// The key.
    key: String,
    /// The value. [default: read from standard input]
    value: Option<String>,
    /// ID of the lease to attach, in hexadecimal.
    #[arg(long, value_parser = lease_id, default_value = "0")]
    lease: i64,
    /// Also print the previous value.
    #[arg(long)]
    prev_kv: bool,
    /// Keep the current value and update only the lease.
    #[arg(long, conflicts_with = "value")]
    ignore_value: bool,
    /// Keep the lease.
    #[arg(long)]
    ignore_lease: bool,
}

impl Put {
    /// Whether the value has to be read from standard input.
    pub fn needs_input(&self) -> bool {
        self.value.is_none() && !self.ignore_value
    }

    /// Builds the put request, using `input` if no value argument was given.
    pub fn request(&self, input: Option<Bytes>) -> Result<pb::PutRequest, Error> {
        let value = match (&self.value, input, self.ignore_value) {
            (_, _, true) => Bytes::new(),
            (Some(value), _, false) => value.clone().into(),
            (None, Some(value), false) => value,
            (None, None, false) => return Err(Error::Usage("a value is missing".to_owned())),
        };
        Ok(pb::PutRequest {
            key: self.key.clone().into(),
            value,
            lease: self.lease,
            prev_kv: self.prev_kv,
            ignore_value: self.ignore_value,
            ignore_lease: self.ignore_lease,
        })
    }
}

/// Delete keys.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Del {
    #[command(flatten)]
    keys: KeyFlags,
    /// Also print the deleted keys and values.
    #[arg(long)]
    prev_kv: bool,
    /// Delete from KEY to RANGE_END; accepted for compatibility, since that is the default.
    #[arg(long, hide = true, requires = "range_end")]
    range: bool,
}

impl Del {
    /// Builds the delete request.
    pub fn request(&self) -> Result<pb::DeleteRangeRequest, Error> {
        let (key, range_end) = self.keys.range_to_change()?;
        Ok(pb::DeleteRangeRequest { key, range_end, prev_kv: self.prev_kv })
    }
}

/// Parses a hexadecimal lease ID, like etcdctl.
pub(crate) fn lease_id(text: &str) -> Result<i64, String> {
    u64::from_str_radix(text, 16)
        .map(u64::cast_signed)
        .map_err(|_| format!("{text} is not a hexadecimal number"))
}
