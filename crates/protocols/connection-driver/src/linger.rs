//! Closes a connection's socket after its session has ended.

use std::io;
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use crate::protocol::CloseResponder;

/// How long a client may keep its socket open after the closing handshake, as in RabbitMQ.
const CLIENT_CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long input is discarded after the server has shut down its side.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps the socket open until the client closes it. `input` holds bytes that were read but not
/// consumed.
pub(crate) async fn await_client_close<S>(
    stream: &mut S,
    mut input: BytesMut,
    respond: CloseResponder,
) where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let respond_until_eof = async {
        loop {
            let mut output = BytesMut::new();
            respond(&mut input, &mut output);
            stream.write_all(&output).await?;
            stream.flush().await?;
            if stream.read_buf(&mut input).await? == 0 {
                return io::Result::Ok(());
            }
        }
    };
    drop(timeout(CLIENT_CLOSE_TIMEOUT, respond_until_eof).await);
    shut_down(stream).await;
}

/// Shuts down the write side, then drains the input: closing a socket with unread data resets the
/// connection, which can destroy output that the client has not read yet.
pub(crate) async fn shut_down<S: AsyncRead + AsyncWrite + Unpin>(stream: &mut S) {
    let closing = async {
        stream.shutdown().await?;
        tokio::io::copy(stream, &mut tokio::io::sink()).await
    };
    drop(timeout(SHUTDOWN_TIMEOUT, closing).await);
}
