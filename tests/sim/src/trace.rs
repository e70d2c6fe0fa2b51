//! The record of a run: an optional printed trace, its digest, and event counts.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};

use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

use crate::world;

thread_local! {
    static DIGEST: RefCell<DefaultHasher> = RefCell::default();
    static COUNTS: RefCell<BTreeMap<String, u64>> = RefCell::default();
    static HAS_DAMAGED_FILE: Cell<bool> = const { Cell::new(false) };
}

/// Starts recording, and makes any panic fail the run. Prints the events that match `filter`.
pub(crate) fn init(filter: Option<&str>) {
    let prefix: fn(&mut Writer<'_>) -> fmt::Result =
        |out| write!(out, "{:7} {}", world::now(), world::current().name);
    let printer = tracing_subscriber::fmt::layer().with_ansi(false).with_timer(prefix);
    let filter = filter.map_or("off".into(), |filter| format!("openraft=off,{filter}"));
    let recorded = tracing_subscriber::filter::Targets::new()
        .with_default(LevelFilter::INFO)
        .with_target("openraft", LevelFilter::OFF);
    tracing_subscriber::registry()
        .with(Recorder.with_filter(recorded))
        .with(printer.with_filter(EnvFilter::new(filter)))
        .init();
    std::panic::set_hook(Box::new(|panic| {
        println!("at {} ms: {}", world::now(), panic.to_string().replace('\n', " "));
        std::process::exit(1);
    }));
}

struct Recorder;

impl<S: tracing::Subscriber> Layer<S> for Recorder {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        // A false report takes a node out of the majority, which the other checks rarely notice.
        assert!(
            event.metadata().target() != "journal_pair::loss_log" || HAS_DAMAGED_FILE.get(),
            "a node reports a loss of data, although no file was damaged"
        );
        // Fields are left out because a few of them measure real time.
        record(event.metadata().name());
        world::current().logged.notify_waiters();
    }
}

/// Allows nodes to report a loss of data from now on.
pub(crate) fn expect_loss() {
    HAS_DAMAGED_FILE.set(true);
}

/// Adds an event, its host and its time to the digest.
pub(crate) fn record(event: impl Hash) {
    DIGEST.with_borrow_mut(|digest| (world::now(), world::current().name, event).hash(digest));
}

pub(crate) fn count(event: &str) {
    COUNTS.with_borrow_mut(|counts| *counts.entry(event.to_owned()).or_default() += 1);
}

/// Prints the result of a successful run as one line of JSON.
pub(crate) fn print_summary() {
    let mut counts = COUNTS.take();
    counts.insert("simulated seconds".into(), world::now() / 1000);
    println!("{}", serde_json::json!({"digest": DIGEST.take().finish(), "counts": counts}));
}
