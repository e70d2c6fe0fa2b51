//! Cargo chooses the features of dependencies from the selected packages, so `-p journal` would
//! compile many of them again. With `-p journal -p features` it reuses those of `--workspace`.
//!
//! The dependencies of this crate (`amq_protocol`, `broker`, `ctl`, `fe2o3_amqp`, `perf`,
//! `tempfile` and `tokio`) serve only that purpose. It has no tests, so with `--tests` it compiles
//! nothing. With `--lib`, or without either, it builds the whole broker.
