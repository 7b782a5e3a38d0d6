//! Kafka's message encoding, and the requests and responses that nodes exchange. The records of the coordinators and
//! the [`stored`] metadata use the same encoding.
//!
//! Each struct is declared once with [`structs!`], and `apis` pairs requests with their responses, keys and versions.
//! Additions to Kafka's protocol use tags and API keys from 10000.
//!
//! Fields have the crate's own types, so sentinel values and range checks stay in the codec:
//!
//! | Field type | Kafka's type |
//! |---|---|
//! | `bool`, `i8`, `i16`, `u16`, `i32`, `i64`, `f64`, `String`, `Vec<T>` | the same |
//! | `u32`, `NodeId`, `LeaderEpoch` | `int32`, not negative |
//! | `Offset`, `ProducerId`, `usize` | `int64`, not negative |
//! | `ProducerEpoch` | `int16`, not negative |
//! | `u64`, `NodeEpoch`, `Timestamp` | `int64`, any bits |
//! | `Duration` | `int32` milliseconds, rounded up; zero if negative |
//! | `IsolationLevel` | `int8` |
//! | `TopicId` and the other ids of 16 bytes | `uuid` |
//! | `Bytes` | `bytes` or `records`, shared instead of copied |
//! | `Option<T>` | −1, null, the zero `uuid`, or an absent tagged field |
//! | `Option<Error>` | `int16` error code, with the variant and its fields in [`Encoded::error_details`] |
//!
//! A number that is too large for its field is encoded as the field's maximum.

#[cfg(feature = "cluster")]
mod apis;
#[cfg(feature = "wire")]
mod client_apis;
mod composite;
mod decoder;
mod encoder;
mod error_details;
mod errors;
mod field;
mod message;
#[cfg(feature = "cluster")]
mod messages;
#[cfg(test)]
pub(crate) mod pins;
#[cfg(feature = "internals")]
pub(crate) mod sampler;
pub(crate) mod schema;
pub(crate) mod stored;
#[cfg(all(test, feature = "cluster"))]
mod tests;

#[cfg(feature = "cluster")]
pub(crate) use apis::{is_bulk, is_long_poll, request_name};
pub(crate) use composite::{ProcessDescription, TopicPartitions};
pub(crate) use decoder::{DecodeError, Decoder};
pub(crate) use encoder::{Encoded, Encoder};
pub(crate) use errors::{check_error_field, decode_error, encode_error, error_code};
pub(crate) use field::{Field, Initial, Nullable, non_negative, round_down_to_millis};
#[cfg(feature = "internals")]
pub(crate) use message::MessageType;
pub(crate) use message::{Format, Message, Request, decode_prefix, request, split_version};
#[cfg(feature = "cluster")]
pub(crate) use messages::*;
pub(crate) use schema::structs;
pub(crate) use stored::{enum_layout, record_structs, stored_enum, stored_layout, stored_struct};

/// Returns every request of this build, followed by its response.
#[cfg(feature = "internals")]
pub(crate) fn message_types() -> impl DoubleEndedIterator<Item = &'static MessageType> {
    let types = apis::MESSAGE_TYPES.iter();
    #[cfg(feature = "wire")]
    let types = types.chain(client_apis::MESSAGE_TYPES);
    types
}

/// Groups adjacent entries of the same topic, because messages list their partitions under each topic. Keeps the order
/// of all entries.
pub(crate) fn group_by_topic<K: PartialEq, T>(
    entries: impl IntoIterator<Item = (K, T)>,
) -> impl Iterator<Item = (K, Vec<T>)> {
    let mut topics: Vec<(K, Vec<T>)> = Vec::new();
    let entries = entries.into_iter();
    // Most messages have one topic, so the first topic gets room for all entries.
    let (mut capacity, _) = entries.size_hint();
    for (topic, entry) in entries {
        match topics.last_mut() {
            Some((last, partitions)) if *last == topic => partitions.push(entry),
            _ => {
                let mut partitions = Vec::with_capacity(capacity);
                partitions.push(entry);
                topics.push((topic, partitions));
                capacity = 1;
            }
        }
    }
    topics.into_iter()
}
