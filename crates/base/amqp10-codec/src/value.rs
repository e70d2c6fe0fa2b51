//! Validates and reads encoded values, without copying them.
//!
//! ```text
//!  value      code · data          the high four bits of the code give the width of the data
//!  described  0x00 · descriptor · value
//!  list, map  code · size · count · values
//!  array      code · size · count · code of the elements · their data
//! ```

#![expect(clippy::inline_always, reason = "a call costs more than reading a value")]

/// The deepest nesting of lists, maps, arrays and described values.
pub const MAX_DEPTH: usize = 64;
/// An input may have this many more elements without data, such as nulls in an array, than it has bytes.
const SPARE_ELEMENTS: usize = 1024;

/// The codes of the types that are written or tested for by name.
pub mod code {
    pub const DESCRIBED: u8 = 0x00;
    pub const NULL: u8 = 0x40;
    pub const UBYTE: u8 = 0x50;
    pub const TIMESTAMP: u8 = 0x83;
    pub const UUID: u8 = 0x98;
    pub const BINARY: u8 = 0xb0;
    pub const STRING: u8 = 0xb1;
    pub const SYMBOL: u8 = 0xb3;
    pub const LIST: u8 = 0xd0;
    pub const MAP: u8 = 0xd1;
    pub const ARRAY: u8 = 0xf0;
}

/// Why bytes are not what they should be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("a size or a count does not match its content")]
    Size,
    #[error("unknown type code {0:#04x}")]
    UnknownCode(u8),
    #[error("values are nested more than {MAX_DEPTH} deep")]
    TooDeep,
    #[error("a string or a symbol is not valid UTF-8")]
    Text,
    #[error("invalid {0}")]
    Invalid(&'static str),
}

/// A value that has been validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Value<'a> {
    raw: &'a [u8],
    code: u8,
    /// The length of the code and the size.
    data_offset: u8,
}

/// The identity of a described type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Descriptor<'a> {
    Code(u64),
    Name(&'a [u8]),
}

impl Descriptor<'_> {
    /// Returns the code, also for one of the `names`, which belong to consecutive codes from `first`.
    #[inline]
    pub fn resolve(self, first: u64, names: &[&str]) -> Option<u64> {
        match self {
            Self::Code(code) => Some(code),
            Self::Name(name) => {
                (first..).zip(names).find(|(_, it)| it.as_bytes() == name).map(|it| it.0)
            }
        }
    }
}

/// Takes a size or a count of a value with this `code`.
#[inline(always)]
fn take_length(input: &mut &[u8], code: u8) -> Option<usize> {
    if code & 0x10 == 0 {
        return input.split_off_first().map(|length| usize::from(*length));
    }
    let length;
    (length, *input) = input.split_first_chunk()?;
    Some(u32::from_be_bytes(*length) as usize)
}

/// Takes a value with this `code`, of which `input` has `code_bytes`. Does not validate its content.
#[inline(always)]
fn take_plain<'a>(input: &mut &'a [u8], code: u8, code_bytes: u8) -> Option<Value<'a>> {
    let (data_offset, length) = if code < 0xa0 {
        (code_bytes, 1 << (code >> 4) >> 5)
    } else {
        let length = take_length(&mut input.get(code_bytes.into()..)?, code)?;
        (code_bytes + if code & 0x10 == 0 { 1 } else { 4 }, length)
    };
    Some(Value { raw: input.split_off(..usize::from(data_offset) + length)?, code, data_offset })
}

/// Takes any descriptors and the code after them, and returns that with their number.
#[inline(always)]
fn take_constructor(input: &mut &[u8]) -> Result<(u8, usize), DecodeError> {
    match **input {
        [code @ 1..=255, ref rest @ ..] => {
            *input = rest;
            Ok((code, 0))
        }
        [code::DESCRIBED, 0x53, _, code @ 1..=255, ref rest @ ..] => {
            *input = rest;
            Ok((code, 1))
        }
        _ => take_rare_constructor(input),
    }
}

#[cold]
fn take_rare_constructor(input: &mut &[u8]) -> Result<(u8, usize), DecodeError> {
    for descriptors in 0..MAX_DEPTH {
        match *input.split_off_first().ok_or(DecodeError::Size)? {
            code::DESCRIBED => {
                let code = *input.first().ok_or(DecodeError::Size)?;
                // The specification reserves descriptors of other types.
                take_plain(input, code, 1)
                    .filter(|it| {
                        matches!(code, 0x44 | 0x53 | 0x80 | 0xa3 | 0xb3) && it.data().len() <= 255
                    })
                    .ok_or(DecodeError::Invalid("descriptor"))?;
            }
            code => return Ok((code, descriptors)),
        }
    }
    Err(DecodeError::TooDeep)
}

/// Takes and validates the data of a value. The recursion ends after `depth` levels.
#[inline(always)]
fn validate(
    input: &mut &[u8],
    code: u8,
    depth: usize,
    elements: &mut usize,
) -> Result<(), DecodeError> {
    let mut take_data = || take_plain(input, code, 0).map(Value::data).ok_or(DecodeError::Size);
    match code {
        0x40..=0x45 => Ok(()),
        0x50..=0x56 | 0x60 | 0x61 | 0x70..=0x74 | 0x80..=0x84 | 0x94 | 0x98 | 0xa0 | 0xb0 => {
            take_data().map(drop)
        }
        0xa1 | 0xa3 | 0xb1 | 0xb3 => {
            let text = take_data()?;
            if text.is_ascii() || str::from_utf8(text).is_ok() {
                Ok(())
            } else {
                Err(DecodeError::Text)
            }
        }
        0xc0 | 0xc1 | 0xd0 | 0xd1 | 0xe0 | 0xf0 => {
            validate_members(code, take_data()?, depth, elements)
        }
        _ => Err(DecodeError::UnknownCode(code)),
    }
}

fn validate_members(
    code: u8,
    mut data: &[u8],
    depth: usize,
    elements: &mut usize,
) -> Result<(), DecodeError> {
    let count = take_length(&mut data, code).ok_or(DecodeError::Size)?;
    *elements = elements.checked_sub(count).ok_or(DecodeError::Size)?;
    // Some clients omit the constructor of an empty array.
    let shared = if code >= 0xe0 && (count > 0 || !data.is_empty()) {
        Some(take_constructor(&mut data)?)
    } else {
        None
    };
    // Elements without data cost the client nothing, so only one is visited.
    let visited = if matches!(shared, Some((0x40..=0x45, _))) { count.min(1) } else { count };
    for _ in 0..visited {
        let (code, descriptors) = match shared {
            Some(constructor) => constructor,
            None => take_constructor(&mut data)?,
        };
        let depth = depth.checked_sub(1 + descriptors).ok_or(DecodeError::TooDeep)?;
        validate(&mut data, code, depth, elements)?;
    }
    let has_unpaired_key = code & 0x0f == 1 && count % 2 == 1;
    if data.is_empty() && !has_unpaired_key { Ok(()) } else { Err(DecodeError::Size) }
}

impl<'a> Value<'a> {
    pub const NULL: Self = Self { raw: &[code::NULL], code: code::NULL, data_offset: 1 };

    /// Takes one value from the front of `input`, in time that is linear in its size.
    #[inline(always)]
    pub fn take(input: &mut &'a [u8]) -> Result<Self, DecodeError> {
        let mut rest = *input;
        let (code, descriptors) = take_constructor(&mut rest)?;
        let value = Self::split(input).ok_or(DecodeError::Size)?;
        let mut elements = value.raw.len() + SPARE_ELEMENTS;
        validate(&mut rest, code, MAX_DEPTH - descriptors, &mut elements)?;
        Ok(value)
    }

    /// Like [`Self::take`], for an input that is exactly one value.
    pub fn parse(mut input: &'a [u8]) -> Result<Self, DecodeError> {
        let value = Self::take(&mut input)?;
        if input.is_empty() { Ok(value) } else { Err(DecodeError::Size) }
    }

    /// Takes a value without validating it.
    #[inline(always)]
    fn split(input: &mut &'a [u8]) -> Option<Self> {
        let (start, code) = (*input, *input.first()?);
        if code != code::DESCRIBED {
            return take_plain(input, code, 1);
        }
        let (inner, _) = take_constructor(input).ok()?;
        take_plain(input, inner, 0)?;
        Some(Self { raw: &start[..start.len() - input.len()], code, data_offset: 1 })
    }

    /// The type. Strings, lists and other types of variable width have the code of their widest form.
    #[inline]
    pub fn code(self) -> u8 {
        match self.code {
            0x45 => code::LIST,
            0xa0.. => self.code | 0x10,
            code => code,
        }
    }

    /// The whole encoding. That of an array's element lacks the code.
    #[inline]
    pub fn raw(self) -> &'a [u8] {
        self.raw
    }

    /// The encoding without the code and the size.
    #[inline]
    pub fn data(self) -> &'a [u8] {
        self.raw.get(self.data_offset.into()..).unwrap_or_default()
    }

    #[inline]
    pub fn is_null(self) -> bool {
        self.code == code::NULL
    }

    #[inline]
    pub fn as_bool(self) -> Option<bool> {
        match self.code {
            0x41 | 0x42 => Some(self.code == 0x41),
            0x56 => Some(self.data() != [0]),
            _ => None,
        }
    }

    /// An unsigned integer of any width.
    #[inline]
    pub fn as_unsigned(self) -> Option<u64> {
        matches!(self.code, 0x43 | 0x44 | 0x50 | 0x52 | 0x53 | 0x60 | 0x70 | 0x80)
            .then(|| self.data().iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    /// An integer of any width, or the milliseconds of a timestamp.
    #[inline]
    pub fn as_integer(self) -> Option<i64> {
        match (self.code, self.data().split_first()) {
            (0x51 | 0x54 | 0x55 | 0x61 | 0x71 | 0x81 | code::TIMESTAMP, Some((first, rest))) => {
                let first = i64::from(first.cast_signed());
                Some(rest.iter().fold(first, |number, byte| number << 8 | i64::from(*byte)))
            }
            _ => self.as_unsigned()?.try_into().ok(),
        }
    }

    /// The content of a binary, a string or a symbol.
    #[inline]
    pub fn as_bytes(self) -> Option<&'a [u8]> {
        matches!(self.code, 0xa0..0xc0).then_some(self.data())
    }

    /// The content of a string or a symbol, which is UTF-8.
    #[inline]
    pub fn as_text(self) -> Option<&'a [u8]> {
        matches!(self.code(), code::STRING | code::SYMBOL).then_some(self.data())
    }

    pub fn as_str(self) -> Option<&'a str> {
        str::from_utf8(self.as_text()?).ok()
    }

    #[inline(always)]
    pub fn as_described(self) -> Option<(Descriptor<'a>, Self)> {
        let mut rest = (self.code == code::DESCRIBED).then_some(self.data())?;
        let descriptor = Self::split(&mut rest)?;
        let descriptor =
            descriptor.as_unsigned().map_or(Descriptor::Name(descriptor.data()), Descriptor::Code);
        Some((descriptor, Self::split(&mut rest)?))
    }

    /// The members of a list or an array, or the keys and values of a map in turn. Other values have
    /// none. The elements of an array lose their descriptor.
    #[inline(always)]
    pub fn items(self) -> Items<'a> {
        let mut rest = self.data();
        let count =
            if self.code >= 0xc0 { take_length(&mut rest, self.code).unwrap_or(0) } else { 0 };
        let shared = (self.code >= 0xe0).then(|| take_constructor(&mut rest).ok()).flatten();
        Items { rest, count, shared_code: shared.map(|(code, _)| code) }
    }

    /// The entries of a map. Other values have none.
    #[inline(always)]
    pub fn entries(self) -> Entries<'a> {
        Entries(self.members(code::MAP))
    }

    /// The encoded members, if the value is a list or a map with this `code`.
    #[inline(always)]
    fn members(self, code: u8) -> &'a [u8] {
        let mut rest = if self.code | 0x10 == code { self.data() } else { &[] };
        take_length(&mut rest, self.code);
        rest
    }

    /// The value of the entry whose key is this string or symbol, or null.
    #[inline]
    #[must_use]
    pub fn get(self, name: &str) -> Self {
        let entry = self.entries().find(|(key, _)| key.as_text() == Some(name.as_bytes()));
        entry.map_or(Self::NULL, |(_, value)| value)
    }

    /// The first members of a list, and null for those that it omits.
    #[inline(always)]
    pub fn fields<const N: usize>(self) -> [Self; N] {
        let mut fields = [Self::NULL; N];
        let mut rest = self.members(code::LIST);
        for field in &mut fields {
            let Some(item) = Self::split(&mut rest) else { break };
            *field = item;
        }
        fields
    }

    /// Like [`Self::fields`], for a described list.
    pub fn described_fields<const N: usize>(self) -> [Self; N] {
        self.as_described().map_or(Self::NULL, |(_, list)| list).fields()
    }
}

/// See [`Value::items`].
#[derive(Debug, Clone)]
pub struct Items<'a> {
    rest: &'a [u8],
    count: usize,
    shared_code: Option<u8>,
}

impl<'a> Iterator for Items<'a> {
    type Item = Value<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<Value<'a>> {
        self.count = self.count.checked_sub(1)?;
        match self.shared_code {
            Some(code) => take_plain(&mut self.rest, code, 0),
            None => Value::split(&mut self.rest),
        }
    }
}

/// See [`Value::entries`].
#[derive(Debug, Clone)]
pub struct Entries<'a>(&'a [u8]);

impl<'a> Iterator for Entries<'a> {
    type Item = (Value<'a>, Value<'a>);

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        Some((Value::split(&mut self.0)?, Value::split(&mut self.0)?))
    }
}
