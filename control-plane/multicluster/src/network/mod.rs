//! What the nodes of different clusters need to know of each other.
