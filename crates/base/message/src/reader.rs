//! Bounds-checked reading of AMQP primitive types.

/// The input is truncated or a string is not UTF-8.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadError;

/// A cursor over received bytes.
#[derive(Debug, Clone, Copy)]
pub struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    #[inline]
    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    #[inline]
    pub fn take(&mut self, length: usize) -> Result<&'a [u8], ReadError> {
        let (taken, rest) = self.rest.split_at_checked(length).ok_or(ReadError)?;
        self.rest = rest;
        Ok(taken)
    }

    #[inline]
    fn array<const N: usize>(&mut self) -> Result<[u8; N], ReadError> {
        let (taken, rest) = self.rest.split_first_chunk::<N>().ok_or(ReadError)?;
        self.rest = rest;
        Ok(*taken)
    }

    #[inline]
    pub fn u8(&mut self) -> Result<u8, ReadError> {
        Ok(u8::from_be_bytes(self.array()?))
    }

    #[inline]
    pub fn u16(&mut self) -> Result<u16, ReadError> {
        Ok(u16::from_be_bytes(self.array()?))
    }

    #[inline]
    pub fn u32(&mut self) -> Result<u32, ReadError> {
        Ok(u32::from_be_bytes(self.array()?))
    }

    #[inline]
    pub fn u64(&mut self) -> Result<u64, ReadError> {
        Ok(u64::from_be_bytes(self.array()?))
    }

    /// A short string: one length byte, then UTF-8.
    #[inline]
    pub fn short_string(&mut self) -> Result<&'a str, ReadError> {
        let bytes = self.short_bytes()?;
        std::str::from_utf8(bytes).map_err(|_| ReadError)
    }

    /// A short string that may hold any bytes.
    #[inline]
    pub fn short_bytes(&mut self) -> Result<&'a [u8], ReadError> {
        let length = self.u8()?;
        self.take(usize::from(length))
    }

    /// A byte string with a `u32` length prefix.
    #[inline]
    pub fn long_bytes(&mut self) -> Result<&'a [u8], ReadError> {
        let length = self.u32()?;
        self.take(usize::try_from(length).map_err(|_| ReadError)?)
    }
}
