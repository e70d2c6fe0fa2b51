//! Log output: levels, format, destination.

mod rate_limit;
pub(crate) mod recent;

use std::fmt;
use std::io::{self, IsTerminal, Write};
use std::sync::{LazyLock, OnceLock};
use std::time::{Duration, Instant};

use config::{Log, LogFormat};
use parking_lot::{Condvar, Mutex};
use tracing::callsite::Identifier;
use tracing::{Level, Metadata};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Registry, reload};

use self::rate_limit::{REPORT_INTERVAL, RateLimit};

/// Limit for the lines that wait for standard error, in bytes.
const BUFFER_BYTES: usize = 4 << 20;
/// How long [`flush`] waits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static RATE_LIMIT: LazyLock<Mutex<RateLimit<Identifier>>> =
    LazyLock::new(|| Mutex::new(RateLimit::new()));
static BUFFER: LogBuffer = LogBuffer::new(BUFFER_BYTES);
/// Replaces the filter of the global logger. Unset if [`init`] has not installed one.
static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();

/// Installs the global logger and a panic hook that logs. A separate thread writes the lines to
/// standard error. Call once, early in `main`, and call [`flush`] before the process exits.
pub fn init(log: &Log) {
    // Call sites cache whether they are enabled, so disabled events never take the filter's lock.
    let (filter, handle) = reload::Layer::new(build_filter(&log.level));
    let registry = tracing_subscriber::registry().with(filter).with(recent::Recorder);
    let output = tracing_subscriber::fmt::layer()
        .with_ansi(io::stderr().is_terminal())
        .with_writer(Output { has_priorities: is_systemd_journal() });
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
    let write_lines = || loop {
        BUFFER.write_batch(io::stderr());
        let report = RATE_LIMIT.lock().take_report(Instant::now());
        if let Some(suppressed) = report {
            tracing::warn!(
                suppressed,
                "log lines were suppressed because one kind of event is very frequent; look for \
                 the client that causes the other lines of that kind"
            );
        }
    };
    std::thread::Builder::new()
        .name("log".into())
        .spawn(write_lines)
        .expect("start the log thread");
    std::panic::set_hook(Box::new(|panic| {
        // A panic is a bug, so always log its location and backtrace.
        let location = panic.location().map_or_default(ToString::to_string);
        let text = panic.payload_as_str().unwrap_or("no message");
        let backtrace = std::backtrace::Backtrace::force_capture();
        tracing::error!(target: "broker::panic", location, %backtrace, "panic: {text}");
        // The process ends without another flush if this is the main thread or the panic aborts.
        flush();
    }));
}

/// Blocks until the lines logged so far have been written, for at most two seconds.
pub fn flush() {
    BUFFER.wait_until_written(FLUSH_TIMEOUT);
}

/// Whether standard error is the stream that systemd has connected to its journal.
fn is_systemd_journal() -> bool {
    let stream = std::env::var("JOURNAL_STREAM").unwrap_or_default();
    rustix::fs::fstat(io::stderr())
        .is_ok_and(|file| stream == format!("{}:{}", file.st_dev, file.st_ino))
}

/// Writes to [`BUFFER`].
struct Output {
    /// Whether lines begin with their syslog priority, which systemd's journal removes.
    has_priorities: bool,
}

impl MakeWriter<'_> for Output {
    type Writer = Line;

    fn make_writer(&self) -> Line {
        Line { prefix: b"", limited_as: None }
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Line {
        let prefix: &[u8] = match *event.level() {
            _ if !self.has_priorities => b"",
            Level::ERROR => b"<3>",
            Level::WARN => b"<4>",
            Level::INFO => b"<6>",
            _ => b"<7>",
        };
        // Debug output was asked for, and a flood must not hide a change or a panic.
        let is_limited =
            *event.level() <= Level::INFO && !matches!(event.target(), "audit" | "broker::panic");
        Line { prefix, limited_as: is_limited.then(|| event.callsite()) }
    }
}

struct Line {
    prefix: &'static [u8],
    limited_as: Option<Identifier>,
}

impl Write for Line {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let is_admitted = self
            .limited_as
            .take()
            .is_none_or(|site| RATE_LIMIT.lock().admit(site, line.len(), Instant::now()));
        if is_admitted {
            (&BUFFER).write_all(&[self.prefix, line].concat())?;
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Passes lines to the log thread, so that a full pipe or a hanging disk blocks no other thread.
/// Lines that do not fit are dropped and counted.
struct LogBuffer {
    capacity: usize,
    state: Mutex<BufferState>,
    changed: Condvar,
}

struct BufferState {
    lines: Vec<u8>,
    dropped: u64,
    is_writing: bool,
}

impl BufferState {
    fn is_empty(&self) -> bool {
        self.lines.is_empty() && self.dropped == 0
    }
}

impl LogBuffer {
    const fn new(capacity: usize) -> Self {
        let state = BufferState { lines: Vec::new(), dropped: 0, is_writing: false };
        Self { capacity, state: Mutex::new(state), changed: Condvar::new() }
    }

    /// Waits up to [`REPORT_INTERVAL`] for lines, writes them, and logs how many were dropped.
    fn write_batch(&self, mut output: impl Write) {
        let mut state = self.state.lock();
        self.changed.wait_while_for(&mut state, |state| state.is_empty(), REPORT_INTERVAL);
        let writing = BufferState { lines: Vec::new(), dropped: 0, is_writing: true };
        let BufferState { lines, dropped, .. } = std::mem::replace(&mut *state, writing);
        drop(state);
        // Before the write, during which the buffer may fill again.
        if dropped > 0 {
            tracing::error!(
                dropped,
                "log lines were dropped because standard error is too slow; check its reader or \
                 disk, or log less with log.level"
            );
        }
        // There is nowhere to report this failure.
        let _failed = output.write_all(&lines);
        self.state.lock().is_writing = false;
        self.changed.notify_all();
    }

    fn wait_until_written(&self, timeout: Duration) {
        let is_pending = |state: &mut BufferState| state.is_writing || !state.is_empty();
        self.changed.wait_while_for(&mut self.state.lock(), is_pending, timeout);
    }
}

/// The formatter passes each line in a single call.
impl Write for &LogBuffer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut state = self.state.lock();
        if state.lines.len() + line.len() <= self.capacity {
            state.lines.extend_from_slice(line);
        } else {
            state.dropped += 1;
        }
        self.changed.notify_all();
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Changes the filter of the global logger. `level` must be the `log.level` of a validated
/// configuration.
pub(crate) fn set_level(level: &str) {
    if let Some(Err(error)) = FILTER.get().map(|handle| handle.reload(build_filter(level))) {
        tracing::error!(%error, "failed to change the log level");
    }
}

fn build_filter(level: &str) -> EnvFilter {
    // openraft logs routine events, such as broken links, as warnings or errors. Real failures are
    // returned as errors and logged by the caller, so silence it unless the filter names it.
    let silenced = if level.contains("openraft") { "" } else { ",openraft=off" };
    let filter = format!("{level}{silenced}");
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

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn lines_that_do_not_fit_are_dropped_and_counted() {
        static SMALL: LogBuffer = LogBuffer::new(1000);
        let logger = tracing_subscriber::fmt().with_ansi(false).without_time();
        let mut output = Vec::new();
        tracing::subscriber::with_default(logger.with_writer(|| &SMALL).finish(), || {
            for number in 0..5 {
                tracing::warn!("{number:0>400}");
            }
            SMALL.write_batch(&mut output);
            SMALL.write_batch(&mut output);
        });
        let log = String::from_utf8(output).unwrap();
        let ends: Vec<_> = log.lines().map(|line| line.split_at(line.len() - 9).1).collect();
        assert_eq!(ends, ["000000000", "000000001", "dropped=3"]);
    }

    #[test]
    fn flood_is_suppressed_except_in_the_audit_log_and_for_panics() {
        let logger = tracing_subscriber::fmt().with_writer(Output { has_priorities: false });
        let (text, mut written) = ("x".repeat(1200 << 10), Vec::new());
        tracing::subscriber::with_default(logger.finish(), || {
            for _ in 0..6 {
                tracing::warn!("ordinary {text}");
                tracing::info!(target: "audit", "change {text}");
                tracing::error!(target: "broker::panic", "bug {text}");
                BUFFER.write_batch(&mut written);
            }
        });
        let log = String::from_utf8(written).unwrap();
        assert_eq!(["ordinary", "change", "bug"].map(|it| log.matches(it).count()), [4, 6, 6]);
    }

    #[test]
    fn flush_waits_for_a_write_in_progress_until_the_timeout() {
        static LARGE: LogBuffer = LogBuffer::new(BUFFER_BYTES);
        (&LARGE).write_all(&vec![b'a'; BUFFER_BYTES]).unwrap();
        let (mut reader, writer) = io::pipe().unwrap();
        std::thread::spawn(|| LARGE.write_batch(writer));
        reader.read_exact(&mut [0]).unwrap();

        let (started_at, timeout) = (Instant::now(), Duration::from_millis(20));
        LARGE.wait_until_written(timeout);
        assert!(started_at.elapsed() >= timeout);
        assert_eq!(io::read_to_string(reader).unwrap().len(), BUFFER_BYTES - 1);
        LARGE.wait_until_written(Duration::MAX);
    }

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
        let log = io::read_to_string(file).unwrap();
        assert!(!log.trim_end().contains(char::is_control), "{log:?}");
        assert_eq!(log.matches(r"é\r\n\u{2028}").count(), 3, "{log:?}");
    }
}
