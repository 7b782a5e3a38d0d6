//! The encodings of the collections and structs that only taffrail's own formats contain.
//!
//! A pair is its two values. A set is an array in ascending order, and a map is such an array of pairs.

use std::collections::VecDeque;
use std::sync::Arc;

use super::encoder::LengthType;
use super::field::Null;
use super::{DecodeError, Decoder, Encoder, Field, Initial, Nullable, record_structs, stored_layout, structs};
use crate::ids::{NodeEpoch, PartitionId};
use crate::types::{NodeId, PartitionState, TopicId, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};

const OUT_OF_ORDER: DecodeError = DecodeError::new("keys out of order");

record_structs! {
    /// Part of an assignment, both in requests and in the records of a group.
    struct TopicPartitions {
        topic_id: TopicId,
        partitions: Vec<u32>,
    }

    /// Identifies one run of a node, both in requests and in the records of a group.
    struct ProcessDescription {
        node_id: NodeId,
        node_epoch: NodeEpoch,
        /// Identifies the lock on the node's directory. A later process with the same id proves that this one has
        /// ended.
        lock_id: Option<String>,
    }
}

stored_layout!(TopicPartition: topic, partition);
stored_layout!(PartitionState: replicas, isr, eligible_leaders, leader, leader_epoch, partition_epoch);

/// A key or value of a map. `Field::read` overwrites an [`Initial`] value, but an `Arc` has none, because it cannot be
/// created in a constant. This trait reads a new value instead.
trait Element: Field + Sized {
    fn read_new(decoder: &mut Decoder<'_>) -> Result<Self, DecodeError>;
}

impl<T: Field + Initial> Element for T {
    fn read_new(decoder: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        let mut value = T::INITIAL;
        value.read(decoder)?;
        Ok(value)
    }
}

impl<T: Field + Initial> Element for Arc<T> {
    fn read_new(decoder: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        T::read_new(decoder).map(Self::new)
    }
}

impl<T: Field + Initial> Field for Arc<T> {
    fn write(&self, encoder: &mut Encoder) {
        T::write(self, encoder);
    }

    fn read(&mut self, decoder: &mut Decoder<'_>) -> Result<(), DecodeError> {
        *self = Self::read_new(decoder)?;
        Ok(())
    }
}

impl<T: Field + Initial> Field for Option<Arc<T>> {
    fn is_initial(&self) -> bool {
        self.is_none()
    }

    fn write(&self, encoder: &mut Encoder) {
        let prefix: i8 = if self.is_some() { 1 } else { -1 };
        prefix.write(encoder);
        if let Some(value) = self {
            value.write(encoder);
        }
    }

    fn read(&mut self, decoder: &mut Decoder<'_>) -> Result<(), DecodeError> {
        let is_present = Null::PrefixByte.read_presence(decoder)?;
        if is_present {
            *self = Some(Arc::read_new(decoder)?);
        }
        Ok(())
    }
}

impl<A: Initial, B: Initial> Initial for (A, B) {
    const INITIAL: Self = (A::INITIAL, B::INITIAL);
}

impl<A: Field, B: Field> Field for (A, B) {
    fn write(&self, encoder: &mut Encoder) {
        self.0.write(encoder);
        self.1.write(encoder);
    }

    fn read(&mut self, decoder: &mut Decoder<'_>) -> Result<(), DecodeError> {
        self.0.read(decoder)?;
        self.1.read(decoder)
    }
}

impl<A: Field + Initial, B: Field + Initial> Nullable for (A, B) {}

impl Initial for PartitionId {
    const INITIAL: Self = Self::new(Initial::INITIAL, 0);
}

/// Encoded as a pair, so it has no tagged fields.
impl Field for PartitionId {
    fn write(&self, encoder: &mut Encoder) {
        self.topic_id.write(encoder);
        self.index.write(encoder);
    }

    fn read(&mut self, decoder: &mut Decoder<'_>) -> Result<(), DecodeError> {
        self.topic_id.read(decoder)?;
        self.index.read(decoder)
    }
}

impl<T> Initial for VecDeque<T> {
    const INITIAL: Self = Self::new();
}

impl<T: Field + Initial> Field for VecDeque<T> {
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
        *self = Vec::<T>::read_new(decoder)?.into();
        Ok(())
    }
}

impl<T> Initial for SortedSet<T> {
    const INITIAL: Self = Self::new();
}

impl<T: Field + Initial + Ord> Field for SortedSet<T> {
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
        let elements = Vec::<T>::read_new(decoder)?;
        if !elements.is_sorted_by(|previous, next| previous < next) {
            return Err(OUT_OF_ORDER);
        }
        self.extend(elements);
        Ok(())
    }
}

impl<K, V> Initial for SortedMap<K, V> {
    const INITIAL: Self = Self::new();
}

impl<K: Element + Ord, V: Element> Field for SortedMap<K, V> {
    fn is_initial(&self) -> bool {
        self.is_empty()
    }

    fn write(&self, encoder: &mut Encoder) {
        encoder.put_length(self.len(), LengthType::Int32);
        for (key, value) in self {
            key.write(encoder);
            value.write(encoder);
        }
    }

    fn read(&mut self, decoder: &mut Decoder<'_>) -> Result<(), DecodeError> {
        let length = decoder.array_length(size_of::<(K, V)>())?;
        for _ in 0..length {
            let key = K::read_new(decoder)?;
            if self.last_key_value().is_some_and(|(previous, _)| *previous >= key) {
                return Err(OUT_OF_ORDER);
            }
            let value = V::read_new(decoder)?;
            self.insert(key, value);
        }
        Ok(())
    }
}

impl<K: Element + Ord, V: Element> Nullable for SortedMap<K, V> {
    const NULL: Null = Null::Length(LengthType::Int32);
}
