//! The bounds and times of membership. Each part has its own beside its code.

/// Members of one set. Each watches what all others publish, so the hub's work grows with the square of this.
pub const MEMBERS_MAX: usize = 32;

/// Characters of a member's name. It is a part of the names of namespaces, Leases and EndpointSlices.
pub const NAME_LENGTH_MAX: usize = 40;
