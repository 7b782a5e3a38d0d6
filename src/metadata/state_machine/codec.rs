//! Encodes and decodes events and snapshots. The declarations of [`Event`] and [`MetadataImage`] give their layouts.

use bytes::Bytes;

use super::image::{capacity, format_1};
use super::partition::ReassignmentId;
use super::validation::{validate_event, validate_image};
use super::{Event, MetadataImage};
use crate::config::{StoredTopicConfig, TopicConfig};
use crate::error::{Error, Unreadable};
use crate::protocol::{DecodeError, Decoder, Encoder, Field, Initial, stored, stored_layout, structs};
use crate::storage::checkpoint::framed;

const SNAPSHOT_VERSION: u16 = 4;

stored_layout!(StoredTopicConfig:
    partitions, replication_factor, min_insync_replicas, defaults, overrides, has_reduced_default_factor [tag 0]);

impl Initial for TopicConfig {
    const INITIAL: Self = Self::new();
}

/// Settings are stored as text under their Kafka names, so adding one does not change the layout. An unknown setting is
/// rejected, because ignoring it could change how records are retained.
impl Field for TopicConfig {
    fn write(&self, encoder: &mut Encoder) {
        self.to_stored().write(encoder);
    }

    fn read(&mut self, decoder: &mut Decoder<'_>) -> Result<(), DecodeError> {
        let mut stored = StoredTopicConfig::INITIAL;
        stored.read(decoder)?;
        *self = stored::topic_config(stored).map_err(|reason| decoder.reject(reason))?;
        if self.tiering.is_enabled {
            require_tiering().map_err(|reason| decoder.reject(reason))?;
        }
        Ok(())
    }
}

impl Initial for ReassignmentId {
    const INITIAL: Self = Self(0);
}

impl Field for ReassignmentId {
    fn write(&self, encoder: &mut Encoder) {
        self.0.write(encoder);
    }

    fn read(&mut self, decoder: &mut Decoder<'_>) -> Result<(), DecodeError> {
        if format_1::lacks_reassignment_id(decoder) {
            *self = format_1::REASSIGNMENT_ID;
            return Ok(());
        }
        self.0.read(decoder)
    }
}

/// Fails if `events`, or the image that results from them, could not be read back.
pub(super) fn check_storable(image: &MetadataImage, events: &[Event]) -> Result<(), Error> {
    if !events.iter().all(|event| stored::fits(event)) {
        return Err(Error::Internal { reason: "a number does not fit its field in the metadata log" });
    }
    capacity::check(image, events)
}

impl MetadataImage {
    /// Appends the encoded event to `into`.
    pub(crate) fn encode(event: &Event, into: &mut Vec<u8>) {
        into.extend(stored::encode(event));
    }

    /// Decodes an event, or describes why it is invalid.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Event, Unreadable> {
        let mut event = Event::INITIAL;
        stored::decode_into(&mut event, Bytes::copy_from_slice(bytes))?;
        if matches!(event, Event::Tier(_)) {
            require_tiering()?;
        }
        validate_event(&event)?;
        Ok(event)
    }

    /// Serializes all persistent state.
    pub(crate) fn snapshot(&self) -> Vec<u8> {
        framed::frame(SNAPSHOT_VERSION, &stored::encode(self))
    }

    /// Rebuilds the image from a snapshot, or describes why the snapshot is invalid.
    pub(crate) fn restore(bytes: &[u8]) -> Result<Self, Unreadable> {
        let content = framed::unframe(&Bytes::copy_from_slice(bytes), SNAPSHOT_VERSION)?;
        let mut image = Self::default();
        stored::decode_into(&mut image, content)?;
        image.finish_restore()?;
        if image.bucket.is_some() {
            require_tiering()?;
        }
        validate_image(&image)?;
        Ok(image)
    }
}

const fn require_tiering() -> Result<(), Unreadable> {
    if cfg!(feature = "tiering") { Ok(()) } else { Err(Unreadable::NeedsTiering) }
}
