//! The macro that declares message structs. Instead of encoding and decoding code for each struct, it generates a table
//! of the fields, which [`Schema`] interprets.

use std::ops::RangeInclusive;

use super::decoder::{DecodeError, Decoder};
use super::encoder::Encoder;
use super::field::Field;
#[cfg(feature = "internals")]
use super::sampler::Sampler;
use crate::error::Unreadable;

/// The number at which this crate's own tags and API keys start. They extend Kafka's protocol.
pub(crate) const FIRST_EXTENSION: u16 = 10_000;

/// Declares structs with their fields in wire order.
///
/// ```text
/// structs! {
///     struct Example {
///         name: Option<String>,
///         session_epoch: i32 [versions 7..=12] = -1,
///         durable_offset: Option<Offset> [tag 10000],
///     }
/// }
/// ```
///
/// Tags must ascend. A field has its default when its tag is absent or the version does not include it. A default
/// must be a constant.
macro_rules! structs {
    ($(
        $(#[$attribute:meta])*
        struct $name:ident {$(
            $(#[$field_attribute:meta])*
            $field:ident: $type:ty $([versions $versions:expr])? $([tag $tag:literal])? $(= $default:expr)?
        ),* $(,)?}
    )*) => {$(
        $(#[$attribute])*
        #[derive(Clone, Debug)]
        #[allow(clippy::struct_field_names, reason = "the fields have Kafka's names")]
        pub(crate) struct $name {
            $($(#[$field_attribute])* pub(crate) $field: $type,)*
        }

        impl Default for $name {
            #[inline]
            fn default() -> Self {
                $crate::protocol::Initial::INITIAL
            }
        }

        $crate::protocol::schema::layout!($name: $($field $([versions $versions])? $([tag $tag])? $(= $default)?),*);
    )*};
    // `@first given, fallback` and `@first fallback` expand to their first argument. This supplies a fallback for an
    // optional part of a declaration.
    (@first $first:expr $(, $rest:expr)*) => { $first };
    (@is_present) => { false };
    (@is_present $value:expr) => { true };
}
pub(crate) use structs;

/// Gives an existing struct an encoding: `layout!(Example: name, durable_offset [tag 10000])`. Lists all of its fields,
/// as in [`structs!`] but without their types.
macro_rules! layout {
    ($name:ty: $($field:ident $([versions $versions:expr])? $([tag $tag:literal])? $(= $default:expr)?),*) => {
        // The unnamed constant gives each struct its own scope for the imports and `SCHEMA`.
        const _: () = {
            use $crate::protocol::schema::Schema;
            use $crate::protocol::{DecodeError, Decoder, Encoder, Field, Initial, Nullable};

            const SCHEMA: Schema = Schema::new(&[$($crate::protocol::schema::FieldSpec {
                name: stringify!($field),
                versions: structs!(@first $($versions,)? 0..=i16::MAX),
                tag: structs!(@first $(Some($tag),)? None),
                has_custom_default: structs!(@is_present $($default)?),
            }),*]);

            impl Initial for $name {
                const INITIAL: Self = Self { $($field: structs!(@first $($default,)? Initial::INITIAL)),* };
            }

            impl Field for $name {
                fn write(&self, encoder: &mut Encoder) {
                    SCHEMA.write(&[$(&self.$field),*], encoder);
                }

                fn read(&mut self, decoder: &mut Decoder<'_>) -> ::std::result::Result<(), DecodeError> {
                    SCHEMA.read(&mut [$(&mut self.$field),*], decoder)
                }

                #[cfg(feature = "internals")]
                fn randomize(&mut self, sampler: &mut $crate::protocol::sampler::Sampler) {
                    SCHEMA.randomize(&mut [$(&mut self.$field),*], sampler);
                }
            }

            impl Nullable for $name {}
        };
    };
}
pub(crate) use layout;

/// The fields of a struct. The methods take the values of the fields in the same order.
#[derive(Debug)]
pub(crate) struct Schema(&'static [FieldSpec]);

#[derive(Debug)]
pub(crate) struct FieldSpec {
    pub(crate) name: &'static str,
    pub(crate) versions: RangeInclusive<i16>,
    pub(crate) tag: Option<usize>,
    /// Whether the declaration specifies a default. A tagged field with such a default is always written, because
    /// `Field::is_initial` compares only with the default of the field's type.
    pub(crate) has_custom_default: bool,
}

impl FieldSpec {
    fn exists_in(&self, version: i16) -> bool {
        self.versions.contains(&version)
    }

    /// Returns the tag under which `value` is written, or `None` if the field is untagged or omitted.
    fn tag_to_write(&self, value: &dyn Field, version: i16) -> Option<usize> {
        let tag = self.tag?;
        let is_written = self.exists_in(version) && (self.has_custom_default || !value.is_initial());
        if is_written { Some(tag) } else { None }
    }
}

impl Schema {
    /// Checks the order of the tags, at compile time.
    pub(crate) const fn new(fields: &'static [FieldSpec]) -> Self {
        let mut rest = fields;
        let mut min_tag = 0;
        while let [field, tail @ ..] = rest {
            if let Some(tag) = field.tag {
                assert!(tag >= min_tag, "tags must be unique and in ascending order");
                min_tag = tag + 1;
            }
            rest = tail;
        }
        Self(fields)
    }

    #[inline(never)]
    pub(crate) fn write(&self, values: &[&dyn Field], encoder: &mut Encoder) {
        let version = encoder.version();
        for (field, value) in self.0.iter().zip(values) {
            if field.tag.is_none() && field.exists_in(version) {
                value.write(encoder);
            }
        }
        if encoder.is_flexible() {
            self.write_tagged(values, encoder);
        }
    }

    fn write_tagged(&self, values: &[&dyn Field], encoder: &mut Encoder) {
        let version = encoder.version();
        let prefix = encoder.begin_prefix();
        let mut count = 0;
        for (field, value) in self.0.iter().zip(values) {
            if let Some(tag) = field.tag_to_write(*value, version) {
                encoder.put_unsigned_varint(tag);
                encoder.put_sized(|encoder| value.write_tagged(encoder));
                count += 1;
            }
        }
        encoder.end_prefix(prefix, count);
    }

    #[inline(never)]
    pub(crate) fn read(&self, values: &mut [&mut dyn Field], decoder: &mut Decoder<'_>) -> Result<(), DecodeError> {
        for (field, value) in self.0.iter().zip(&mut *values) {
            if field.tag.is_none() && field.exists_in(decoder.version()) {
                value.read(decoder).map_err(|error| error.in_field(field.name))?;
            }
        }
        if decoder.is_flexible() {
            self.read_tagged(values, decoder)?;
        }
        Ok(())
    }

    fn read_tagged(&self, values: &mut [&mut dyn Field], decoder: &mut Decoder<'_>) -> Result<(), DecodeError> {
        let count = decoder.unsigned_varint()?;
        let mut previous_tag = None;
        // The tags ascend in the input and in the schema, so each search continues from the previous match.
        let mut next_index = 0;
        for _ in 0..count {
            let tag = decoder.unsigned_varint()?;
            if previous_tag.is_some_and(|previous| tag <= previous) {
                return Err(DecodeError::new("tags out of order"));
            }
            previous_tag = Some(tag);
            let known = (next_index..self.0.len()).find(|index| self.0[*index].tag == Some(tag));
            match known {
                Some(index) if self.0[index].exists_in(decoder.version()) => {
                    next_index = index + 1;
                    let field = &self.0[index];
                    let value = &mut *values[index];
                    decoder.sized(|decoder| value.read_tagged(decoder)).map_err(|error| error.in_field(field.name))?;
                }
                _ if decoder.rejects_unknown_tags => {
                    return Err(decoder.reject(Unreadable::Unknown(format!("unknown tag {tag}"))));
                }
                _ => decoder.sized(Decoder::skip_to_end)?,
            }
        }
        Ok(())
    }

    /// Fills `values` with random data. `sampler` records each value under its field name, so that tests can compare it
    /// with the output of an independent Kafka codec.
    #[cfg(feature = "internals")]
    pub(crate) fn randomize(&self, values: &mut [&mut dyn Field], sampler: &mut Sampler) {
        for (field, value) in self.0.iter().zip(values) {
            if !field.exists_in(sampler.version) || (field.tag.is_some() && !sampler.is_flexible) {
                continue;
            }
            let is_extension = field.tag.is_some_and(|tag| tag >= usize::from(FIRST_EXTENSION));
            if is_extension {
                // The other codec does not know this crate's extension tags, so do not record the value for comparison.
                sampler.unrecorded(|sampler| value.randomize(sampler));
            } else {
                sampler.nested(&field.name, &mut |sampler| value.randomize(sampler));
            }
        }
    }
}
