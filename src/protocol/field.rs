//! The types that a field of a request or response can have, and their encodings.
//!
//! A message is decoded in place: it starts with the [`Initial`] value of each field, and [`Field::read`] overwrites
//! the fields that the input has. Kafka encodes null differently for each type, which [`Nullable`] describes.

use std::num::NonZeroU64;
use std::time::Duration;

use bytes::Bytes;

use super::decoder::{DecodeError, Decoder};
use super::encoder::{Encoder, LengthType};
#[cfg(feature = "internals")]
use super::sampler::Sampler;
use crate::ids::{DirectoryId, IncarnationId, MetadataLogId, NodeEpoch, QuorumId, TieredLogId};
use crate::types::{
    Fault, IsolationLevel, LeaderEpoch, NodeId, Offset, ProducerEpoch, ProducerId, TierId, Timestamp, TopicId,
};

/// The default value of a field.
///
/// `Default` would not do, because some id types do not implement it. A constant also gives the compiler less code to
/// generate than a call to a `default` function for each of the many field types.
pub(crate) trait Initial {
    const INITIAL: Self;
}

/// A value in a message.
///
/// This trait does not require `Debug`, because the formatting code would then be compiled for every field type.
pub(crate) trait Field {
    /// Returns `true` if a tagged field with this value can be omitted.
    fn is_initial(&self) -> bool {
        false
    }

    fn write(&self, encoder: &mut Encoder);

    /// Replaces the default value with the one from the input.
    fn read(&mut self, decoder: &mut Decoder<'_>) -> Result<(), DecodeError>;

    /// Writes the value as the payload of a tagged field. This differs from `write` only for an optional struct, which
    /// then has no prefix byte.
    fn write_tagged(&self, encoder: &mut Encoder) {
        self.write(encoder);
    }

    fn read_tagged(&mut self, decoder: &mut Decoder<'_>) -> Result<(), DecodeError> {
        self.read(decoder)
    }

    /// Replaces the default value with a random one.
    #[cfg(feature = "internals")]
    fn randomize(&mut self, _: &mut Sampler) {}
}

/// A type `T` for which `Option<T>` also implements `Field`.
pub(crate) trait Nullable: Field + Initial + Sized {
    /// The encoding of `None` for this type.
    const NULL: Null = Null::PrefixByte;
}

/// The encoding of `None`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Null {
    /// A reserved value.
    Sentinel(&'static [u8]),
    /// A length of −1.
    Length(LengthType),
    /// A prefix byte: −1 for `None`, or 1 if a value follows. Tagged fields have no prefix, and are omitted if `None`.
    PrefixByte,
}

impl Null {
    /// If the input starts with the encoding of `None`, consumes that encoding and returns `false`. Otherwise, consumes
    /// the value's prefix byte if the type has one, and returns `true`.
    pub(super) fn read_presence(self, decoder: &mut Decoder<'_>) -> Result<bool, DecodeError> {
        let is_null = decoder.skip_prefix(self.bytes(decoder.is_flexible()));
        if is_null {
            return Ok(false);
        }
        if matches!(self, Self::PrefixByte) {
            let [prefix] = decoder.fixed()?;
            if prefix != 1 {
                return Err(OUT_OF_RANGE);
            }
        }
        Ok(true)
    }

    fn bytes(self, is_flexible: bool) -> &'static [u8] {
        match self {
            Self::Sentinel(bytes) => bytes,
            Self::Length(_) if is_flexible => &[0],
            Self::Length(LengthType::Int16) => &[0xff; 2],
            Self::Length(LengthType::Int32) => &[0xff; 4],
            Self::PrefixByte => &[0xff],
        }
    }
}

const OUT_OF_RANGE: DecodeError = DecodeError::new("value out of range");

/// Implements [`Field`] for types that are encoded as big-endian integers. Each entry has the type, the integer type on
/// the wire, and these properties:
///
/// - `default`: the value of a field that is absent from the input.
/// - `null_byte`: the byte that is repeated to encode `None`. 0xff gives −1.
/// - `encode`: converts a value to the wire type.
/// - `decode`: converts it back, or returns `None` if it is out of range.
macro_rules! scalars {
    ($($type:ty as $wire:ty {
        default: $initial:expr,
        null_byte: $null:literal,
        encode: |$value:ident| $encode:expr,
        decode: |$number:ident| $decode:expr $(,)?
    })*) => {$(
        impl Initial for $type {
            const INITIAL: Self = $initial;
        }

        impl Field for $type {
            fn is_initial(&self) -> bool {
                *self == Self::INITIAL
            }

            fn write(&self, encoder: &mut Encoder) {
                let $value = *self;
                let $number: $wire = $encode;
                encoder.put(&$number.to_be_bytes());
                // If the value goes into a stored record, note whether decoding would return a different value, as it
                // would for a number that was clamped to fit. Requests and responses skip this check.
                if encoder.is_stored() {
                    let decoded: Option<Self> = $decode;
                    encoder.is_lossy |= decoded != Some(*self);
                }
            }

            fn read(&mut self, decoder: &mut Decoder<'_>) -> Result<(), DecodeError> {
                let $number = <$wire>::from_be_bytes(decoder.fixed()?);
                let decoded: Option<Self> = $decode;
                *self = decoded.ok_or(OUT_OF_RANGE)?;
                Ok(())
            }

            #[cfg(feature = "internals")]
            fn randomize(&mut self, sampler: &mut Sampler) {
                sampler.integer(&mut |candidate| {
                    let $number = <$wire>::try_from(candidate).ok()?;
                    let decoded: Option<Self> = $decode;
                    *self = decoded?;
                    Some(())
                });
            }
        }

        impl Nullable for $type {
            const NULL: Null = Null::Sentinel(&[$null; size_of::<$wire>()]);
        }
    )*};
}

scalars! {
    bool as u8 {
        default: false,
        null_byte: 0xff,
        encode: |v| v.into(),
        decode: |v| match v { 0 => Some(false), 1 => Some(true), _ => None },
    }
    i8 as i8 { default: 0, null_byte: 0xff, encode: |v| v, decode: |v| Some(v) }
    i16 as i16 { default: 0, null_byte: 0xff, encode: |v| v, decode: |v| Some(v) }
    u16 as u16 { default: 0, null_byte: 0xff, encode: |v| v, decode: |v| Some(v) }
    i32 as i32 { default: 0, null_byte: 0xff, encode: |v| v, decode: |v| Some(v) }
    i64 as i64 { default: 0, null_byte: 0xff, encode: |v| v, decode: |v| Some(v) }
    u64 as u64 { default: 0, null_byte: 0xff, encode: |v| v, decode: |v| Some(v) }
    NonZeroU64 as u64 { default: Self::MIN, null_byte: 0, encode: |v| v.get(), decode: |v| Self::new(v) }
    usize as i64 {
        default: 0,
        null_byte: 0xff,
        encode: |v| v.try_into().unwrap_or(i64::MAX),
        decode: |v| v.try_into().ok(),
    }
    NodeEpoch as u64 { default: Self(0), null_byte: 0xff, encode: |v| v.0, decode: |v| Some(Self(v)) }
    NodeId as i32 {
        default: Self(0),
        null_byte: 0xff,
        encode: |v| v.0.try_into().unwrap_or(i32::MAX),
        decode: |v| v.try_into().ok().map(Self),
    }
    Offset as i64 {
        default: Self(0),
        null_byte: 0xff,
        encode: |v| v.min(Self::MAX).to_i64(),
        decode: |v| Self::from_i64(v),
    }
    Timestamp as i64 {
        default: Self(0),
        null_byte: 0xff,
        encode: |v| v.0,
        decode: |v| Some(Self(v)),
    }
    LeaderEpoch as i32 {
        default: Self(0),
        null_byte: 0xff,
        encode: |v| v.0,
        decode: |v| Self::from_i32(v),
    }
    ProducerId as i64 {
        default: Self(0),
        null_byte: 0xff,
        encode: |v| v.0,
        decode: |v| if v >= 0 { Some(Self(v)) } else { None },
    }
    ProducerEpoch as i16 {
        default: Self(0),
        null_byte: 0xff,
        encode: |v| v.0,
        decode: |v| if v >= 0 { Some(Self(v)) } else { None },
    }
    Duration as i32 {
        default: Self::ZERO,
        null_byte: 0xff,
        encode: |v| v.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(i32::MAX),
        decode: |v| Some(Self::from_millis(v.try_into().unwrap_or(0))),
    }
    // The fault of an object in the bucket is encoded as its offset. A fault of the manifest has no offset, and −1
    // already means `None`, so `i64::MAX` stands for it.
    Fault as i64 {
        default: Self::Manifest, null_byte: 0xff,
        encode: |v| match v { Self::Object(offset) => offset.to_i64(), Self::Manifest => i64::MAX },
        decode: |v| if v == i64::MAX { Some(Self::Manifest) } else { Offset::from_i64(v).map(Self::Object) },
    }
    IsolationLevel as i8 {
        default: Self::ReadUncommitted,
        null_byte: 0xff,
        encode: |v| match v { Self::ReadUncommitted => 0, Self::ReadCommitted => 1 },
        decode: |v| match v { 0 => Some(Self::ReadUncommitted), 1 => Some(Self::ReadCommitted), _ => None },
    }
}

/// Implements [`Field`] for wrappers around 16 bytes, which are encoded as Kafka's `uuid`.
macro_rules! uuids {
    ($($type:ty),*) => {
        scalars! {$(
            $type as u128 {
                default: Self([0; 16]),
                null_byte: 0,
                encode: |v| u128::from_be_bytes(v.0),
                decode: |v| Some(Self(v.to_be_bytes())),
            }
        )*}
    };
}

uuids!(DirectoryId, IncarnationId, MetadataLogId, QuorumId, TierId, TieredLogId, TopicId);

impl Initial for u32 {
    const INITIAL: Self = 0;
}

/// An `int32` that only a Kafka client may send as a negative number. Decoding rejects a negative number from anywhere
/// else, such as another node or a stored record of a coordinator.
///
/// A negative number from a Kafka client wraps to one above `i32::MAX`, and wraps back in the response. A negative
/// partition index is therefore an unknown partition, as in Kafka. For example, partition −1 is looked up as
/// 4,294,967,295, and the response reports the error for −1.
impl Field for u32 {
    fn is_initial(&self) -> bool {
        *self == Self::INITIAL
    }

    fn write(&self, encoder: &mut Encoder) {
        let number =
            if encoder.is_for_client() { self.cast_signed() } else { i32::try_from(*self).unwrap_or(i32::MAX) };
        encoder.put(&number.to_be_bytes());
        encoder.is_lossy |= number.cast_unsigned() != *self;
    }

    fn read(&mut self, decoder: &mut Decoder<'_>) -> Result<(), DecodeError> {
        let number = i32::from_be_bytes(decoder.fixed()?);
        if number < 0 && !decoder.is_from_client() {
            return Err(OUT_OF_RANGE);
        }
        *self = number.cast_unsigned();
        Ok(())
    }

    #[cfg(feature = "internals")]
    fn randomize(&mut self, sampler: &mut Sampler) {
        sampler.integer(&mut |candidate| {
            let number = i32::try_from(candidate).ok()?;
            *self = number.try_into().ok()?;
            Some(())
        });
    }
}

impl Nullable for u32 {
    const NULL: Null = i32::NULL;
}

/// Returns `None` if a Kafka client sent `number` as a negative `int32`.
pub(crate) const fn non_negative(number: u32) -> Option<u32> {
    if number.cast_signed() < 0 { None } else { Some(number) }
}

/// Rounds a timeout down to whole milliseconds, which is how the coordinators' records store it. Without this, encoding
/// the `Duration` would round it up.
pub(crate) fn round_down_to_millis(timeout: Duration) -> Duration {
    Duration::new(timeout.as_secs(), timeout.subsec_millis() * 1_000_000)
}

impl Initial for f64 {
    const INITIAL: Self = 0.0;
}

impl Field for f64 {
    fn write(&self, encoder: &mut Encoder) {
        encoder.put(&self.to_be_bytes());
    }

    fn read(&mut self, decoder: &mut Decoder<'_>) -> Result<(), DecodeError> {
        *self = Self::from_be_bytes(decoder.fixed()?);
        Ok(())
    }

    #[cfg(feature = "internals")]
    fn randomize(&mut self, sampler: &mut Sampler) {
        let mut whole = 0_i32;
        whole.randomize(sampler);
        *self = whole.into();
    }
}

impl Initial for String {
    const INITIAL: Self = Self::new();
}

impl Field for String {
    fn is_initial(&self) -> bool {
        self.is_empty()
    }

    fn write(&self, encoder: &mut Encoder) {
        encoder.put_string(self);
    }

    fn read(&mut self, decoder: &mut Decoder<'_>) -> Result<(), DecodeError> {
        *self = decoder.string()?;
        Ok(())
    }

    #[cfg(feature = "internals")]
    fn randomize(&mut self, sampler: &mut Sampler) {
        *self = sampler.text();
    }
}

impl Nullable for String {
    const NULL: Null = Null::Length(LengthType::Int16);
}

impl Initial for Bytes {
    const INITIAL: Self = Self::new();
}

impl Field for Bytes {
    fn is_initial(&self) -> bool {
        self.is_empty()
    }

    fn write(&self, encoder: &mut Encoder) {
        encoder.put_length(self.len(), LengthType::Int32);
        encoder.put_shared(self);
    }

    fn read(&mut self, decoder: &mut Decoder<'_>) -> Result<(), DecodeError> {
        // Kafka's `records` fields can be null. Treat null as an empty byte string.
        let is_null = decoder.skip_prefix(Self::NULL.bytes(decoder.is_flexible()));
        if !is_null {
            *self = decoder.bytes()?;
        }
        Ok(())
    }

    #[cfg(feature = "internals")]
    fn randomize(&mut self, sampler: &mut Sampler) {
        *self = sampler.bytes().into();
    }
}

impl Nullable for Bytes {
    const NULL: Null = Null::Length(LengthType::Int32);
}

impl<T> Initial for Vec<T> {
    const INITIAL: Self = Self::new();
}

impl<T: Field + Initial> Field for Vec<T> {
    fn is_initial(&self) -> bool {
        self.is_empty()
    }

    fn write(&self, encoder: &mut Encoder) {
        encoder.put_length(self.len(), LengthType::Int32);
        for element in self {
            element.write(encoder);
        }
    }

    fn read(&mut self, decoder: &mut Decoder<'_>) -> Result<(), DecodeError> {
        let length = decoder.array_length(size_of::<T>())?;
        *self = Self::with_capacity(length);
        for _ in 0..length {
            let mut element = T::INITIAL;
            element.read(decoder)?;
            self.push(element);
        }
        Ok(())
    }

    #[cfg(feature = "internals")]
    fn randomize(&mut self, sampler: &mut Sampler) {
        for index in 0..sampler.array_length() {
            let mut element = T::INITIAL;
            sampler.nested(&index, &mut |sampler| element.randomize(sampler));
            self.push(element);
        }
    }
}

impl<T: Field + Initial> Nullable for Vec<T> {
    const NULL: Null = Null::Length(LengthType::Int32);
}

impl<T> Initial for Option<T> {
    const INITIAL: Self = None;
}

impl<T: Nullable> Field for Option<T> {
    fn is_initial(&self) -> bool {
        self.is_none()
    }

    fn write(&self, encoder: &mut Encoder) {
        if self.is_some() && matches!(T::NULL, Null::PrefixByte) {
            encoder.put(&[1]);
        }
        // The rest is the same as in a tagged field: the value, or the encoding of `None`.
        self.write_tagged(encoder);
    }

    fn read(&mut self, decoder: &mut Decoder<'_>) -> Result<(), DecodeError> {
        let is_present = T::NULL.read_presence(decoder)?;
        if !is_present {
            *self = None;
            return Ok(());
        }
        let value = self.insert(T::INITIAL);
        value.read(decoder)
    }

    fn write_tagged(&self, encoder: &mut Encoder) {
        match self {
            Some(value) => value.write(encoder),
            None => encoder.put(T::NULL.bytes(encoder.is_flexible())),
        }
    }

    fn read_tagged(&mut self, decoder: &mut Decoder<'_>) -> Result<(), DecodeError> {
        if matches!(T::NULL, Null::PrefixByte) {
            let value = self.insert(T::INITIAL);
            value.read(decoder)
        } else {
            self.read(decoder)
        }
    }

    #[cfg(feature = "internals")]
    fn randomize(&mut self, sampler: &mut Sampler) {
        if sampler.choose_null() {
            *self = None;
        } else {
            let value = self.insert(T::INITIAL);
            value.randomize(sampler);
        }
    }
}
