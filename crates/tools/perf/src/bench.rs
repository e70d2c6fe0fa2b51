//! The benchmark suite of `make bench`: [`compare`] measures and [`render`] writes the page.

mod page;
mod plot;
mod results;
mod runner;
mod workloads;

pub use page::render;
pub use runner::{CompareOptions, compare};
