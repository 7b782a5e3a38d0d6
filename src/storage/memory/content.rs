//! File contents stored in copy-on-write pages, so that cloning is O(1).
//!
//! A missing page reads as zeros. Bytes past the file length are always zero, so growing a file never restores
//! truncated data.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

const PAGE_BYTES: usize = 4096;

type Page = [u8; PAGE_BYTES];

#[derive(Clone, Debug, Default)]
pub(super) struct Content {
    len: u64,
    pages: Arc<Vec<Option<Arc<Page>>>>,
}

impl Content {
    pub(super) fn from_bytes(bytes: &[u8]) -> Self {
        let mut content = Self::default();
        content.write(0, bytes);
        content
    }

    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Copies the part of `range` that lies within the file.
    pub(super) fn read(&self, range: Range<u64>) -> Bytes {
        let end = range.end.min(self.len);
        let len = to_usize(end.saturating_sub(range.start));
        let mut bytes = vec![0; len];
        for span in page_spans(range.start, bytes.len()) {
            if let Some(Some(page)) = self.pages.get(span.page) {
                bytes[span.buffer_range].copy_from_slice(&page[span.page_range]);
            }
        }
        Bytes::from(bytes)
    }

    /// Writes at `position`, growing the file if necessary. Any gap reads as zeros.
    pub(super) fn write(&mut self, position: u64, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let end = position.saturating_add(to_u64(bytes.len()));
        self.len = self.len.max(end);
        let pages = Arc::make_mut(&mut self.pages);
        for span in page_spans(position, bytes.len()) {
            if pages.len() <= span.page {
                pages.resize(span.page + 1, None);
            }
            let page = pages[span.page].get_or_insert_with(|| Arc::new([0; PAGE_BYTES]));
            Arc::make_mut(page)[span.page_range].copy_from_slice(&bytes[span.buffer_range]);
        }
    }

    /// Zeroes `range`, growing the file if necessary.
    pub(super) fn zero(&mut self, range: Range<u64>) {
        let allocated_len = to_u64(self.pages.len() * PAGE_BYTES);
        let overlap = to_usize(range.end.min(allocated_len).saturating_sub(range.start));
        if overlap > 0 {
            let pages = Arc::make_mut(&mut self.pages);
            for span in page_spans(range.start, overlap) {
                let covers_whole_page = span.page_range.len() == PAGE_BYTES;
                if covers_whole_page {
                    pages[span.page] = None;
                } else if let Some(page) = &mut pages[span.page] {
                    Arc::make_mut(page)[span.page_range].fill(0);
                }
            }
        }
        if !range.is_empty() {
            self.len = self.len.max(range.end);
        }
    }

    /// Truncates to `len`. Has no effect on a shorter file.
    pub(super) fn truncate(&mut self, len: u64) {
        if len < self.len {
            self.zero(len..self.len);
            self.len = len;
            let page_count = to_usize(len.div_ceil(to_u64(PAGE_BYTES)));
            if page_count < self.pages.len() {
                Arc::make_mut(&mut self.pages).truncate(page_count);
            }
        }
    }

    /// Truncates or zero-extends to `len`.
    pub(super) fn set_len(&mut self, len: u64) {
        self.truncate(len);
        self.zero(self.len..len);
    }

    /// Flips one bit. Has no effect if `position` is past the end.
    pub(super) fn flip_bit(&mut self, position: u64, bit: u8) {
        let byte = self.read(position..position.saturating_add(1));
        if let [byte] = byte[..] {
            self.write(position, &[byte ^ (1 << (bit % 8))]);
        }
    }
}

/// A range within one page and the corresponding range in the caller's buffer.
struct PageSpan {
    page: usize,
    page_range: Range<usize>,
    buffer_range: Range<usize>,
}

/// Splits the `len` bytes at `start` along page boundaries.
fn page_spans(start: u64, len: usize) -> impl Iterator<Item = PageSpan> {
    let start = to_usize(start);
    let mut consumed = 0;
    std::iter::from_fn(move || {
        if consumed == len {
            return None;
        }
        let position = start + consumed;
        let position_in_page = position % PAGE_BYTES;
        let span_len = (PAGE_BYTES - position_in_page).min(len - consumed);
        let span = PageSpan {
            page: position / PAGE_BYTES,
            page_range: position_in_page..position_in_page + span_len,
            buffer_range: consumed..consumed + span_len,
        };
        consumed += span_len;
        Some(span)
    })
}

pub(super) fn to_usize(count: u64) -> usize {
    usize::try_from(count).unwrap_or(usize::MAX)
}

pub(super) fn to_u64(count: usize) -> u64 {
    u64::try_from(count).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::Content;

    proptest! {
        #![proptest_config(crate::util::counts::proptest_config())]

        /// Compares `Content` with a `Vec<u8>` under random changes, and checks that clones are unaffected by later
        /// changes.
        #[test]
        fn behaves_like_byte_vector(
            steps in prop::collection::vec((0_u8..4, 0_usize..20_000, 0_usize..9_000, any::<u8>()), 0..24),
        ) {
            let mut content = Content::default();
            let mut model = Vec::<u8>::new();
            let mut snapshots = Vec::new();
            for (kind, position, count, byte) in steps {
                snapshots.push((content.clone(), model.clone()));
                let end = position + count;
                match kind {
                    0 => {
                        content.write(position as u64, &vec![byte; count]);
                        if count > 0 && model.len() < end { model.resize(end, 0); }
                        if count > 0 { model[position..end].fill(byte); }
                    }
                    1 => {
                        content.zero(position as u64..end as u64);
                        if count > 0 && model.len() < end { model.resize(end, 0); }
                        if count > 0 { model[position..end].fill(0); }
                    }
                    2 => { content.truncate(position as u64); model.truncate(position); }
                    _ => { content.set_len(position as u64); model.resize(position, 0); }
                }
                prop_assert_eq!(content.len(), model.len() as u64);
            }
            snapshots.push((content, model));
            for (content, model) in snapshots {
                prop_assert_eq!(&content.read(0..u64::MAX)[..], &model[..]);
                prop_assert_eq!(&content.read(5_000..9_000)[..], model.get(5_000..9_000.min(model.len())).unwrap_or(&[]));
            }
        }
    }
}
