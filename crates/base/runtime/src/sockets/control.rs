//! The control socket: a Unix socket that only the broker's user and root can use.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use crate::sockets::ACCEPT_RETRY_DELAY;

/// The longest path that fits in `sockaddr_un`.
const MAX_PATH_BYTES: usize = 107;

/// Removes the socket's file when dropped.
#[derive(Debug)]
pub struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // A file that remains is replaced at the next start.
        drop(fs::remove_file(&self.0));
    }
}

/// Creates a non-blocking socket with mode 0600, replacing one that a dead process left behind.
///
/// # Errors
/// Fails if `path` is another kind of file or a socket that is in use.
pub fn bind(path: &Path) -> io::Result<(UnixListener, SocketFile)> {
    let directory;
    let address = match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) if path.as_os_str().len() > MAX_PATH_BYTES => {
            directory = File::open(parent)?;
            Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string()).join(name)
        }
        _ => path.to_owned(),
    };
    if fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket())
        && UnixStream::connect(&address)
            .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
    {
        fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(&address)?;
    let file = SocketFile(path.to_owned());
    // `accept` refuses other users who connect before this takes effect.
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    Ok((listener, file))
}

/// Accepts the next connection of this process's user or root. Cancel safe.
pub async fn accept(listener: &tokio::net::UnixListener) -> tokio::net::UnixStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let uid = stream.peer_cred().ok().map(|credentials| credentials.uid());
                if uid == Some(0) || uid == Some(rustix::process::geteuid().as_raw()) {
                    return stream;
                }
                tracing::warn!(
                    uid,
                    "refused a connection to the control socket; connect as the broker's user or \
                     as root"
                );
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept a control socket connection; retrying");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stale_socket_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("control.sock");
        drop(UnixListener::bind(&path).unwrap());
        let (_listener, file) = bind(&path).unwrap();
        assert_eq!(bind(&path).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        assert!(path.exists());
        drop(file);
        assert!(!path.exists());
        fs::write(&path, "data").unwrap();
        assert!(bind(&path).is_err());
        assert_eq!(fs::read_to_string(&path).unwrap(), "data");
    }

    #[test]
    fn a_long_path_gets_a_private_socket() {
        let directory = tempfile::tempdir().unwrap();
        let parent = directory.path().join("d".repeat(MAX_PATH_BYTES));
        fs::create_dir(&parent).unwrap();
        let path = parent.join("control.sock");
        let _bound = bind(&path).unwrap();
        let metadata = fs::metadata(&path).unwrap();
        assert!(metadata.file_type().is_socket());
        assert_eq!(metadata.permissions().mode() & 0o777, 0o600);
    }
}
