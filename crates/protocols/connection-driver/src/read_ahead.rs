//! Detects the end of a stream without consuming the input before it.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use bytes::{BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

/// A stream whose reads first return what [`Self::has_ended`] has read.
pub(crate) struct ReadAhead<S> {
    stream: S,
    buffer: BytesMut,
    /// The end of the stream or the error that follows `buffer`.
    end: Option<io::Result<()>>,
}

impl<S: AsyncRead + Unpin> ReadAhead<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self { stream, buffer: BytesMut::new(), end: None }
    }

    /// Whether the stream has ended or failed after less than `max_bytes` of unread input.
    pub(crate) fn has_ended(&mut self, cx: &mut Context<'_>, max_bytes: usize) -> bool {
        while self.end.is_none() && self.buffer.len() < max_bytes {
            let room = max_bytes - self.buffer.len();
            let mut buffer = (&mut self.buffer).limit(room);
            match pin!(self.stream.read_buf(&mut buffer)).poll(cx) {
                Poll::Pending => break,
                Poll::Ready(Ok(1..)) => {}
                Poll::Ready(result) => self.end = Some(result.map(drop)),
            }
        }
        self.end.is_some()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadAhead<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, buffer, end } = &mut *self;
        if buffer.is_empty() {
            return end.take().map_or_else(|| Pin::new(stream).poll_read(cx, out), Poll::Ready);
        }
        let room = out.remaining();
        let bytes =
            if room < buffer.len() { buffer.split_to(room) } else { std::mem::take(buffer) };
        out.put_slice(&bytes);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadAhead<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn finds_the_end_within_the_limit_and_keeps_the_input() {
        let (mut client, server) = tokio::io::duplex(64);
        let mut stream = ReadAhead::new(server);
        let cx = &mut Context::from_waker(Waker::noop());
        client.write_all(b"abc").await.unwrap();
        assert!(!stream.has_ended(cx, 5));
        client.write_all(b"def").await.unwrap();
        drop(client);
        assert!(!stream.has_ended(cx, 5));
        assert_eq!(stream.read_u16().await.unwrap().to_be_bytes(), *b"ab");
        assert!(stream.has_ended(cx, 5));
        let mut rest = String::new();
        stream.read_to_string(&mut rest).await.unwrap();
        assert_eq!(rest, "cdef");
    }
}
