//! Named retry policies with exponential backoff and jitter.
