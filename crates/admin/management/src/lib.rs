//! The HTTP API and the Prometheus metrics of a node.
//!
//! ```text
//!   server ─┬─ api ──── http        requests, responses, listings
//!           │    ├───── problems    what needs attention
//!           │    ├───── sampler     rates, history
//!           │    └───── session     login cookies
//!           ├─ scrape ─ metrics     Prometheus
//!           └─ console              files of the web console
//! ```
//!
//! The broker is accessed only through [`admin_api::AdminApi`].
//! Paths, JSON fields and metric names follow RabbitMQ, so that its tools work unchanged.
//!
//! The functions that the broker calls are neither generic nor `async`, but return boxed futures.
//! Otherwise, their code would be compiled again in each crate that calls them.

pub mod api;
pub mod config;
mod console;
pub mod history;
pub mod http;
pub mod journals;
pub mod metrics;
pub mod sampler;
pub mod scrape;
pub mod server;
pub mod session;

mod clock;
mod problems;
