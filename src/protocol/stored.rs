//! Declares taffrail's own metadata formats. The declaration of a type is also its layout.
//!
//! A struct is encoded like a flexible Kafka message: its fields in order, followed by its tagged fields (KIP-482). An
//! enum is an `int8` kind, followed by the variant's fields as a struct.
//!
//! Released data must stay readable, so a new field needs a `[tag n]`, and a new variant needs an unused kind. A tagged
//! field is omitted while it is zero, empty or `None`. As long as a new field is omitted, the previous release can
//! still read the data. A tagged struct is omitted only if it is an `Option`. Unlike in a request, an unknown tag is an
//! error, because skipping it would silently drop state.
//!
//! `pins.txt` spells out the expected bytes of every such type, which are called its *pins*. To *pin* a type is to
//! declare the test that fails if the type differs from its pins, or has none.
//!
//! | Value | Encoding |
//! |---|---|
//! | Number, flag or id | Fixed size |
//! | String, bytes or list | The length plus one as an unsigned varint, and then the content |
//! | Set or map | A list, in ascending order of its keys |
//! | Struct | Its fields; then a varint count of tagged fields, each with a varint tag, a varint size and its value |
//! | Enum | One byte for the kind, and then the fields of that kind as a struct |
//! | Absent value | −1 for a number, zeros for an id, or 0 for a length |
//! | Optional struct | The byte −1 if it is absent, or the byte 1 and then the struct |

use bytes::Bytes;

use super::error_details::DetailReader;
use super::{DecodeError, Decoder, Encoder, Field, Initial};
use crate::config::{StoredTopicConfig, TopicConfig};
use crate::error::Unreadable;

pub(crate) fn encode(value: &dyn Field) -> Vec<u8> {
    write(value).finish_record()
}

/// Returns the encoded size in bytes.
pub(crate) fn size(value: &dyn Field) -> u64 {
    encode(value).len() as u64
}

/// Returns `false` if a number in `value` does not fit its field, so that [`encode`] would change it.
pub(crate) fn fits(value: &dyn Field) -> bool {
    !write(value).is_lossy
}

fn write(value: &dyn Field) -> Encoder {
    let mut encoder = Encoder::for_record(0, /* is_flexible */ true);
    value.write(&mut encoder);
    encoder
}

/// Decodes all of `bytes`, or describes why they are invalid.
pub(crate) fn decode<T: Field + Initial>(bytes: &[u8]) -> Result<T, Unreadable> {
    let mut value = T::INITIAL;
    decode_into(&mut value, Bytes::copy_from_slice(bytes))?;
    Ok(value)
}

/// Like [`decode`], into a `value` that has its default.
pub(crate) fn decode_into(value: &mut dyn Field, bytes: Bytes) -> Result<(), Unreadable> {
    let chunks = [bytes];
    let mut decoder = Decoder::new(0, /* is_flexible */ true, &chunks, DetailReader::empty());
    decoder.rejects_unknown_tags = true;
    if let Err(error) = value.read(&mut decoder) {
        return Err(decoder.rejection.unwrap_or_else(|| Unreadable::Invalid(error.to_string())));
    }
    match decoder.remaining() {
        0 => Ok(()),
        count => Err(Unreadable::Invalid(format!("unexpected trailing bytes: {count}"))),
    }
}

/// Parses the settings of a topic. An unknown key or value is taken to come from a newer release.
pub(crate) fn topic_config(stored: StoredTopicConfig) -> Result<TopicConfig, Unreadable> {
    // Check the partition and replica counts on their own first. No release writes invalid counts, so those mean
    // corruption.
    let only_counts = StoredTopicConfig { defaults: Vec::new(), overrides: Vec::new(), ..stored };
    if let Err(error) = TopicConfig::from_stored(only_counts) {
        return Err(Unreadable::Invalid(error.to_string()));
    }
    TopicConfig::from_stored(stored).map_err(|error| Unreadable::Unknown(error.to_string()))
}

/// Returns the error for a variant of the enum `name` that this release does not have.
pub(crate) fn reject_kind(decoder: &mut Decoder<'_>, kind: i8, name: &str) -> DecodeError {
    decoder.reject(Unreadable::Unknown(format!("unknown kind {kind} of {name}")))
}

/// Declares a struct and its encoding. Unlike `structs!`, this keeps the given visibility and attributes.
///
/// ```text
/// stored_struct! {
///     pub(crate) struct Example {
///         name: String,
///         owner: Option<NodeId> [tag 0],
///     } not stored {
///         cached_size: u64,
///     }
/// }
/// ```
///
/// A declaration that starts with `@root` is for a struct that is never a field of another one. Its fields need no
/// [`Initial`] value. The struct must implement `Default` instead, and can be read only with [`decode_into`].
macro_rules! stored_struct {
    (
        @declare $initial:expr; $(#[$attribute:meta])*
        $vis:vis struct $name:ident {
            $($(#[$doc:meta])* $field_vis:vis $field:ident: $type:ty $([tag $tag:literal])?,)*
        } $(not stored {
            $($(#[$other_doc:meta])* $other_vis:vis $other:ident: $other_type:ty,)*
        })?
    ) => {
        $(#[$attribute])*
        $vis struct $name {
            $($(#[$doc])* $field_vis $field: $type,)*
            $($($(#[$other_doc])* $other_vis $other: $other_type,)*)?
        }

        const _: () = {
            use $crate::protocol::{DecodeError, Decoder, Encoder, Field, stored};

            impl Field for $name {
                fn write(&self, encoder: &mut Encoder) {
                    stored::schema!($($field $($tag)?),*).write(&[$(&self.$field),*], encoder);
                }

                fn read(&mut self, decoder: &mut Decoder<'_>) -> ::std::result::Result<(), DecodeError> {
                    stored::schema!($($field $($tag)?),*).read(&mut [$(&mut self.$field),*], decoder)
                }
            }
        };

        $crate::protocol::stored::pin!($name = $initial; stringify!($name) => [$($field $($tag)?),*]);
    };
    // Implements the traits that let the struct be a field of another one.
    (
        @nested $(#[$attribute:meta])*
        $vis:vis struct $name:ident $({
            $($(#[$doc:meta])* $field_vis:vis $field:ident: $type:ty $([tag $tag:literal])?,)*
        } $(not stored)?)+
    ) => {
        impl $crate::protocol::Initial for $name {
            const INITIAL: Self = Self { $($($field: $crate::protocol::Initial::INITIAL,)*)+ };
        }

        impl $crate::protocol::Nullable for $name {}
    };
    (@root $($declaration:tt)*) => {
        $crate::protocol::stored_struct!(@declare Default::default(); $($declaration)*);
    };
    ($($declaration:tt)*) => {
        $crate::protocol::stored_struct!(@declare $crate::protocol::Initial::INITIAL; $($declaration)*);
        $crate::protocol::stored_struct!(@nested $($declaration)*);
    };
}
pub(crate) use stored_struct;

/// Declares an enum and its encoding. Each variant ends in its kind. The fields of a tuple variant have names too, for
/// error messages.
///
/// ```text
/// stored_enum! {
///     enum Example {
///         Cleared = 0,
///         Added(entry: Entry) = 1,
///         Moved { from: NodeId, reason: String [tag 0] } = 2,
///     }
/// }
/// ```
macro_rules! stored_enum {
    (
        $(#[$attribute:meta])*
        $vis:vis enum $name:ident {$(
            $(#[$doc:meta])*
            $variant:ident
            $(($($item:ident: $item_type:ty),*))?
            $({ $($(#[$field_doc:meta])* $field:ident: $type:ty $([tag $tag:literal])?),* $(,)? })?
            = $kind:literal,
        )*}
    ) => {
        $(#[$attribute])*
        $vis enum $name {
            $($(#[$doc])* $variant $(($($item_type),*))? $({ $($(#[$field_doc])* $field: $type),* })?,)*
        }

        $crate::protocol::enum_layout!($name {
            $($variant $(($($item),*))? $({ $($field $([tag $tag])?),* })? = $kind,)*
        });
    };
}
pub(crate) use stored_enum;

/// Gives an existing enum an encoding. Lists its variants as in [`stored_enum!`], but without the types. A variant that
/// is not listed gets a kind that no decoder accepts.
macro_rules! enum_layout {
    ($name:ident {$(
        $variant:ident $(($($item:ident),*))? $({ $($field:ident $([tag $tag:literal])?),* })? = $kind:literal,
    )*}) => {
        const _: () = {
            use $crate::protocol::stored::schema;
            use $crate::protocol::{DecodeError, Decoder, Encoder, Field, Initial, structs};

            // The initial value is the first variant, with initial values in its fields. `@first` expands to its first
            // argument. The inner one mentions `$item` only in order to be repeated for each field of a tuple variant.
            impl Initial for $name {
                const INITIAL: Self = structs!(@first $(
                    Self::$variant $(($(structs!(@first Initial::INITIAL, $item)),*))?
                        $({ $($field: Initial::INITIAL),* })?
                ),*);
            }

            impl Field for $name {
                fn write(&self, encoder: &mut Encoder) {
                    match self {
                        $(Self::$variant $(($($item),*))? $({ $($field),* })? => {
                            i8::write(&$kind, encoder);
                            let schema = schema!($($($item),*)? $($($field $($tag)?),*)?);
                            schema.write(&[$($($item),*)? $($($field),*)?], encoder);
                        })*
                        #[allow(unreachable_patterns, reason = "most layouts list every variant")]
                        _ => i8::write(&-1, encoder),
                    }
                }

                fn read(&mut self, decoder: &mut Decoder<'_>) -> ::std::result::Result<(), DecodeError> {
                    let mut kind = 0_i8;
                    kind.read(decoder)?;
                    *self = match kind {
                        $($kind => {
                            $($(let mut $item = Initial::INITIAL;)*)?
                            $($(let mut $field = Initial::INITIAL;)*)?
                            let schema = schema!($($($item),*)? $($($field $($tag)?),*)?);
                            schema.read(&mut [$($(&mut $item),*)? $($(&mut $field),*)?], decoder)?;
                            Self::$variant $(($($item),*))? $({ $($field),* })?
                        })*
                        _ => return Err($crate::protocol::stored::reject_kind(decoder, kind, stringify!($name))),
                    };
                    Ok(())
                }
            }
        };

        $crate::protocol::stored::pin!($name = $crate::protocol::Initial::INITIAL; $(
            concat!(stringify!($name), "::", stringify!($variant), "=", $kind)
                => [$($($item),*)? $($($field $($tag)?),*)?]
        ),*);
    };
}
pub(crate) use enum_layout;

/// Gives an existing struct an encoding, like `layout!`, and pins it.
macro_rules! stored_layout {
    ($name:ident: $($field:ident $([tag $tag:literal])?),*) => {
        $crate::protocol::schema::layout!($name: $($field $([tag $tag])?),*);
        $crate::protocol::stored::pin!(
            $name = $crate::protocol::Initial::INITIAL; stringify!($name) => [$($field $($tag)?),*]
        );
    };
}
pub(crate) use stored_layout;

/// Declares the structs of a coordinator's records, like `structs!`, and pins them.
macro_rules! record_structs {
    ($(
        $(#[$attribute:meta])*
        struct $name:ident {$(
            $(#[$field_attribute:meta])*
            $field:ident: $type:ty $([versions $versions:expr])? $([tag $tag:literal])? $(= $default:expr)?,
        )*}
    )*) => {$(
        $crate::protocol::structs! {
            $(#[$attribute])*
            struct $name {
                $($(#[$field_attribute])* $field: $type $([versions $versions])? $([tag $tag])? $(= $default)?,)*
            }
        }
        $crate::protocol::stored::pin!(
            $name = $crate::protocol::Initial::INITIAL; stringify!($name) => [$($field $($tag)?),*]
        );
    )*};
}
pub(crate) use record_structs;

/// Declares the test that checks a type against `pins.txt`. The test function is named after the type, which is allowed
/// because functions and types have separate namespaces.
macro_rules! pin {
    ($name:ident = $initial:expr; $($label:expr => [$($field:ident $($tag:literal)?),*]),*) => {
        #[cfg(test)]
        #[test]
        #[allow(non_snake_case, reason = "the test has the name of its type")]
        fn $name() {
            let layouts: &[(&str, &[&str])] = &[$(($label, &[$(concat!(stringify!($field) $(, "@", $tag)?)),*])),*];
            $crate::protocol::pins::check(stringify!($name), layouts, &|| Box::<$name>::new($initial));
        }
    };
}
pub(crate) use pin;

/// Returns the `Schema` for a list of field names, each with an optional tag.
macro_rules! schema {
    ($($field:ident $($tag:literal)?),*) => {{
        const FIELDS: &[$crate::protocol::schema::FieldSpec] = &[$($crate::protocol::schema::FieldSpec {
            name: stringify!($field),
            versions: 0..=i16::MAX,
            tag: $crate::protocol::structs!(@first $(Some($tag),)? None),
            has_custom_default: false,
        }),*];
        const { $crate::protocol::schema::Schema::new(FIELDS) }
    }};
}
pub(crate) use schema;

#[cfg(test)]
mod tests {
    use super::{Unreadable, decode, encode, fits};
    use crate::protocol::structs;
    use crate::types::NodeId;
    use crate::util::collections::SortedSet;

    structs! {
        #[derive(PartialEq)]
        struct Before {
            count: u32,
        }

        #[derive(PartialEq)]
        struct After {
            count: u32,
            owner: Option<NodeId> [tag 0],
        }
    }

    #[test]
    fn tagged_field_changes_nothing_until_it_is_used() {
        let bytes = encode(&Before { count: 7 });
        let unused = After { count: 7, owner: None };
        assert_eq!(encode(&unused), bytes);
        assert_eq!(decode(&bytes), Ok(unused));

        let used = After { count: 7, owner: Some(NodeId(1)) };
        assert_eq!(decode::<Before>(&encode(&used)), Err(Unreadable::Unknown("unknown tag 0".to_owned())));
        assert_eq!(decode(&encode(&used)), Ok(used));
    }

    #[test]
    fn numbers_beyond_their_field_do_not_fit() {
        assert!(fits(&After { count: (1 << 31) - 1, owner: None }));
        assert!(!fits(&After { count: 1 << 31, owner: None }));
        assert!(!fits(&After { count: 0, owner: Some(NodeId(1 << 31)) }));
    }

    #[test]
    fn duplicate_keys_are_rejected() {
        assert_eq!(decode::<SortedSet<u32>>(&encode(&vec![1_u32, 1])), Err("keys out of order".into()));
    }
}
