//! The next version of a manifest. Performs no I/O.
//!
//! A manifest lists a partition's uploaded data objects. To stay small, it moves its older entries into *pages*, which
//! are separate objects, and lists those instead. A *commit* writes the draft to the bucket.

use std::sync::Arc;

use super::objects::{Garbage, NewObject};
use crate::tiering::format::{Manifest, ObjectId, Page, PageEntry, PartitionPrefix};
use crate::types::Offset;

/// A manifest with changes that may not be committed yet.
pub(crate) struct Draft {
    prefix: PartitionPrefix,
    pub(crate) manifest: Manifest,
    /// The content of the manifest's first page, if it has been read.
    pub(crate) first_page: Option<Arc<Page>>,
    /// The objects that were added since the last commit.
    pub(crate) added: Vec<ObjectId>,
    /// The objects that were removed since the last commit.
    pub(crate) garbage: Garbage,
}

impl Draft {
    pub(crate) fn new(prefix: PartitionPrefix, manifest: Manifest) -> Self {
        Self { prefix, manifest, first_page: None, added: Vec::new(), garbage: Garbage::default() }
    }

    /// Removes all objects, so that the log can be uploaded again from `log_start`.
    pub(crate) fn clear(&mut self, log_start: Offset) {
        let Manifest { writer, claim, sequence, .. } = self.manifest;
        self.manifest = Manifest { writer, claim, sequence, log_start, end: log_start, ..Manifest::default() };
        self.first_page = None;
        self.garbage.needs_sweep = true;
    }

    pub(crate) fn add_object(&mut self, object: NewObject) {
        let entry = object.entry;
        self.added.push(entry.id);
        if entry.end <= self.manifest.log_start {
            // The records expired during their upload.
            self.garbage.keys.push(self.prefix.data_key(entry.id));
            return;
        }
        if entry.id.start > self.manifest.end {
            // The copier skips only records below the log start offset.
            self.advance_log_start(entry.id.start);
        }
        self.manifest.objects.push(entry);
        self.manifest.end = entry.end;
        self.manifest.epochs = object.epochs;
        self.manifest.last_batch_checksum = object.last_batch_checksum;
    }

    /// Removes the objects that end at or below `log_start`.
    pub(crate) fn advance_log_start(&mut self, log_start: Offset) {
        if log_start <= self.manifest.log_start {
            return;
        }
        self.expire_pages(log_start);
        let expired = self.manifest.objects.partition_point(|object| object.end <= log_start);
        for object in self.manifest.objects.drain(..expired) {
            self.garbage.keys.push(self.prefix.data_key(object.id));
        }
        self.manifest.log_start = log_start;
        if log_start > self.manifest.end {
            self.manifest.end = log_start;
            self.manifest.epochs.clear();
            self.manifest.last_batch_checksum = None;
        }
        if let Some(page) = self.first_page.take() {
            self.set_first_page(page);
        }
    }

    /// Removes the pages that end at or below `log_start`, and adds the expired objects of all pages to the garbage. If
    /// a page has not been read, the keys of its objects are unknown, and only a listing of the bucket can find them.
    fn expire_pages(&mut self, log_start: Offset) {
        while let Some(&entry) = self.manifest.pages.first()
            && entry.id.start < log_start
        {
            if let Some(page) = &self.first_page {
                let listed = page.listed(self.manifest.log_start);
                for object in listed.iter().take_while(|object| object.end <= log_start) {
                    self.garbage.keys.push(self.prefix.data_key(object.id));
                }
            } else {
                self.garbage.needs_sweep = true;
            }
            if entry.end > log_start {
                return;
            }
            self.garbage.keys.push(self.prefix.page_key(entry.id));
            self.manifest.pages.remove(0);
            self.first_page = None;
        }
    }

    /// Returns the first page, unless its content is known.
    pub(crate) fn unread_first_page(&self) -> Option<PageEntry> {
        if self.first_page.is_some() {
            return None;
        }
        self.manifest.pages.first().copied()
    }

    /// Keeps the content of the first page, and removes its expired objects from the manifest's totals.
    pub(crate) fn set_first_page(&mut self, page: Arc<Page>) {
        if let Some(entry) = self.manifest.pages.first_mut() {
            *entry = PageEntry::new(entry.id, page.listed(self.manifest.log_start));
            self.first_page = Some(page);
        }
    }

    /// Returns a page with the oldest entries, if the manifest has more than fit in one.
    pub(crate) fn full_page(&self, page_entries: usize) -> Option<Page> {
        if self.manifest.objects.len() <= page_entries {
            return None;
        }
        Some(Page { objects: self.manifest.objects[..page_entries].to_vec() })
    }

    /// Replaces the entries of a [`Self::full_page`], which has been written as `id`.
    pub(crate) fn add_page(&mut self, id: ObjectId, page: Page) {
        self.added.push(id);
        self.manifest.objects.drain(..page.objects.len());
        self.manifest.pages.push(PageEntry::new(id, &page.objects));
        if self.manifest.pages.len() == 1 {
            self.first_page = Some(Arc::new(page));
        }
    }
}
