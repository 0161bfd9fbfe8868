//! The `check` workloads, as defined by etcdctl.

/// A workload size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Load {
    /// Small cluster.
    #[value(name = "s", alias = "small")]
    Small,
    /// Medium cluster.
    #[value(name = "m", alias = "medium")]
    Medium,
    /// Large cluster.
    #[value(name = "l", alias = "large")]
    Large,
    /// Extra-large cluster.
    #[value(name = "xl", alias = "xLarge")]
    XLarge,
}

impl Load {
    /// The number of concurrent clients, each with its own connection.
    pub fn clients(self) -> usize {
        match self {
            Self::Small => 50,
            Self::Medium => 200,
            Self::Large => 500,
            Self::XLarge => 1000,
        }
    }

    /// The target write rate for `check perf`.
    pub fn writes_per_second(self) -> u32 {
        match self {
            Self::Small => 150,
            Self::Medium => 1000,
            Self::Large => 8000,
            Self::XLarge => 15_000,
        }
    }

    /// The number of keys that `check datascale` writes.
    pub fn keys(self) -> usize {
        match self {
            Self::Small => 10_000,
            Self::Medium => 100_000,
            Self::Large => 1_000_000,
            Self::XLarge => 3_000_000,
        }
    }
}
