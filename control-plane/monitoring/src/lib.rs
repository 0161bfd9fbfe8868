//! Metrics of a Kontiki cluster's objects, a day of charts, and the search of logs.
