//! The framing of a backup file.
//!
//! ```text
//! file    = "LVBACKUP" · version u8 · definitions · (new queue? · queue · content*)* · end
//! content = time | next offset | offsets | page | skipped
//! frame   = kind u8 · length u32 · !length u32 · payload · checksum u32
//! ```
//!
//! Integers are little-endian. A checksum is the CRC-32 of the kinds and payloads of all frames so
//! far, so it also reveals missing and reordered frames. The inverted length reveals a damaged
//! length before memory is allocated for it.

use std::io::{self, Read, Seek, Write};

const MAGIC: &[u8; 8] = b"LVBACKUP";
/// Version 1 has no time, next offset and skipped frames. Version 2 has each queue once, and no new
/// queues.
const VERSION: u8 = 3;
/// The size of a frame without its payload.
const FRAME_OVERHEAD: u64 = 13;

/// The type of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A snapshot of the metadata.
    Definitions = 1,
    /// The ID of the queue to which the following pages belong. They continue any earlier ones.
    Queue = 2,
    /// An encoded page of messages.
    Page = 3,
    /// Ends the backup. Has a line for each queue that may lack messages which moved meanwhile.
    End = 4,
    /// The tracked consumer offsets of a stream.
    Offsets = 5,
    /// When the next page or next offset was read, in decimal milliseconds since the Unix epoch.
    Time = 6,
    /// The next offset of a stream, in decimal.
    NextOffset = 7,
    /// The queue's remaining messages were left out: the error, or empty if by request.
    Skipped = 8,
    /// The record of a queue that was declared after the definitions were read, in JSON.
    NewQueue = 9,
}

fn extend_checksum(checksum: u32, kind: u8, payload: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(checksum);
    hasher.update(&[kind]);
    hasher.update(payload);
    hasher.finalize()
}

/// Appends frames to a new file.
pub(super) struct Writer<W> {
    out: W,
    checksum: u32,
}

impl<W: Write> Writer<W> {
    pub(super) fn new(mut out: W) -> io::Result<Self> {
        out.write_all(MAGIC)?;
        out.write_all(&[VERSION])?;
        Ok(Self { out, checksum: 0 })
    }

    pub(super) fn write(&mut self, kind: Kind, payload: &[u8]) -> io::Result<()> {
        let length = u32::try_from(payload.len()).map_err(io::Error::other)?;
        self.checksum = extend_checksum(self.checksum, kind as u8, payload);
        self.out.write_all(&[kind as u8])?;
        self.out.write_all([length, !length].map(u32::to_le_bytes).as_flattened())?;
        self.out.write_all(payload)?;
        self.out.write_all(&self.checksum.to_le_bytes())
    }

    /// Writes the last frame and returns the checksum of the backup.
    pub(super) fn finish(mut self, missed: &str) -> io::Result<u32> {
        self.write(Kind::End, missed.as_bytes())?;
        Ok(self.checksum)
    }
}

/// The start of a frame and the checksum of the frames before it.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Position {
    offset: u64,
    pub(super) checksum: u32,
}

/// Reads and verifies frames.
pub(super) struct Reader<R> {
    input: R,
    /// The next frame of `input`.
    pub(super) position: Position,
    /// A frame that was put back, to be returned by the next read.
    pub(super) unread: Option<(Kind, Vec<u8>)>,
}

impl<R: Seek> Reader<R> {
    /// Continues at a `position` that the reader had earlier.
    pub(super) fn seek(&mut self, position: Position) -> io::Result<()> {
        // Standard input need not start at the beginning of its file.
        self.input
            .seek_relative(position.offset.wrapping_sub(self.position.offset).cast_signed())?;
        (self.position, self.unread) = (position, None);
        Ok(())
    }
}

impl<R: Read> Reader<R> {
    pub(super) fn new(input: R) -> io::Result<Self> {
        let mut reader = Self { input, position: Position::default(), unread: None };
        if reader.read_array::<8>()? != *MAGIC {
            return Err(io::Error::other("not a Leveret backup"));
        }
        let [version] = reader.read_array()?;
        if !(1..=VERSION).contains(&version) {
            let reason =
                format!("unsupported backup version {version} (expected at most {VERSION})");
            return Err(io::Error::other(reason));
        }
        reader.position.offset = MAGIC.len() as u64 + 1;
        Ok(reader)
    }

    pub(super) fn read(&mut self) -> io::Result<(Kind, Vec<u8>)> {
        if let Some(frame) = self.unread.take() {
            return Ok(frame);
        }
        let [code] = self.read_array()?;
        let length = u32::from_le_bytes(self.read_array()?);
        if u32::from_le_bytes(self.read_array()?) != !length {
            return Err(self.damage_error());
        }
        let mut payload = Vec::new();
        self.input.by_ref().take(length.into()).read_to_end(&mut payload)?;
        let checksum = u32::from_le_bytes(self.read_array()?);
        let kinds = [Kind::Definitions, Kind::Queue, Kind::Page, Kind::End, Kind::Offsets];
        let newer = [Kind::Time, Kind::NextOffset, Kind::Skipped, Kind::NewQueue];
        let kind = kinds.into_iter().chain(newer).find(|kind| *kind as u8 == code);
        let kind = kind.ok_or_else(|| self.damage_error())?;
        if checksum != extend_checksum(self.position.checksum, code, &payload)
            || (kind == Kind::End && self.input.read(&mut [0])? != 0)
        {
            return Err(self.damage_error());
        }
        let offset = self.position.offset + FRAME_OVERHEAD + u64::from(length);
        self.position = Position { offset, checksum };
        Ok((kind, payload))
    }

    pub(super) fn damage_error(&self) -> io::Error {
        let offset = self.position.offset;
        io::Error::other(format!("the backup is damaged near byte {offset}; use another backup"))
    }

    fn read_array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        match self.input.read_exact(&mut bytes) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(io::Error::other(
                "the backup is incomplete: it was interrupted or truncated; use another backup",
            )),
            result => result.map(|()| bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verify(bytes: &[u8]) -> io::Result<u32> {
        let mut reader = Reader::new(bytes)?;
        while reader.read()?.0 != Kind::End {}
        Ok(reader.position.checksum)
    }

    #[test]
    fn any_flipped_bit_or_missing_range_is_detected() {
        let mut bytes = Vec::new();
        let mut writer = Writer::new(&mut bytes).unwrap();
        for kind in [Kind::Definitions, Kind::Queue, Kind::Page, Kind::Page, Kind::Offsets] {
            writer.write(kind, b"data").unwrap();
        }
        let checksum = writer.finish("").unwrap();
        assert_eq!(verify(&bytes).unwrap(), checksum);
        verify(&[&bytes[..], &[0]].concat()).unwrap_err();
        for start in 0..bytes.len() {
            for bit in 0..8 {
                let mut damaged = bytes.clone();
                damaged[start] ^= 1 << bit;
                // Every version is read alike.
                let is_older_version =
                    start == MAGIC.len() && (1..VERSION).contains(&damaged[start]);
                assert_eq!(verify(&damaged).is_ok(), is_older_version);
            }
            for end in start + 1..=bytes.len() {
                verify(&[&bytes[..start], &bytes[end..]].concat()).unwrap_err();
            }
        }
    }
}
