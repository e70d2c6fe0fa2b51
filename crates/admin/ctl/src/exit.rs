//! The `sysexits.h` exit codes used by `rabbitmqctl`.

use std::path::Path;
use std::process::ExitCode;

pub type Result<T, E = CommandError> = std::result::Result<T, E>;

/// The exit status of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// 0: the command succeeded.
    Success,
    /// 1: a search found nothing.
    NotFound,
    /// 3: the command has done only a part of its work, and has said what is left.
    Incomplete,
    /// 64: invalid command line.
    Usage,
    /// 65: the node refused the request, or stored data is corrupt.
    Data,
    /// 67: no such user, or wrong credentials.
    NoUser,
    /// 69: the node is unreachable, or a check failed.
    Unavailable,
    /// 70: internal or I/O error.
    Software,
    /// 75: the operation timed out.
    Timeout,
    /// 75: the resource is in use; a retry may succeed.
    Busy,
    /// 77: the credentials are valid, but the user lacks a permission or tag.
    NoPermission,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(match exit {
            Exit::Success => 0,
            Exit::NotFound => 1,
            Exit::Incomplete => 3,
            Exit::Usage => 64,
            Exit::Data => 65,
            Exit::NoUser => 67,
            Exit::Unavailable => 69,
            Exit::Software => 70,
            Exit::Timeout | Exit::Busy => 75,
            Exit::NoPermission => 77,
        })
    }
}

/// A command failure with its exit status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandError {
    pub exit: Exit,
    /// The message printed to standard error.
    pub reason: String,
}

impl CommandError {
    pub fn new(exit: Exit, reason: impl Into<String>) -> Self {
        Self { exit, reason: reason.into() }
    }

    pub(crate) fn data(reason: impl Into<String>) -> Self {
        Self::new(Exit::Data, reason)
    }

    pub(crate) fn incomplete(reason: impl Into<String>) -> Self {
        Self::new(Exit::Incomplete, reason)
    }

    pub(crate) fn unavailable(reason: impl Into<String>) -> Self {
        Self::new(Exit::Unavailable, reason)
    }

    pub(crate) fn io(path: &Path, error: &std::io::Error) -> Self {
        Self::data(format!("{}: {error}", path.display()))
    }

    pub(crate) fn unknown_node(node: &str) -> Self {
        Self::data(format!("Node {node} is not a member of the cluster"))
    }
}

impl From<std::io::Error> for CommandError {
    fn from(error: std::io::Error) -> Self {
        Self::new(Exit::Software, error.to_string())
    }
}
