//! A broker process that a test starts, kills and restarts.

use std::collections::hash_map::RandomState;
use std::fs::{self, File};
use std::hash::{BuildHasher, Hasher};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::client::connect::ConnectOptions;
use crate::http::Api;
use crate::wait;

/// Returns the broker binary: `LEVERET_BIN` if set, otherwise a `dev` build of the current sources.
/// `leveretctl` is in the same directory.
pub fn binary() -> PathBuf {
    static BUILT: LazyLock<PathBuf> = LazyLock::new(|| {
        let build = "build --workspace --bin leveret --bin leveretctl \
                     --message-format json-render-diagnostics";
        let messages = run_in_workspace(Command::new(env!("CARGO")).args(build.split(' ')));
        let executable = messages.lines().find_map(|line| {
            let message: serde_json::Value = serde_json::from_str(line).ok()?;
            message["executable"].as_str().map(PathBuf::from)
        });
        executable.expect("cargo reports the executables").with_file_name("leveret")
    });
    std::env::var_os("LEVERET_BIN").map_or_else(|| BUILT.clone(), PathBuf::from)
}

/// Returns a Python interpreter with the client libraries: `E2E_PYTHON` if set, otherwise a cached
/// virtual environment, which is created on first use.
pub fn python() -> std::ffi::OsString {
    std::env::var_os("E2E_PYTHON").unwrap_or_else(|| {
        run_in_workspace(Command::new("bash").arg("scripts/python.sh")).trim().into()
    })
}

/// Returns a Python interpreter with pika and `packages`, each given as `NAME==VERSION`.
pub fn python_with(packages: &[&str]) -> PathBuf {
    let script = "scripts/python.sh";
    run_in_workspace(Command::new("bash").arg(script).args(packages)).trim().into()
}

/// Runs a command in the workspace root and returns its standard output.
fn run_in_workspace(command: &mut Command) -> String {
    // Build scripts watch the variables that Cargo sets for a test, so these would cause rebuilds.
    for (name, _) in std::env::vars() {
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    command.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).stderr(Stdio::inherit());
    let output =
        command.output().unwrap_or_else(|error| panic!("failed to run {command:?}: {error}"));
    assert!(output.status.success(), "{command:?} failed");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Reserves an unused loopback port.
///
/// The port is chosen at random below the ephemeral range, so that no outgoing connection takes it
/// while the node is down. A UDP socket with the same number, held until this process exits,
/// reserves it against other tests.
pub fn free_port() -> u16 {
    static RESERVATIONS: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());
    loop {
        let number = RandomState::new().build_hasher().finish() % 20_000;
        let port = 10_000 + u16::try_from(number).expect("below 20,000");
        // The broker rejects a port that is the default of a listener the test does not set.
        if [15_672, 15_692, 25_672].contains(&port) {
            continue;
        }
        let Ok(reservation) = UdpSocket::bind((Ipv4Addr::LOCALHOST, port)) else { continue };
        if TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() {
            RESERVATIONS.lock().unwrap_or_else(PoisonError::into_inner).push(reservation);
            return port;
        }
    }
}

/// Configures and starts a [`Node`].
#[derive(Debug)]
pub struct NodeBuilder {
    settings: Vec<(String, String)>,
    directory: Option<PathBuf>,
    environment: Vec<(String, String)>,
}

impl NodeBuilder {
    /// Returns a builder with loopback listeners, a temporary data directory and default settings.
    pub fn new() -> Self {
        Self { settings: Vec::new(), directory: None, environment: Vec::new() }
    }

    /// Sets a configuration key, as `--set KEY=VALUE`.
    #[must_use]
    pub fn set(mut self, key: &str, value: impl Into<String>) -> Self {
        self.settings.push((key.to_owned(), value.into()));
        self
    }

    /// Enables listeners, such as `mqtt` and `web_stomp`, on free ports. See [`Node::listener`].
    #[must_use]
    pub fn listeners(self, names: &[&str]) -> Self {
        names.iter().fold(self, |setup, name| {
            setup.set(&format!("listeners.{name}"), format!("127.0.0.1:{}", free_port()))
        })
    }

    /// Uses a data directory that outlives the node.
    #[must_use]
    pub fn directory(mut self, directory: &Path) -> Self {
        self.directory = Some(directory.to_owned());
        self
    }

    /// Sets an environment variable of the process.
    #[must_use]
    pub fn environment(mut self, name: &str, value: &str) -> Self {
        self.environment.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Starts the node and waits until it is ready.
    pub fn start(self) -> Node {
        let mut node = self.spawn();
        node.await_ready();
        node
    }

    /// Starts the process without waiting for it to be ready.
    pub fn spawn(self) -> Node {
        let mut node = self.prepare();
        node.spawn();
        node
    }

    /// Allocates ports and a data directory without starting the process.
    pub fn prepare(self) -> Node {
        let temp_dir = TempDir::new().expect("create temporary directory");
        let directory = self.directory.unwrap_or_else(|| temp_dir.path().join("data"));
        let listener = |key: &str| {
            let setting = self.settings.iter().find(|(name, _)| name == key);
            let port = setting
                .and_then(|(_, value)| value.rsplit(':').next()?.parse().ok())
                .unwrap_or_else(free_port);
            SocketAddr::from((Ipv4Addr::LOCALHOST, port))
        };
        let [amqp, http, metrics] =
            ["listeners.amqp", "listeners.http", "listeners.metrics"].map(listener);
        let mut arguments = vec![
            format!("data_dir={}", directory.display()),
            format!("listeners.amqp={amqp}"),
            format!("listeners.http={http}"),
            format!("listeners.metrics={metrics}"),
            // Segments are written in full on creation, so keep them small.
            "journal.segment_size=4MiB".to_owned(),
            // Otherwise a test's idle clients would delay every shutdown.
            "shutdown_timeout=1s".to_owned(),
        ];
        arguments.extend(self.settings.iter().map(|(key, value)| format!("{key}={value}")));
        let log = temp_dir.path().join("log");
        Node {
            child: None,
            binary: binary(),
            temp_dir,
            directory,
            log,
            arguments,
            environment: self.environment,
            amqp,
            http,
            metrics,
            quiet: false,
        }
    }
}

impl Default for NodeBuilder {
    fn default() -> Self {
        Self::new()
    }
}

/// A broker process. Killed when dropped; its log is printed if the test fails.
#[derive(Debug)]
pub struct Node {
    child: Option<Child>,
    /// The executable for the next start.
    pub binary: PathBuf,
    temp_dir: TempDir,
    /// The data directory.
    pub directory: PathBuf,
    log: PathBuf,
    arguments: Vec<String>,
    environment: Vec<(String, String)>,
    pub amqp: SocketAddr,
    pub http: SocketAddr,
    pub metrics: SocketAddr,
    /// Suppresses printing the log when the test fails.
    pub quiet: bool,
}

impl Node {
    /// Returns the value passed with `--set` for `key`.
    ///
    /// # Panics
    /// Panics if the key is not set.
    pub fn setting(&self, key: &str) -> &str {
        let value_offset = |argument: &'_ String| -> Option<usize> {
            argument.strip_prefix(key)?.starts_with('=').then_some(key.len() + 1)
        };
        let found = self
            .arguments
            .iter()
            .rev()
            .find_map(|argument| argument.get(value_offset(argument)?..));
        found.expect("setting not found")
    }

    /// Returns the address of a listener that was enabled with [`NodeBuilder::listeners`].
    pub fn listener(&self, name: &str) -> SocketAddr {
        self.setting(&format!("listeners.{name}")).parse().expect("the listener has one address")
    }

    /// Starts the process on the same data directory and ports.
    pub fn spawn(&mut self) {
        let log = File::options().create(true).append(true).open(&self.log).expect("open log file");
        self.spawn_with_stderr(log.into());
    }

    /// Like [`spawn`](Self::spawn), with another destination for the log.
    pub fn spawn_with_stderr(&mut self, stderr: Stdio) {
        assert!(self.child.is_none(), "the node is already running");
        let mut command = Command::new(&self.binary);
        for argument in &self.arguments {
            command.arg("--set").arg(argument);
        }
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(stderr);
        self.child = Some(command.spawn().expect("spawn broker"));
    }

    /// Changes settings for the next start.
    pub fn set(&mut self, key: &str, value: &str) {
        let prefix = format!("{key}=");
        self.arguments.retain(|argument| !argument.starts_with(&prefix));
        self.arguments.push(format!("{prefix}{value}"));
    }

    /// Waits until the node accepts AMQP and HTTP clients.
    ///
    /// # Panics
    /// Panics if the process exits or is not ready within a minute.
    pub fn await_ready(&mut self) {
        let ready = wait::until_ok_within(Duration::from_mins(1), || {
            if let Some(status) = self.try_wait() {
                panic!("the broker exited with {status} during startup:\n{}", self.log());
            }
            self.is_ready().then_some(()).ok_or(())
        });
        assert!(ready.is_ok(), "timed out waiting for the broker to start:\n{}", self.log());
    }

    /// Returns whether the readiness check passes and an AMQP handshake succeeds.
    pub fn is_ready(&self) -> bool {
        let ready = Api::new(self.http)
            .anonymous()
            .request("GET", "/api/health/checks/ready-to-serve-clients", None)
            .is_ok_and(|response| response.status == 200);
        ready && ConnectOptions::new(self.amqp).connect().is_ok_and(|client| client.close().is_ok())
    }

    /// Starts the process and waits until `user` can log in, for nodes without `guest`.
    pub fn start_for(&mut self, user: &str, password: &str) {
        self.spawn();
        wait::until("the user can log in", || {
            ConnectOptions::new(self.amqp).login(user, password).connect().is_ok()
        });
    }

    /// Returns whether an AMQP handshake succeeds.
    pub fn accepts_amqp(&self) -> bool {
        ConnectOptions::new(self.amqp).connect().is_ok()
    }

    /// Reaps the process if it has exited. The status is returned only once.
    pub fn try_wait(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().expect("poll broker process")?;
        self.child = None;
        Some(status)
    }

    /// Waits for the process to exit.
    pub fn await_exit(&mut self) -> ExitStatus {
        wait::until_some("the broker exits", || self.try_wait())
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the node is not running").id()
    }

    /// Sends SIGKILL and reaps the process.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().expect("kill broker process");
            child.wait().expect("wait for broker process");
        }
    }

    /// Sends SIGTERM and does not wait.
    pub fn signal_stop(&self) {
        self.signal("TERM");
    }

    /// Sends SIGHUP, which reloads the configuration.
    pub fn reload(&self) {
        self.signal("HUP");
    }

    /// Writes the configuration file and passes it to processes started from now on.
    ///
    /// # Panics
    /// Panics if the file cannot be written.
    pub fn write_config(&mut self, text: &str) {
        let path = self.log.with_extension("toml");
        fs::write(&path, text).expect("write configuration file");
        let name = "LEVERET_CONFIG".to_owned();
        self.environment.retain(|(existing, _)| *existing != name);
        self.environment.push((name, path.display().to_string()));
    }

    /// Sends SIGSTOP, which suspends the process and leaves its sockets open.
    pub fn pause(&self) {
        self.signal("STOP");
        // The other threads keep running until the thread that receives the signal is scheduled.
        wait::until("all threads of the broker have stopped", || {
            fs::read_dir(format!("/proc/{}/task", self.pid()))
                .expect("list threads")
                .filter_map(|task| fs::read_to_string(task.ok()?.path().join("stat")).ok())
                .all(|stat| stat.contains(") T "))
        });
    }

    /// Sends SIGCONT to undo [`pause`](Self::pause).
    pub fn resume(&self) {
        self.signal("CONT");
    }

    fn signal(&self, name: &str) {
        let status =
            Command::new("kill").arg(format!("-{name}")).arg(self.pid().to_string()).status();
        assert!(status.is_ok_and(|status| status.success()), "failed to send SIG{name}");
    }

    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// Removes the data directory. The node must be stopped.
    pub fn wipe(&self) {
        assert!(self.child.is_none(), "cannot wipe a running node");
        fs::remove_dir_all(&self.directory).expect("remove data directory");
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn stop(&mut self) -> ExitStatus {
        self.signal_stop();
        self.await_exit()
    }

    /// Stops the node with SIGTERM, starts it again and returns the startup time.
    pub fn restart(&mut self) -> Duration {
        self.stop();
        self.start()
    }

    /// Kills the node with SIGKILL, starts it again and returns the startup time.
    pub fn kill_and_restart(&mut self) -> Duration {
        self.kill();
        self.start()
    }

    /// Starts the node on its existing data and returns the time until it was ready.
    pub fn start(&mut self) -> Duration {
        let started = Instant::now();
        self.spawn();
        self.await_ready();
        started.elapsed()
    }

    /// Returns the log output of all runs of this node.
    pub fn log(&self) -> String {
        fs::read(&self.log).map_or_default(|log| String::from_utf8_lossy(&log).into_owned())
    }

    /// Waits until the log contains `text`, and returns the log. A running node writes its lines
    /// asynchronously, but in order.
    pub fn await_log(&self, text: &str) -> String {
        let condition = format!("the log contains {text:?}");
        wait::until_some(&condition, || Some(self.log()).filter(|log| log.contains(text)))
    }

    pub fn resident_bytes(&self) -> u64 {
        self.status_bytes("VmRSS:")
    }

    /// Returns the highest resident memory since the process started.
    pub fn peak_resident_bytes(&self) -> u64 {
        self.status_bytes("VmHWM:")
    }

    /// Returns the resident memory without mapped files, such as the executable.
    pub fn anonymous_bytes(&self) -> u64 {
        self.status_bytes("RssAnon:")
    }

    fn status_bytes(&self, field: &str) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap_or_default();
        let line = status.lines().find(|line| line.starts_with(field)).unwrap_or_default();
        let kib: u64 =
            line.split_whitespace().nth(1).and_then(|text| text.parse().ok()).unwrap_or_default();
        kib * 1024
    }

    /// Returns the bytes that the process has passed to `write` and similar system calls. Unlike
    /// the bytes sent to a block device, these are also counted on tmpfs.
    pub fn written_bytes(&self) -> u64 {
        let io = fs::read_to_string(format!("/proc/{}/io", self.pid())).expect("read I/O counters");
        let count = io.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse().ok());
        count.expect("the I/O counters include wchar")
    }

    pub fn open_fds(&self) -> usize {
        fs::read_dir(format!("/proc/{}/fd", self.pid())).map_or_default(Iterator::count)
    }

    pub fn threads(&self) -> usize {
        fs::read_dir(format!("/proc/{}/task", self.pid())).map_or_default(Iterator::count)
    }

    /// Returns the user and system CPU time of the process.
    pub fn cpu_time(&self) -> Duration {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid())).unwrap_or_default();
        let after_name = stat.rsplit(')').next().unwrap_or_default();
        let ticks: u64 = after_name
            .split_whitespace()
            .skip(11)
            .take(2)
            .filter_map(|text| text.parse::<u64>().ok())
            .sum();
        Duration::from_millis(ticks * 10)
    }

    /// Returns the bytes allocated to the data directory.
    pub fn disk_usage(&self) -> u64 {
        directory_size(&self.directory)
    }
}

/// Returns the bytes allocated to all files under `directory`, recursively.
pub fn directory_size(directory: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    let Ok(entries) = fs::read_dir(directory) else { return 0 };
    entries
        .filter_map(Result::ok)
        .map(|entry| match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => directory_size(&entry.path()),
            Ok(metadata) => metadata.blocks() * 512,
            Err(_) => 0,
        })
        .sum()
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() && !self.quiet {
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines.get(lines.len().saturating_sub(60)..).unwrap_or_default();
            eprintln!("--- the broker's log, last lines ---\n{}\n---", tail.join("\n"));
        }
    }
}

impl Node {
    /// Returns the arguments of the process.
    pub fn command_line(&self) -> Vec<String> {
        let pair = |argument: &String| ["--set".to_owned(), argument.clone()];
        self.arguments.iter().flat_map(pair).collect()
    }

    /// Prepares a node with the same settings, but with new ports and an empty data directory.
    #[must_use]
    pub fn clone_config(&self) -> Self {
        let mut setup = NodeBuilder::new();
        let per_node_keys = ["data_dir=", "listeners."];
        for argument in &self.arguments {
            let (key, value) = argument.split_once('=').expect("settings are KEY=VALUE");
            if !per_node_keys.iter().any(|prefix| argument.starts_with(prefix)) {
                setup = setup.set(key, value);
            }
        }
        if self.arguments.iter().any(|argument| argument.starts_with("listeners.peer=")) {
            setup = setup.set("listeners.peer", format!("127.0.0.1:{}", free_port()));
        }
        setup.environment.clone_from(&self.environment);
        setup.prepare()
    }

    /// Returns a temporary directory that is removed when the node is dropped.
    pub fn temp_dir(&self) -> &Path {
        self.temp_dir.path()
    }
}
