//! The HTTP API and the Prometheus metrics of a node.
//!
//! ```text
//!   server ─┬─ api ──── http        requests, responses, listings
//!           │    └───── sampler     rates
//!           ├─ scrape ─ metrics     Prometheus
//!           └─ page.html
//! ```
//!
//! The broker is accessed only through [`admin_api::AdminApi`].
//! Paths, JSON fields and metric names follow RabbitMQ, so that its tools work unchanged.

pub mod api;
pub mod http;
pub mod journals;
pub mod metrics;
pub mod sampler;
pub mod scrape;
pub mod server;
pub mod version;

mod clock;
