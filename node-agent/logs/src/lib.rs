//! Logs that outlive their pod on a Kontiki node: kept, searched and forwarded.
