//! Log output: levels, format, destination.

use std::fmt;
use std::io::IsTerminal;
use std::sync::OnceLock;

use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Registry, reload};

use crate::config::{Log, LogFormat};

/// Replaces the filter of the global logger. Unset if [`init`] has not installed one.
static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();

/// Installs the global logger, which writes to standard error, and a panic hook that logs. Call
/// once, early in `main`.
pub fn init(log: &Log) {
    // Call sites cache whether they are enabled, so disabled events never take the filter's lock.
    let (filter, handle) = reload::Layer::new(build_filter(&log.level));
    let registry = tracing_subscriber::registry().with(filter);
    let output = tracing_subscriber::fmt::layer()
        .with_ansi(std::io::stderr().is_terminal())
        .with_writer(std::io::stderr);
    // A second call (several nodes in one test process) leaves the first logger in place.
    let installed = match log.format {
        LogFormat::Text => registry.with(output.fmt_fields(EscapedFields)).try_init(),
        LogFormat::Json => registry.with(output.json().flatten_event(true)).try_init(),
    };
    if installed.is_err() {
        tracing::debug!("logging is already initialised");
        return;
    }
    FILTER.get_or_init(|| handle);
    std::panic::set_hook(Box::new(|panic| {
        // A panic is a bug, so always log its location and backtrace.
        let location = panic.location().map(ToString::to_string).unwrap_or_default();
        let text = panic.payload_as_str().unwrap_or("no message");
        let backtrace = std::backtrace::Backtrace::force_capture();
        tracing::error!(location, %backtrace, "panic: {text}");
    }));
}

/// Changes the filter of the global logger. `level` must have passed [`check_filter`].
pub(crate) fn set_level(level: &str) {
    if let Some(Err(error)) = FILTER.get().map(|handle| handle.reload(build_filter(level))) {
        tracing::error!(%error, "failed to change the log level");
    }
}

fn build_filter(level: &str) -> EnvFilter {
    // These libraries log routine events, such as broken links and missing queues, as warnings or
    // errors, and lapin can quote frames. Real failures are returned as errors and logged by the
    // caller, so silence each library unless the filter names it.
    let mut filter = level.to_owned();
    for library in ["openraft", "lapin"] {
        if !level.contains(library) {
            filter.extend([",", library, "=off"]);
        }
    }
    EnvFilter::try_new(filter).expect("log.level was checked")
}

/// Formats the message and fields with control characters escaped, so that text from a client
/// cannot start a new line or control a terminal, whichever call site logs it.
struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut out: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        text.chars().try_for_each(|c| {
            // Unicode line separators and bidirectional overrides are not in the control category.
            if c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
                write!(out, "{}", c.escape_default())
            } else {
                out.write_char(c)
            }
        })
    }
}

/// Checks that `log.level` is a level or a valid filter.
pub(crate) fn check_filter(level: &str) -> Result<(), String> {
    // `EnvFilter` treats an unknown word as a module name, so a typo like "inf" would disable
    // logging.
    let levels = ["off", "error", "warn", "info", "debug", "trace"];
    for part in level.split(',') {
        if !part.contains('=') && !levels.contains(&part.trim().to_ascii_lowercase().as_str()) {
            return Err(format!("{part:?} is not one of {}", levels.join(", ")));
        }
    }
    EnvFilter::try_new(level).map(|_| ()).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_text_cannot_start_a_log_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let logger = tracing_subscriber::fmt().with_ansi(false).fmt_fields(EscapedFields);
        tracing::subscriber::with_default(
            logger.with_writer(file.reopen().unwrap()).finish(),
            || {
                let name = "é\r\n\u{2028}\x1b[2K";
                let _span = tracing::warn_span!("span", %name).entered();
                tracing::warn!(%name, "queue {name}");
            },
        );
        let log = std::io::read_to_string(file).unwrap();
        assert!(!log.trim_end().contains(char::is_control), "{log:?}");
        assert_eq!(log.matches(r"é\r\n\u{2028}").count(), 3, "{log:?}");
    }
}
