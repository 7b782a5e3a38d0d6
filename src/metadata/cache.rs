//! Publishes the committed cluster metadata to the rest of the node.

use crate::metadata::state_machine::MetadataImage;
use crate::util::sync::{self, ArcCell};

/// The latest committed [`MetadataImage`], readable without the controller's locks.
///
/// The image has no partition handles, and may list partitions that are not open yet. In a cluster, it is empty
/// until the node has registered, and may lag behind the controller.
#[derive(Debug)]
pub(crate) struct MetadataCache {
    image: ArcCell<MetadataImage>,
    changed: sync::Notify,
}

impl MetadataCache {
    pub(crate) fn new() -> Self {
        Self { image: ArcCell::new(sync::Arc::default()), changed: sync::Notify::default() }
    }

    pub(crate) fn image(&self) -> sync::Arc<MetadataImage> {
        self.image.load()
    }

    /// Returns `true` if no image has been published after `image`.
    pub(crate) fn is_latest(&self, image: &sync::Arc<MetadataImage>) -> bool {
        sync::Arc::ptr_eq(image, &self.image())
    }

    pub(crate) fn publish(&self, image: sync::Arc<MetadataImage>) {
        self.image.store(image);
        self.changed.notify();
    }

    /// Fires after an image has been published.
    pub(crate) const fn changed(&self) -> &sync::Notify {
        &self.changed
    }
}
